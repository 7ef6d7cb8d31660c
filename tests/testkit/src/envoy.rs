//! The fake Envoy: a protocol model ([`AdsClient`]), its gRPC transport ([`AdsStream`]), and a
//! background task that combines them ([`FakeEnvoy`]). It proxies no traffic.

mod client;
mod references;

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow};
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

pub use client::{AdsClient, AppliedResource, XdsType};

const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// A delta ADS stream. Errors from the server downcast to [`tonic::Status`].
#[derive(Debug)]
pub struct AdsStream {
    requests: mpsc::UnboundedSender<Box<DeltaDiscoveryRequest>>,
    responses: tonic::Streaming<DeltaDiscoveryResponse>,
}

impl AdsStream {
    /// Opens a stream with an optional bearer token and the requests from [`AdsClient::connect`].
    pub async fn open(
        channel: Channel,
        token: Option<&str>,
        initial: Vec<DeltaDiscoveryRequest>,
    ) -> anyhow::Result<Self> {
        // Requests are large and the channel preallocates slots, so they are boxed.
        let (requests, queue) = mpsc::unbounded_channel();
        initial.into_iter().try_for_each(|request| requests.send(Box::new(request)))?;
        let mut call = tonic::Request::new(UnboundedReceiverStream::new(queue).map(|boxed| *boxed));
        if let Some(token) = token {
            call.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
        }
        let client = AggregatedDiscoveryServiceClient::new(channel);
        let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
        Ok(Self {
            requests,
            responses: client.delta_aggregated_resources(call).await?.into_inner(),
        })
    }

    /// Queues requests. If the stream is closed, [`Self::receive`] reports the reason.
    pub fn send(&self, requests: Vec<DeltaDiscoveryRequest>) {
        let _ = requests.into_iter().try_for_each(|request| self.requests.send(Box::new(request)));
    }

    /// Waits for the next response. Fails if the stream closes.
    pub async fn receive(&mut self) -> anyhow::Result<DeltaDiscoveryResponse> {
        self.responses.message().await?.context("the control plane closed the stream")
    }
}

/// Received resources by type (`cluster`, `listener`, `routeconfiguration`, …) and name.
pub type Resources = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

/// A proxy that accepts every valid response on one stream, which is closed on drop.
#[derive(Debug)]
pub struct FakeEnvoy {
    /// The acknowledged resources.
    pub resources: watch::Receiver<Resources>,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl FakeEnvoy {
    /// Opens a stream with the given node metadata and optional bearer token.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub async fn connect(
        url: &str,
        tls: ClientTlsConfig,
        metadata: &[(&str, String)],
        token: Option<&str>,
    ) -> anyhow::Result<Self> {
        let channel = Endpoint::from_shared(url.to_owned())?.tls_config(tls)?.connect().await?;
        let (mut client, token) = (AdsClient::new(metadata), token.map(str::to_owned));
        let (resources_tx, resources) = watch::channel(Resources::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut stream = AdsStream::open(channel, token.as_deref(), client.connect()).await?;
            loop {
                let response = stream.receive().await?;
                let requests = client.accept(&response)?;
                resources_tx.send_modify(|all| apply(all, &response));
                stream.send(requests);
            }
        });
        Ok(Self { resources, tasks })
    }

    /// Waits for the stream to close and returns the reason.
    pub async fn closed(&mut self) -> anyhow::Error {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(()))) | None => anyhow!("the stream ended"),
            Some(Err(error)) => error.into(),
        }
    }
}

fn apply(all: &mut Resources, response: &DeltaDiscoveryResponse) {
    let kind = response.type_url.rsplit('.').next().unwrap_or_default().to_lowercase();
    let by_name = all.entry(kind).or_default();
    for resource in &response.resources {
        let bytes = resource.resource.as_ref().map(|any| any.value.clone()).unwrap_or_default();
        by_name.insert(resource.name.clone(), bytes);
    }
    for name in &response.removed_resources {
        by_name.remove(name);
    }
}
