//! A fake Envoy: a delta ADS client that subscribes to, acknowledges and stores resources.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, anyhow};
use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::listener::v3::filter::ConfigType;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager::RouteSpecifier;
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::protobuf::{Struct, Value};
use prost::{Message as _, Name as _};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

const TYPE_URL_PREFIX: &str = "type.googleapis.com/envoy.config.";
/// Fits one subscription per type and a few ACKs.
const REQUEST_BUFFER: usize = 64;

/// Received resources by type (`cluster`, `listener`, `route`, …) and name.
pub type Resources = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

/// An ADS stream to a control plane, closed on drop.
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
        let token = token.map(|token| format!("Bearer {token}").parse()).transpose()?;
        let channel = Endpoint::from_shared(url.to_owned())?.tls_config(tls)?.connect().await?;
        let node = node(metadata);
        let (resources_tx, resources) = watch::channel(Resources::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(run_stream(channel, node, token, resources_tx));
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

fn node(metadata: &[(&str, String)]) -> Node {
    let value = |text: &str| Value { kind: Some(Kind::StringValue(text.to_owned())) };
    let fields = metadata.iter().map(|(key, text)| ((*key).to_owned(), value(text)));
    let metadata = Some(Struct { fields: fields.collect() });
    Node { id: "fake".to_owned(), metadata, ..Node::default() }
}

async fn run_stream(
    channel: Channel,
    node: Node,
    token: Option<AsciiMetadataValue>,
    resources: watch::Sender<Resources>,
) -> anyhow::Result<()> {
    let (requests, outbound) = mpsc::channel(REQUEST_BUFFER);
    for kind in ["cluster.v3.Cluster", "listener.v3.Listener"] {
        let type_url = format!("{TYPE_URL_PREFIX}{kind}");
        let node = Some(node.clone());
        requests.send(DeltaDiscoveryRequest { node, type_url, ..Default::default() }).await?;
    }
    let mut client = AggregatedDiscoveryServiceClient::new(channel);
    let mut stream = tonic::Request::new(ReceiverStream::new(outbound));
    if let Some(token) = token {
        stream.metadata_mut().insert("authorization", token);
    }
    let stream = client.delta_aggregated_resources(stream).await?;
    let mut stream = stream.into_inner();
    let mut subscribed = BTreeSet::new();
    while let Some(response) = stream.message().await? {
        let dependencies = dependencies(&response)?;
        resources.send_modify(|all| apply(all, &response));
        let ack = DeltaDiscoveryRequest {
            type_url: response.type_url,
            response_nonce: response.nonce,
            ..Default::default()
        };
        requests.send(ack).await?;
        for (type_url, name) in dependencies {
            if subscribed.insert((type_url.clone(), name.clone())) {
                let resource_names_subscribe = vec![name];
                let request = DeltaDiscoveryRequest {
                    type_url,
                    resource_names_subscribe,
                    ..Default::default()
                };
                requests.send(request).await?;
            }
        }
    }
    Err(anyhow!("the control plane closed the stream"))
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

/// Returns the resources that Envoy would request next: endpoints for clusters, and routes and
/// filters for listeners.
fn dependencies(response: &DeltaDiscoveryResponse) -> anyhow::Result<Vec<(String, String)>> {
    let mut dependencies = Vec::new();
    for resource in &response.resources {
        let body = resource.resource.as_ref().context("resource has no body")?;
        if response.type_url.ends_with(".Cluster") {
            let endpoints = format!("{TYPE_URL_PREFIX}endpoint.v3.ClusterLoadAssignment");
            dependencies.push((endpoints, resource.name.clone()));
        }
        if response.type_url.ends_with(".Listener") {
            let listener = Listener::decode(body.value.as_slice())?;
            let routes = format!("{TYPE_URL_PREFIX}route.v3.RouteConfiguration");
            dependencies
                .extend(route_names(&listener)?.into_iter().map(|name| (routes.clone(), name)));
            for filter in listener.filter_chains.into_iter().flat_map(|chain| chain.filters) {
                if matches!(filter.config_type, Some(ConfigType::ConfigDiscovery(_))) {
                    dependencies.push((
                        format!("{TYPE_URL_PREFIX}core.v3.TypedExtensionConfig"),
                        filter.name,
                    ));
                }
            }
        }
    }
    Ok(dependencies)
}

fn route_names(listener: &Listener) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for filter in listener.filter_chains.iter().flat_map(|chain| &chain.filters) {
        let Some(ConfigType::TypedConfig(config)) = &filter.config_type else { continue };
        if config.type_url != HttpConnectionManager::type_url() {
            continue;
        }
        let manager = HttpConnectionManager::decode(config.value.as_slice())?;
        if let Some(RouteSpecifier::Rds(rds)) = manager.route_specifier {
            names.push(rds.route_config_name);
        }
    }
    Ok(names)
}
