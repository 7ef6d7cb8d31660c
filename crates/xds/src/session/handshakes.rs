//! TLS handshakes that outlive the permissions with which they began.
//!
//! A TCP client of an egress gets its filter chain, and so its permissions, at the start of its handshake. It gets its
//! server at the end. After a change of permissions, the cluster therefore stays as it is until those handshakes have
//! timed out. Otherwise a client could pause, and then reach servers that it was never allowed to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryResponse;

use super::Session;
use crate::config::{ResourceType, Resources};
use crate::plan::{Authorization, EgressChain};

/// The handshakes of one service that may have earlier permissions.
#[derive(Debug, Default)]
pub(super) struct StaleHandshakes {
    /// When the last one times out. Unknown while Envoy may still start more.
    deadline: Option<Instant>,
    /// Whether the service was deleted. They must not reach a new one with its name.
    was_deleted: bool,
}

impl Session {
    /// Tells the session the time, and returns the responses that have waited for it. Call it after each request and
    /// configuration, and at the [`deadline`](Self::deadline).
    pub fn on_time(&mut self, now: Instant) -> Vec<DeltaDiscoveryResponse> {
        let count = self.stale_handshakes.len();
        if count > 0 && self.are_listeners_warm() {
            for handshakes in self.stale_handshakes.values_mut() {
                handshakes.deadline.get_or_insert(now + EgressChain::HANDSHAKE_TIMEOUT);
            }
        }

        self.stale_handshakes
            .retain(|_, handshakes| handshakes.deadline.is_none_or(|deadline| now < deadline));
        if self.stale_handshakes.len() == count {
            return Vec::new();
        }
        self.next_responses()
    }

    /// Returns when [`on_time`](Self::on_time) is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.stale_handshakes.values().filter_map(|handshakes| handshakes.deadline).min()
    }

    /// Records the services whose permissions the new `listeners` change.
    pub(super) fn track_handshakes(&mut self, listeners: &Resources) {
        let next: BTreeMap<&Arc<str>, &Authorization> =
            listeners.values().flat_map(|listener| &listener.refs().handshake_checks).collect();

        // A new stream does not know the earlier permissions.
        if self.target.is_none() {
            for name in next.keys() {
                self.stale_handshakes.insert(Arc::clone(name), StaleHandshakes::default());
            }
        }

        let previous = self.subscriptions[ResourceType::Listener as usize].table().desired();
        for (name, permissions) in
            previous.flat_map(|(_, listener)| &listener.refs().handshake_checks)
        {
            if next.get(name) != Some(&permissions) {
                let handshakes = self.stale_handshakes.entry(name.clone()).or_default();
                handshakes.deadline = None;
                handshakes.was_deleted |= !next.contains_key(name);
            }
        }
    }

    /// Returns whether a new version of a cluster has to wait.
    pub(super) fn has_stale_handshakes(&self, cluster: &str) -> bool {
        let Some(handshakes) = self.stale_handshakes.get(cluster) else { return false };
        let clusters = self.subscription(ResourceType::Cluster);
        handshakes.was_deleted || clusters.has(cluster) || clusters.is_in_flight(cluster)
    }
}
