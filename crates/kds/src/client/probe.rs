//! Tests the global nodes over new connections.
//!
//! A successful probe shows that the node has a quorum and admits the zone, and that large packets
//! pass in both directions.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{self, join_all};
use futures::stream::FuturesUnordered;
use higuma_model::ClusterId;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;

use super::Disconnect;
use super::dial::{AddressError, CONNECT_TIMEOUT, Dialer};
use crate::batch::parse_cluster;
use crate::hello::Hello;
use crate::inbox::GlobalNode;
use crate::proto::higuma::kds::v1::report_client::ReportClient;
use crate::proto::higuma::kds::v1::{Padding, ProbeReply};

/// Probes the global nodes on behalf of a zone.
pub struct Prober {
    zone: Arc<str>,
    dialer: Dialer,
}

/// The outcome of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeOutcome {
    /// The URL of the configured address.
    pub address: String,
    /// The node that responded, or the error.
    pub result: Result<GlobalNode, String>,
}

impl Prober {
    /// The arguments are those of [`Client`](super::Client).
    ///
    /// # Errors
    /// Fails if `globals` is empty or contains an invalid address.
    pub fn new(
        zone: Arc<str>,
        globals: &[String],
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<Self, AddressError> {
        Ok(Self { zone, dialer: Dialer::new(globals, tls)? })
    }

    /// Returns whether any node answers a probe within 3 s.
    pub async fn can_sync(&self) -> bool {
        let endpoints = (0..self.dialer.len()).map(|index| async move {
            let dialers = self.dialer.for_each_address(index).await;
            let probes = dialers.iter().map(|dialer| async { self.probe(dialer).await.is_ok() });
            any_succeeds(probes).await
        });
        timeout(CONNECT_TIMEOUT, any_succeeds(endpoints)).await.unwrap_or(false)
    }

    /// Probes every IP address of every configured address, and returns within `limit`.
    pub async fn probe_all(&self, limit: Duration) -> Vec<ProbeOutcome> {
        let deadline = Instant::now() + limit;
        let endpoints = (0..self.dialer.len()).map(|index| self.probe_endpoint(index, deadline));
        join_all(endpoints).await.concat()
    }

    async fn probe_endpoint(&self, index: usize, deadline: Instant) -> Vec<ProbeOutcome> {
        let address = self.dialer.address_at(index);
        let Ok(dialers) = timeout_at(deadline, self.dialer.for_each_address(index)).await else {
            let result = Err("the name was not resolved in time".to_owned());
            return vec![ProbeOutcome { address, result }];
        };

        let probes = dialers.iter().map(|dialer| async {
            let result = match timeout_at(deadline, self.probe(dialer)).await {
                Ok(result) => result.map_err(|error| error.to_string()),
                Err(_) => Err("timed out".to_owned()),
            };
            ProbeOutcome { address: address.clone(), result }
        });
        join_all(probes).await
    }

    /// Returns the latest version of the global `cluster`, from the first of its nodes that answers.
    /// An older release reports 0. The caller must apply a timeout.
    pub async fn latest_version(&self, cluster: ClusterId) -> Option<u64> {
        let endpoints = (0..self.dialer.len()).map(|index| self.dialer.for_each_address(index));
        let dialers = endpoints.collect::<FuturesUnordered<_>>().flat_map(futures::stream::iter);
        let mut replies = dialers
            .map(|dialer| async move { self.request_probe(&dialer).await })
            .buffer_unordered(usize::MAX);

        while let Some(reply) = replies.next().await {
            if let Ok(reply) = reply
                && parse_cluster(&reply.cluster_id).is_none_or(|id| id == cluster)
            {
                return Some(reply.version);
            }
        }
        None
    }

    async fn probe(&self, dialer: &Dialer) -> Result<GlobalNode, Disconnect> {
        let reply = self.request_probe(dialer).await?;
        let cluster = parse_cluster(&reply.cluster_id);
        Ok(GlobalNode { id: reply.node, cluster, members: reply.members })
    }

    async fn request_probe(&self, dialer: &Dialer) -> Result<ProbeReply, Disconnect> {
        let mut client = ReportClient::new(dialer.connect().await?);
        let mut call = tonic::Request::new(Padding::for_probe());
        Hello::write(&self.zone, None, None, call.metadata_mut());

        match client.probe(call).await {
            Ok(response) => Ok(response.into_inner()),
            // An older release only shows that it is reachable.
            Err(status) if status.code() == Code::Unimplemented => Ok(ProbeReply::default()),
            Err(status) => Err(status.into()),
        }
    }
}

async fn any_succeeds(probes: impl Iterator<Item = impl Future<Output = bool>>) -> bool {
    let running: FuturesUnordered<_> = probes.collect();
    running.any(future::ready).await
}
