//! What a change means for proxies: whose configuration it may alter, and in how much. Nobody else is planned again.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::spec::{Dataplane, SERVICE_TAG, Selector, Tags};
use higuma_model::{Key, Kind};

use super::service::Difference;
use super::{MeshWorld, World};

/// A mesh and one of its services.
pub type ServiceKey = (Arc<str>, Arc<str>);

/// Whose configuration a change may alter.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Touched {
    /// These proxies and ingresses.
    pub proxies: BTreeSet<Key>,
    /// All proxies of these meshes.
    pub meshes: BTreeSet<Arc<str>>,
    /// Proxies of these meshes that listen on the addresses of host names.
    pub names: BTreeSet<Arc<str>>,
    /// Clients of these services.
    pub services: BTreeSet<ServiceKey>,
    /// Clients of these services, in nothing but endpoints.
    pub endpoints: BTreeSet<ServiceKey>,
    /// The zone's ingresses.
    pub ingresses: bool,
}

impl Touched {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds what a later change means.
    pub fn and(&mut self, later: Self) {
        self.proxies.extend(later.proxies);
        self.meshes.extend(later.meshes);
        self.names.extend(later.names);
        self.services.extend(later.services);
        self.endpoints.extend(later.endpoints);
        self.ingresses |= later.ingresses;
    }

    pub(super) fn service(&mut self, service: ServiceKey, difference: Difference) {
        self.ingresses |= difference.doors;
        if difference.for_clients {
            self.services.insert(service);
        } else if difference.any {
            self.endpoints.insert(service);
        }
    }
}

/// Notes what it means that a resource came, went or changed, beside what its services say.
pub(super) fn resource(key: &Key, before: &World, after: &World, touched: &mut Touched) {
    let mesh = Arc::<str>::from(key.mesh());
    let meshes = (before.mesh(key.mesh()), after.mesh(key.mesh()));
    match key.kind() {
        Kind::Mesh => {
            let spec = |world: &World| world.mesh(key.name()).and_then(|mesh| mesh.spec.clone());
            if spec(before) != spec(after) || before.faults(key) != after.faults(key) {
                touched.meshes.insert(key.name().into());
            }
        }
        Kind::MtlsProgress => {
            let [before, after] = [meshes.0, meshes.1].map(|mesh| mesh.map(|mesh| &mesh.mtls));
            touched.meshes.extend((before != after).then_some(mesh));
        }
        // Its CA may be another one.
        Kind::Secret => drop(touched.meshes.insert(mesh)),
        Kind::Dataplane => {
            let of = |mesh: Option<&MeshWorld>| {
                let mesh = mesh?;
                let labels = mesh.labels.get(key).map(|resource| resource.labels.clone());
                Some((mesh.dataplanes.get(key)?.clone(), labels))
            };
            if of(meshes.0) != of(meshes.1) || before.faults(key) != after.faults(key) {
                touched.proxies.insert(key.clone());
            }
        }
        Kind::TrafficPermission | Kind::TrafficRoute => {
            if before.faults(key) != after.faults(key) {
                touched.meshes.insert(mesh);
            }
            policy(key, meshes, after, touched);
        }
        Kind::ZoneIngress => {
            let of = |world: &World| {
                let ingress = world.ingress(key).filter(|ingress| ingress.zone == world.zone)?;
                Some(ingress.spec.networking.clone())
            };
            if of(before) != of(after) || before.faults(key) != after.faults(key) {
                touched.proxies.insert(key.clone());
            }
        }
        Kind::Vip => {
            let vips = [before, after].map(|world| world.vips.get(key.name()));
            if vips[0] != vips[1] {
                for vip in vips.into_iter().flatten() {
                    touched.names.extend(vip.services.keys().map(|mesh| Arc::from(mesh.as_str())));
                    // One that nobody holds yet is whose service has the name.
                    if vip.services.is_empty() {
                        touched.names.extend(after.meshes.keys().cloned());
                    }
                }
                touched.ingresses = true;
            }
        }
        kind if kind.info().policy.is_some() => {
            let policies =
                [meshes.0, meshes.1].map(|mesh| mesh.and_then(|mesh| mesh.policies.get(key)));
            if before.faults(key) != after.faults(key) {
                touched.meshes.insert(mesh);
            } else if policies[0] != policies[1] {
                for policy in policies.into_iter().flatten() {
                    ruled(after, key.mesh(), policy, touched);
                }
            }
        }
        _ => {}
    }
}

/// Adds the proxies that a policy with a targetRef selects.
fn ruled(world: &World, name: &str, policy: &higuma_policy::Policy, touched: &mut Touched) {
    if policy.is_for_all() {
        touched.meshes.insert(name.into());
    } else if let Some(mesh) = world.mesh(name) {
        let selected = |(key, dataplane): &(&Key, &Arc<Dataplane>)| {
            policy.selects(&mesh.proxy(key, dataplane))
        };
        let selected = mesh.dataplanes.iter().filter(selected);
        touched.proxies.extend(selected.map(|(key, _)| key.clone()));
    }
}

/// A policy concerns the proxies that it selects and those that it selected.
fn policy(
    key: &Key,
    (before, after): (Option<&MeshWorld>, Option<&MeshWorld>),
    world: &World,
    touched: &mut Touched,
) {
    let Some(mesh) = world.mesh(key.mesh()) else { return };
    let permissions =
        [before, after].map(|mesh| mesh.and_then(|mesh| mesh.permissions.get(key).cloned()));
    if permissions[0] != permissions[1] {
        for permission in permissions.iter().flatten() {
            selected(mesh, &permission.spec.destinations, touched);
        }
    }
    let routes = [before, after].map(|mesh| mesh.and_then(|mesh| mesh.routes.get(key).cloned()));
    if routes[0] != routes[1] {
        for route in routes.iter().flatten() {
            selected(mesh, &route.spec.sources, touched);
        }
    }
}

/// Adds the proxies that have a tag set with all that one of the selectors asks for.
fn selected(mesh: &MeshWorld, selectors: &[Selector], touched: &mut Touched) {
    let metrics = |selector: &&Selector| {
        mesh.metrics_tags.as_ref().is_some_and(|tags| selector.matches(tags))
    };
    if selectors.iter().any(|selector| metrics(&selector)) {
        return touched.proxies.extend(mesh.dataplanes.keys().cloned());
    }
    for selector in selectors {
        let matches = |key: &&Key| {
            let dataplane = mesh.dataplanes.get(*key);
            dataplane.is_some_and(|dataplane| tags(dataplane).any(|tags| selector.matches(tags)))
        };
        match selector.tags.get(SERVICE_TAG).map(String::as_str) {
            Some(service) if service != "*" => {
                touched.proxies.extend(mesh.standing_for(service).filter(matches).cloned());
            }
            _ => touched.proxies.extend(mesh.dataplanes.keys().filter(matches).cloned()),
        }
    }
}

/// The tag sets that a proxy stands for.
pub(crate) fn tags(dataplane: &Dataplane) -> impl Iterator<Item = &Tags> {
    let networking = &dataplane.networking;
    let inbound = networking.inbound.iter().map(|inbound| &inbound.tags);
    inbound.chain(networking.gateway.iter().map(|gateway| &gateway.tags))
}
