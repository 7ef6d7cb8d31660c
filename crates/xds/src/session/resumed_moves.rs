//! External services that [moved](crate::moves) while their egress was disconnected.
//!
//! A new stream does not know who was allowed to reach the previous servers. If the rules have changed as well, the
//! egress therefore gets a cluster without servers, then the rules, and then the new servers.

use std::sync::Arc;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use higuma_model::message;

use super::Session;
use crate::config::{Encoded, NamedResource, References, ResourceType};
use crate::envoy::have_different_servers;

impl Session {
    /// Updates the clusters whose previous servers must be removed before the rules change.
    pub(super) fn track_resumed_moves(&mut self) {
        if self.target.is_none() {
            return;
        }

        let clusters = self.subscription(ResourceType::Cluster);
        if clusters.awaits_first() {
            let names = clusters.table().acked().map(|(name, ..)| name);
            self.resumed_moves = names.filter(|name| self.has_moved(name)).cloned().collect();
        } else if clusters.can_send() {
            let mut moves = std::mem::take(&mut self.resumed_moves);
            moves.retain(|name| self.has_moved(name) && self.has_outdated_rules(name));
            self.resumed_moves = moves;
        }
    }

    /// Returns the next clusters to send while there are such moves.
    pub(super) fn emptied_clusters(&self) -> Vec<NamedResource> {
        // The client reports the versions of its rules before it acknowledges this response.
        if self.subscription(ResourceType::Cluster).awaits_first() {
            return Vec::new();
        }

        let emptied = |name: &Arc<str>| {
            let cluster = message!(Cluster { name: name.to_string() });
            (name.clone(), Encoded::new(cluster, References::default()))
        };
        self.resumed_moves.iter().map(emptied).collect()
    }

    fn has_moved(&self, name: &str) -> bool {
        let clusters = self.subscription(ResourceType::Cluster);
        let Some(desired) = clusters.table().get(name) else { return false };
        clusters
            .version(name)
            .is_some_and(|current| have_different_servers(current, desired.version()))
    }

    fn has_outdated_rules(&self, name: &str) -> bool {
        let routes = self.subscription(ResourceType::Route);
        let is_route_outdated = routes
            .table()
            .get(name)
            .is_some_and(|route| !routes.has_version(name, route.version()));
        let is_listener_outdated =
            self.subscription(ResourceType::Listener).pending().next().is_some();
        self.is_listening() && (is_route_outdated || is_listener_outdated)
    }
}
