//! The proxies affected by a change. Only these are replanned.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::spec::{Dataplane, SERVICE_TAG, Selector, Tags};
use higuma_model::{Key, Kind};

use super::service::ServiceDiff;
use super::{MeshWorld, World};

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
    /// The zone's ingresses.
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

/// Records the effects of creating, updating or deleting a resource, other than service changes.
pub(super) fn add_resource(key: &Key, before: &World, after: &World, affected: &mut Affected) {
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
        Kind::Secret => drop(affected.meshes.insert(mesh)),
        Kind::Dataplane => {
            let lookup = |mesh: Option<&MeshWorld>| {
                let mesh = mesh?;
                let labels = mesh.labels.get(key).map(|resource| resource.labels.clone());
                Some((mesh.dataplanes.get(key)?.clone(), labels))
            };
            if lookup(meshes.0) != lookup(meshes.1)
                || before.problems_for(key) != after.problems_for(key)
            {
                affected.proxies.insert(key.clone());
            }
        }
        Kind::TrafficPermission | Kind::TrafficRoute => {
            if before.problems_for(key) != after.problems_for(key) {
                affected.meshes.insert(mesh);
            }
            add_legacy_targets(key, meshes, after, affected);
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
        Kind::Vip => {
            let vips = [before, after].map(|world| world.vips.get(key.name()));
            if vips[0] != vips[1] {
                for vip in vips.into_iter().flatten() {
                    affected
                        .vip_meshes
                        .extend(vip.services.keys().map(|mesh| Arc::from(mesh.as_str())));
                    // An unowned VIP applies to any service with that host name.
                    if vip.services.is_empty() {
                        affected.vip_meshes.extend(after.meshes.keys().cloned());
                    }
                }
                affected.ingresses = true;
            }
        }
        kind if kind.info().policy.is_some() => {
            let policies =
                [meshes.0, meshes.1].map(|mesh| mesh.and_then(|mesh| mesh.policies.get(key)));
            if before.problems_for(key) != after.problems_for(key) {
                affected.meshes.insert(mesh);
            } else if policies[0] != policies[1] {
                for policy in policies.into_iter().flatten() {
                    add_policy_targets(after, key.mesh(), policy, affected);
                }
            }
        }
        _ => {}
    }
}

/// Adds the proxies that a policy with a targetRef selects.
fn add_policy_targets(
    world: &World,
    name: &str,
    policy: &higuma_policy::Policy,
    affected: &mut Affected,
) {
    if policy.is_mesh_wide() {
        affected.meshes.insert(name.into());
    } else if let Some(mesh) = world.mesh(name) {
        let selected = |(key, dataplane): &(&Key, &Arc<Dataplane>)| {
            policy.selects(&mesh.proxy(key, dataplane))
        };
        let selected = mesh.dataplanes.iter().filter(selected);
        affected.proxies.extend(selected.map(|(key, _)| key.clone()));
    }
}

/// Adds the proxies that a legacy policy selects before or after the change.
fn add_legacy_targets(
    key: &Key,
    (before, after): (Option<&MeshWorld>, Option<&MeshWorld>),
    world: &World,
    affected: &mut Affected,
) {
    let Some(mesh) = world.mesh(key.mesh()) else { return };
    let permissions =
        [before, after].map(|mesh| mesh.and_then(|mesh| mesh.permissions.get(key).cloned()));
    if permissions[0] != permissions[1] {
        for permission in permissions.iter().flatten() {
            add_selected(mesh, &permission.spec.destinations, affected);
        }
    }
    let routes = [before, after].map(|mesh| mesh.and_then(|mesh| mesh.routes.get(key).cloned()));
    if routes[0] != routes[1] {
        for route in routes.iter().flatten() {
            add_selected(mesh, &route.spec.sources, affected);
        }
    }
}

/// Adds the proxies with a tag set that matches any of the selectors.
fn add_selected(mesh: &MeshWorld, selectors: &[Selector], affected: &mut Affected) {
    let selects_metrics = |selector: &&Selector| {
        mesh.metrics_tags.as_ref().is_some_and(|tags| selector.matches(tags))
    };
    if selectors.iter().any(|selector| selects_metrics(&selector)) {
        return affected.proxies.extend(mesh.dataplanes.keys().cloned());
    }
    for selector in selectors {
        let matches = |key: &&Key| {
            let dataplane = mesh.dataplanes.get(*key);
            dataplane.is_some_and(|dataplane| tags(dataplane).any(|tags| selector.matches(tags)))
        };
        match selector.tags.get(SERVICE_TAG).map(String::as_str) {
            Some(service) if service != "*" => {
                affected.proxies.extend(mesh.dataplanes_for(service).filter(matches).cloned());
            }
            _ => affected.proxies.extend(mesh.dataplanes.keys().filter(matches).cloned()),
        }
    }
}

/// Returns the tag sets of a Dataplane's inbounds and gateway.
pub(crate) fn tags(dataplane: &Dataplane) -> impl Iterator<Item = &Tags> {
    let networking = &dataplane.networking;
    let inbound = networking.inbound.iter().map(|inbound| &inbound.tags);
    inbound.chain(networking.gateway.iter().map(|gateway| &gateway.tags))
}
