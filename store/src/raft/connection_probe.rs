//! Detects links that carry heartbeats but would fail when needed: a path MTU black hole drops
//! entries, and an expired certificate or a stateful firewall blocks only new connections.
//!
//! Such a link still carries small writes, so it is only reported, unless a majority's probes
//! reach every member except the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Status;

use super::link::{Link, with_timeout};
use super::node::RaftNode;
use super::types::NodeId;
use crate::proto;
use crate::store::lock;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Larger than a jumbo frame.
const PADDING: &[u8] = &[0; 9_000];
/// Consecutive failures after which a link is reported. One could be due to congestion.
const FAILURE_THRESHOLD: u32 = 2;

impl RaftNode {
    /// Keeps sending a large request over a new connection to every peer that responds.
    pub(super) async fn run_connection_probes(&self) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let links = self.membership.links();
            join_all(links.iter().map(|(id, link)| self.observe_connection(*id, link))).await;
        }
    }

    /// Returns the peers that respond, but that the probes do not reach.
    pub(super) fn peers_behind_black_hole(&self) -> BTreeSet<NodeId> {
        let mut links = self.membership.links();
        links.retain(|_, link| lock(&link.observed).failed_probes >= FAILURE_THRESHOLD);
        links.into_keys().collect()
    }

    /// Probes `peers` now, and returns those that respond.
    pub(super) async fn probe_connections(&self, peers: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut links = self.membership.links();
        links.retain(|id, _| peers.contains(id));

        let probes = links.iter().map(async |(id, link)| {
            let result = self.probe_connection(*id, link).await;
            result.is_ok().then_some(*id)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Sends a large request over a new connection.
    async fn probe_connection(&self, peer: NodeId, link: &Link) -> Result<(), Status> {
        let client = self.transport.client(peer, &link.address, Some(self.cluster));
        let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;

        let request = proto::StatusRequest { padding: Bytes::from_static(PADDING) };
        with_timeout(self.timers.request_timeout(), client.status(request)).await?;
        Ok(())
    }

    /// Probes a peer that responds on the open connections, and counts consecutive failures.
    async fn observe_connection(&self, peer: NodeId, link: &Link) {
        if lock(&link.observed).reachable_since.is_none() {
            return;
        }

        let sent = Instant::now();
        let result = self.probe_connection(peer, link).await;

        let mut observed = lock(&link.observed);
        let stayed_reachable = observed.reachable_since.is_some_and(|since| since <= sent);
        let Some(status) = result.err().filter(|_| stayed_reachable) else {
            observed.failed_probes = 0;
            return;
        };

        observed.failed_probes = observed.failed_probes.saturating_add(1);
        if observed.failed_probes == FAILURE_THRESHOLD {
            let error = status.message();
            tracing::warn!(
                node = peer,
                error,
                "new connections or large packets do not reach a member"
            );
        }
    }
}
