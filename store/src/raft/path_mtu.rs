//! Detects path MTU black holes: links that drop large packets, so that heartbeats get through but
//! entries do not.
//!
//! Such a link still carries small writes, so it is only reported, unless a majority can send large
//! packets to every member except the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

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
    /// Keeps sending a large request to every peer that answers small ones.
    pub(super) async fn run_mtu_probes(&self) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let links = self.membership.links();
            join_all(links.iter().map(|(id, link)| self.probe_mtu(*id, link))).await;
        }
    }

    /// Returns the peers that only small packets from this node reach.
    pub(super) fn peers_behind_black_hole(&self) -> BTreeSet<NodeId> {
        let mut links = self.membership.links();
        links.retain(|_, link| lock(&link.observed).failed_mtu_probes >= FAILURE_THRESHOLD);
        links.into_keys().collect()
    }

    async fn probe_mtu(&self, peer: NodeId, link: &Link) {
        if lock(&link.observed).reachable_since.is_none() {
            return;
        }

        let sent = Instant::now();
        let request = proto::StatusRequest { padding: Bytes::from_static(PADDING) };
        let mut client = link.mtu_probe.clone();
        let result = with_timeout(self.timers.request_timeout(), client.status(request)).await;

        let mut observed = lock(&link.observed);
        let stayed_reachable = observed.reachable_since.is_some_and(|since| since <= sent);
        if result.is_ok() || !stayed_reachable {
            observed.failed_mtu_probes = 0;
            return;
        }

        observed.failed_mtu_probes = observed.failed_mtu_probes.saturating_add(1);
        if observed.failed_mtu_probes == FAILURE_THRESHOLD {
            tracing::warn!(node = peer, "large packets do not reach a member; check the path MTU");
        }
    }
}
