//! Applies the small changes of a configuration that has to wait, so that the owner who causes the wait delays no other.

use std::collections::BTreeMap;
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryResponse;

use super::Session;
use crate::config::{Config, Encoded, ResourceType};
use crate::envoy::chains;

/// The resources, other than endpoints, that one owner can change between two whole configurations.
pub(super) const MAX_CHANGES_PER_OWNER: usize = 128;
/// The same for all owners, of which a zone can invent any number.
const MAX_CHANGES: usize = 1024;
/// What each update counts as at least, because a few resources can be large.
pub(super) const MIN_CHANGES: usize = 16;

type Changes = BTreeMap<(ResourceType, Arc<str>), Arc<Encoded>>;

impl Session {
    /// Adds or replaces the named `listeners` of `config` and what they refer to, for each owner that is within its
    /// limit. It removes nothing, and confirms no version.
    pub fn on_partial_config(
        &mut self,
        config: &Config,
        listeners: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    ) -> Vec<DeltaDiscoveryResponse> {
        let secrets = self.subscription(ResourceType::Secret).table();
        if !config.secrets.keys().all(|name| secrets.is_desired(name)) {
            return Vec::new();
        }

        let mut total: usize = self.partial_changes.values().sum();
        for (owner, names) in listeners {
            let Some(changes) = self.changes(config, &names) else { continue };
            let count = changes.keys().filter(|(kind, _)| *kind != ResourceType::Endpoints).count();
            if count > 0 {
                let cost = count.max(MIN_CHANGES);
                let used = self.partial_changes.get(&owner).unwrap_or(&0) + cost;
                if used > MAX_CHANGES_PER_OWNER || total + cost > MAX_CHANGES {
                    continue;
                }
                self.partial_changes.insert(owner, used);
                total += cost;
            }

            for ((kind, name), encoded) in changes {
                self.subscription_mut(kind).set(name, encoded);
            }
        }
        self.next_responses()
    }

    /// Applies the configuration of an egress without starting a health check: a changed cluster with one stays as
    /// it is, and a new one lacks it. It confirms no version.
    pub fn on_config_without_checks(&mut self, mut config: Config) -> Vec<DeltaDiscoveryResponse> {
        let desired = self.subscription(ResourceType::Cluster).table();
        for (name, cluster) in &mut config.clusters {
            if let Some(unchecked) = &cluster.refs().unchecked {
                *cluster = desired.get(name).unwrap_or(unchecked).clone();
            }
        }
        self.on_config(config, self.target.unwrap_or_default())
    }

    /// Returns how `listeners` and what they refer to differ from the desired resources. Returns `None` if they need
    /// a new cluster with a health check, which would prolong the wait.
    fn changes(&self, config: &Config, listeners: &[Arc<str>]) -> Option<Changes> {
        let mut changes = Changes::new();
        let mut remaining =
            Vec::from_iter(listeners.iter().map(|name| (ResourceType::Listener, name)));
        while let Some((kind, name)) = remaining.pop() {
            let Some(encoded) = config.resources(kind).get(name) else { continue };
            let refs = encoded.refs();
            remaining.extend(refs.routes.iter().map(|name| (ResourceType::Route, name)));
            remaining.extend(refs.filters.iter().map(|name| (ResourceType::Filter, name)));
            for name in &refs.clusters {
                remaining.extend([(ResourceType::Cluster, name), (ResourceType::Endpoints, name)]);
            }

            let previous = self.subscription(kind).table().get(name);
            let encoded = match previous {
                None if refs.has_health_check => return None,
                _ if refs.has_health_check || refs.is_placeholder => continue,
                Some(previous) if kind == ResourceType::Listener => {
                    chains::successor(encoded, previous.version())
                }
                _ => encoded.clone(),
            };
            if previous != Some(&encoded) {
                changes.insert((kind, name.clone()), encoded);
            }
        }
        Some(changes)
    }
}
