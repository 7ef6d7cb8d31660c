//! The proxies affected by a change. Only these are replanned.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_meter::{STEPS_PER_VALUE, Steps};
use higuma_model::spec::METRICS_SERVICE;
use higuma_model::vip::is_mesh_name;
use higuma_model::{Delta, Key, Kind};
use higuma_policy::Policy;

use super::scope::RouteReach;
use super::service::ServiceDiff;
use super::{MeshWorld, World};

/// The work of finding out what one update affects in one mesh, which is at most half a second. After that,
/// everything in the mesh counts as affected.
pub(super) const MATCHING_STEPS: Steps = Steps(16 << 20);

/// A mesh and one of its services.
pub type ServiceKey = (Arc<str>, Arc<str>);

/// The proxies whose configuration a change may alter.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Affected {
    /// Individual sidecars and ingresses.
    pub proxies: BTreeSet<Key>,
    /// All proxies of these meshes.
    pub meshes: BTreeSet<Arc<str>>,
    /// Proxies of these meshes that listen on VIPs.
    pub vip_meshes: BTreeSet<Arc<str>>,
    /// Clients of these services.
    pub services: BTreeSet<ServiceKey>,
    /// Clients of these services, which need only an endpoint update.
    pub endpoints: BTreeSet<ServiceKey>,
    /// Clients of these services, for which only the outbounds to them must be planned again.
    /// [`ANY_SERVICE`](higuma_policy::ANY_SERVICE) stands for all services of the mesh.
    pub outbounds: BTreeSet<ServiceKey>,
    /// The zone's ingresses and egresses.
    pub ingresses: bool,
}

impl Affected {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the effects of another change.
    pub fn merge(&mut self, other: Self) {
        self.proxies.extend(other.proxies);
        self.meshes.extend(other.meshes);
        self.vip_meshes.extend(other.vip_meshes);
        self.services.extend(other.services);
        self.endpoints.extend(other.endpoints);
        self.outbounds.extend(other.outbounds);
        self.ingresses |= other.ingresses;
    }

    pub(super) fn add_service(&mut self, service: ServiceKey, diff: ServiceDiff) {
        self.ingresses |= diff.sni_routes;
        if diff.for_clients {
            self.services.insert(service);
        } else if diff.any {
            self.endpoints.insert(service);
        }
    }
}

/// Records the effects of creating, updating or deleting resources, other than service changes. They all belong to
/// one mesh, or all to none.
pub(super) fn add_resources(delta: &Delta, before: &World, after: &World, affected: &mut Affected) {
    let mut steps = MATCHING_STEPS;
    let mut with_public_names = after.meshes_with_changed_claims(before);
    for key in delta.keys() {
        if key.kind() == Kind::Vip {
            with_public_names.extend(add_vip(key.name(), before, after, affected));
        } else if key.kind().info().policy.is_none() {
            add_resource(key, before, after, affected);
        } else if steps.run(|| add_resource(key, before, after, affected)).is_none() {
            affected.meshes.insert(key.mesh().into());
        }
    }

    for mesh in with_public_names.iter().filter_map(|name| after.mesh(name)) {
        affected.proxies.extend(mesh.scopes.keys().cloned());
    }
}

fn add_resource(key: &Key, before: &World, after: &World, affected: &mut Affected) {
    let mesh = Arc::<str>::from(key.mesh());
    let meshes = (before.mesh(key.mesh()), after.mesh(key.mesh()));
    match key.kind() {
        Kind::Mesh => {
            let spec = |world: &World| world.mesh(key.name()).and_then(|mesh| mesh.spec.clone());
            if spec(before) != spec(after) || before.problems_for(key) != after.problems_for(key) {
                affected.meshes.insert(key.name().into());
            }
        }
        Kind::MtlsProgress => {
            let [before, after] = [meshes.0, meshes.1].map(|mesh| mesh.map(|mesh| &mesh.mtls));
            affected.meshes.extend((before != after).then_some(mesh));
        }
        // The mesh's CA may have changed.
        Kind::Secret | Kind::MeshIdentity | Kind::MeshTrust | Kind::MeshOpenTelemetryBackend => {
            affected.meshes.insert(mesh);
        }
        // A zone token may have been revoked, and a stream checks its token whenever it replans.
        Kind::GlobalSecret => affected.ingresses = true,
        // Every transparent proxy has rules for the ports of its server's host name.
        Kind::ExternalService => {
            let named_servers = |mesh: Option<&MeshWorld>| {
                let external = mesh?.externals.get(key).filter(|it| it.intercepts_address())?;
                let mut servers = external.servers().endpoints;
                servers.retain(|server| after.vips.contains_key(server.address.as_str()));
                Some(servers).filter(|servers| !servers.is_empty())
            };
            if named_servers(meshes.0) != named_servers(meshes.1)
                && let Some(mesh) = meshes.1
            {
                affected.proxies.extend(mesh.scopes.keys().cloned());
            }
        }
        Kind::ClusterService => after.add_cluster_service_users(key.name(), before, affected),
        Kind::MeshedPods => after.add_pod_callers(key.name(), before, affected),
        Kind::Dataplane => {
            let lookup = |mesh: Option<&MeshWorld>| {
                let mesh = mesh?;
                let stored = mesh.labels.get(key)?;
                Some((
                    mesh.dataplanes.get(key)?.clone(),
                    stored.labels.clone(),
                    stored.spec.clone(),
                ))
            };
            if lookup(meshes.0) != lookup(meshes.1)
                || before.problems_for(key) != after.problems_for(key)
            {
                affected.proxies.insert(key.clone());
            }
        }
        Kind::ZoneIngress => {
            let lookup = |world: &World| {
                let ingress = world.ingress(key).filter(|ingress| ingress.zone == world.zone)?;
                Some(ingress.spec.networking.clone())
            };
            if lookup(before) != lookup(after)
                || before.problems_for(key) != after.problems_for(key)
            {
                affected.proxies.insert(key.clone());
            }
        }
        Kind::ZoneEgress => {
            affected.proxies.insert(key.clone());
            let is_first_or_last = before.egresses.is_empty() != after.egresses.is_empty();
            let users =
                after.meshes.iter().filter(|(_, mesh)| is_first_or_last && mesh.uses_egress());
            affected.meshes.extend(users.map(|(name, _)| name.clone()));
        }
        kind if kind.info().policy.is_some() => {
            let policies =
                [meshes.0, meshes.1].map(|mesh| mesh.and_then(|mesh| mesh.policies.get(key)));
            let [old_readers, new_readers] = [meshes.0, meshes.1]
                .map(|mesh| mesh.into_iter().flat_map(|it| it.tag_readers.keys()));
            if before.problems_for(key) != after.problems_for(key) || old_readers.ne(new_readers) {
                affected.meshes.insert(mesh);
            } else if policies[0] != policies[1] {
                for policy in policies.into_iter().flatten() {
                    add_policy_targets(after, &mesh, policy, affected);
                }
            }
        }
        _ => {}
    }
}

/// Returns the meshes in which the name is public, so that every transparent proxy resolves it or passes its VIP through.
fn add_vip(name: &str, before: &World, after: &World, affected: &mut Affected) -> Vec<String> {
    let mut meshes = Vec::new();
    let vips = [before, after].map(|world| world.vips.get(name));
    if vips[0] == vips[1] {
        return meshes;
    }

    for vip in vips.into_iter().flatten() {
        if !is_mesh_name(name) {
            meshes.extend(vip.services.keys().cloned());
            if vip.services.is_empty() {
                meshes.extend(after.meshes.keys().map(ToString::to_string));
            }
        }
        let indexed = vip.services.keys().filter(|mesh| after.coverage.includes(mesh));
        affected.vip_meshes.extend(indexed.map(|mesh| Arc::from(mesh.as_str())));
        // An unowned VIP applies to any service with that host name.
        if vip.services.is_empty() {
            affected.vip_meshes.extend(after.meshes.keys().cloned());
        }
    }
    affected.ingresses = true;
    meshes
}

/// Adds the proxies that a policy may configure.
fn add_policy_targets(world: &World, name: &Arc<str>, policy: &Policy, affected: &mut Affected) {
    let Some(mesh) = world.mesh(name).filter(|_| policy.reaches_zone(&world.zone)) else { return };
    affected.proxies.extend(world.egresses.iter().map(|egress| egress.key.clone()));
    // A route can bring another service into the scope of a transparent proxy.
    if policy.redirections().next().is_some() {
        higuma_meter::charge(mesh.scopes.len() * STEPS_PER_VALUE);
        let reach = RouteReach::of(policy);
        let clients = mesh.scopes.iter().filter(|(_, scope)| reach.includes_client(scope));
        affected.proxies.extend(clients.map(|(key, _)| key.clone()));
    }
    // The metrics listener is not in the index of services.
    let is_metrics = |service: &&str| {
        let tags = mesh.metrics_tags.iter().flat_map(|tags| tags.values());
        *service == METRICS_SERVICE || tags.clone().any(|value| value == service)
    };
    let sources = policy.selected_services().filter(|services| !services.iter().any(is_metrics));
    let is_broad = policy.is_mesh_wide() || policy.is_legacy() && sources.is_none();
    if let Some(services) = policy.outbound_services().filter(|_| is_broad) {
        return affected.outbounds.extend(services.into_iter().map(|to| (name.clone(), to.into())));
    }
    if policy.is_mesh_wide() {
        affected.meshes.insert(name.clone());
        return;
    }
    let is_selected = |key: &&Key| {
        let dataplane = mesh.dataplanes.get(*key);
        dataplane.is_some_and(|dataplane| policy.selects(&mesh.proxy(&world.zone, key, dataplane)))
    };
    let candidates: Vec<&Key> = match sources {
        Some(services) => {
            let services = BTreeSet::from_iter(services);
            services.into_iter().flat_map(|service| mesh.dataplanes_for(service)).collect()
        }
        None => mesh.dataplanes.keys().collect(),
    };
    affected.proxies.extend(candidates.into_iter().filter(is_selected).cloned());
}
