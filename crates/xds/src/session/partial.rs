//! Applies the small changes of a configuration that has to wait, so that the owner who causes the wait delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryResponse;
use prost::Message as _;

use super::Session;
use crate::config::{Config, Encoded, References, ResourceType};
use crate::envoy::chains;
use crate::world::Versions;

/// The resources, other than endpoints, that one owner can change between two whole configurations.
pub(super) const MAX_CHANGES_PER_OWNER: usize = 128;
/// The same for all owners, of which a zone can invent any number.
const MAX_CHANGES: usize = 1024;
/// What each update counts as at least, because a few resources can be large.
pub(super) const MIN_CHANGES: usize = 16;
/// The same for an update that prolongs the wait with a health check.
const MIN_CHECKED_CHANGES: usize = 64;

type Changes = BTreeMap<(ResourceType, Arc<str>), Arc<Encoded>>;

impl Session {
    /// Adds or replaces the named `listeners` of `config` and what they refer to, for each owner that is within its
    /// limit. It removes no listener, and confirms no version.
    pub fn on_partial_config(
        &mut self,
        config: &Config,
        listeners: BTreeMap<Arc<str>, Vec<Arc<str>>>,
    ) -> Vec<DeltaDiscoveryResponse> {
        let secrets = self.subscription(ResourceType::Secret).table();
        if !self.is_listening() || !config.secrets.keys().all(|name| secrets.is_desired(name)) {
            return Vec::new();
        }

        let warming = BTreeSet::from_iter(self.warming_clusters().map(|(name, _)| name.clone()));
        for (owner, names) in listeners {
            let Some(changes) = self.changes(config, &names, &warming) else { continue };
            let count = changes.keys().filter(|(kind, _)| *kind != ResourceType::Endpoints).count();
            if count > 0 {
                let cost = count.max(if starts_health_check(&changes) {
                    MIN_CHECKED_CHANGES
                } else {
                    MIN_CHANGES
                });
                if !self.charge_partial(owner, cost) {
                    continue;
                }
            }

            for ((kind, name), encoded) in changes {
                // Otherwise routes would wait for endpoints that the client no longer subscribes to.
                if kind == ResourceType::Cluster && !config.endpoints.contains_key(&name) {
                    self.subscription_mut(ResourceType::Endpoints).unset(&name);
                }
                self.subscription_mut(kind).set(name, encoded);
            }
        }
        self.next_responses()
    }

    /// Applies the configuration of an egress, except that each mesh starts health checks only once between two whole
    /// configurations. It confirms no version.
    pub fn on_partial_egress_config(&mut self, mut config: Config) -> Vec<DeltaDiscoveryResponse> {
        if !self.is_listening() {
            return self.on_partial_egress_routes(&config);
        }

        let mut waiting = std::mem::take(&mut self.checking_meshes);
        waiting
            .extend(self.warming_clusters().filter_map(|(_, cluster)| cluster.refs().mesh.clone()));
        let mut checking = waiting.clone();

        let desired = self.subscription(ResourceType::Cluster).table();
        for (name, cluster) in &mut config.clusters {
            let previous = desired.get(name);
            let starts_check = cluster.refs().has_health_check && previous != Some(cluster);
            let Some(mesh) = cluster.refs().mesh.clone().filter(|_| starts_check) else { continue };
            if waiting.contains(&mesh) {
                *cluster = interim_cluster(previous, cluster);
            }
            checking.insert(mesh);
        }

        let responses = self.on_config(config, self.target.unwrap_or_default());
        self.checking_meshes = checking;
        responses
    }

    /// Applies only the endpoints of an ingress or an egress, and the routes of each mesh that is within its limit. Those
    /// hold its HTTP permissions. It confirms no version.
    pub fn on_partial_egress_routes(&mut self, config: &Config) -> Vec<DeltaDiscoveryResponse> {
        let clusters = self.subscription(ResourceType::Cluster).table();
        let routes = self.subscription(ResourceType::Route).table();
        let mut by_mesh = BTreeMap::<_, Vec<_>>::new();
        for (name, route) in &config.routes {
            // A caller that is allowed to reach new servers must not reach the previous ones.
            let unchanged =
                config.clusters.get(name).filter(|cluster| clusters.get(name) == Some(cluster));
            let Some(mesh) = unchanged.and_then(|cluster| cluster.refs().mesh.clone()) else {
                continue;
            };
            if routes.get(name) != Some(route) {
                by_mesh
                    .entry(mesh)
                    .or_default()
                    .push((ResourceType::Route, (name.clone(), route.clone())));
            }
        }

        let endpoints = config.endpoints.clone().into_iter();
        let mut updates =
            Vec::from_iter(endpoints.map(|resource| (ResourceType::Endpoints, resource)));
        for (mesh, changed) in by_mesh {
            if self.charge_partial(mesh, changed.len().max(MIN_CHANGES)) {
                updates.extend(changed);
            }
        }
        self.on_update(updates, Versions::default())
    }

    /// Counts `cost` changes of an owner. Returns false, and counts nothing, if they exceed a limit.
    fn charge_partial(&mut self, owner: Arc<str>, cost: usize) -> bool {
        let used = self.partial_changes.get(&owner).unwrap_or(&0) + cost;
        let total = self.partial_changes.values().sum::<usize>() + cost;
        if used > MAX_CHANGES_PER_OWNER || total > MAX_CHANGES {
            return false;
        }

        self.partial_changes.insert(owner, used);
        true
    }

    /// Returns how `listeners` and what they refer to differ from the desired resources. Returns `None` if they
    /// have a `warming` cluster and would start another health check, which would prolong the wait.
    fn changes(
        &self,
        config: &Config,
        listeners: &[Arc<str>],
        warming: &BTreeSet<Arc<str>>,
    ) -> Option<Changes> {
        let mut changes = Changes::new();
        let mut causes_wait = false;
        let mut remaining =
            Vec::from_iter(listeners.iter().map(|name| (ResourceType::Listener, name)));
        while let Some((kind, name)) = remaining.pop() {
            let Some(encoded) = config.resources(kind).get(name) else { continue };
            causes_wait |= kind == ResourceType::Cluster && warming.contains(name);
            let refs = encoded.refs();
            remaining.extend(refs.routes.iter().map(|name| (ResourceType::Route, name)));
            remaining.extend(refs.filters.iter().map(|name| (ResourceType::Filter, name)));
            for name in &refs.clusters {
                remaining.extend([(ResourceType::Cluster, name), (ResourceType::Endpoints, name)]);
            }

            let previous = self.subscription(kind).table().get(name);
            let encoded = match previous {
                _ if refs.is_placeholder => continue,
                Some(previous) if kind == ResourceType::Listener => {
                    chains::successor(encoded, previous.version())
                }
                _ => encoded.clone(),
            };
            if previous != Some(&encoded) {
                changes.insert((kind, name.clone()), encoded);
            }
        }

        (!causes_wait || !starts_health_check(&changes)).then_some(changes)
    }
}

fn starts_health_check(changes: &Changes) -> bool {
    changes.values().any(|resource| resource.refs().has_health_check)
}

/// Returns a cluster that reaches the servers of `next` without starting a health check.
fn interim_cluster(previous: Option<&Arc<Encoded>>, next: &Encoded) -> Arc<Encoded> {
    let decode = |cluster: &Encoded| {
        Cluster::decode(cluster.body()).expect("invariant: it was encoded as a cluster")
    };
    let mut cluster = decode(next);
    if let Some(previous) = previous {
        let earlier = decode(previous);
        if earlier.load_assignment == cluster.load_assignment
            && earlier.transport_socket_matches == cluster.transport_socket_matches
            && earlier.typed_extension_protocol_options == cluster.typed_extension_protocol_options
        {
            return previous.clone();
        }
    }

    cluster.health_checks.clear();
    crate::envoy::finish_cluster(
        cluster,
        References { has_health_check: false, ..next.refs().clone() },
    )
}
