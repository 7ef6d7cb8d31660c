//! The [`World`] of a zone, as the global control plane or the zone itself can derive it from a snapshot.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use higuma_meter::Limits;
use higuma_model::spec::ZoneIngress;
use higuma_model::{ClusterId, Kind, Loopback, Owner, Resource, Snapshot, Spec};

use crate::{Affected, World};

/// Placeholder address (RFC 5737) for DNS names, which only the zone can resolve.
const UNRESOLVED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A changed MeshService searches all instances, so with more of them a new index is faster.
const MAX_CHANGED_SERVICES: usize = 64;

/// A zone's view of one mesh, with all mTLS transitions completed. Clones are cheap.
#[derive(Debug, Clone)]
pub struct ZoneIndex {
    mesh: Arc<str>,
    source: Snapshot,
    pub(crate) visible: Snapshot,
    world: World,
}

impl ZoneIndex {
    /// What building or advancing an index may take, separately from the request that needs it.
    pub const LIMITS: Limits = Limits { memory: 1 << 30, cpu_time: Duration::from_secs(20) };

    /// Indexes `mesh`. This also scans all of `state`, and parses every ingress.
    pub fn new(state: &Snapshot, zone: &str, mesh: &str) -> Self {
        let resources = Vec::from_iter(state.iter().filter_map(|resource| part_in(mesh, resource)));
        let visible = visible(state, zone, resources.iter());
        let mut world = World::new(zone, Loopback::Allowed, &visible);
        resolve(&mut world, &visible);
        Self { mesh: mesh.into(), source: state.clone(), visible, world }
    }

    /// Returns the index of another snapshot, in time proportional to the difference.
    pub fn advance(&self, state: &Snapshot) -> Self {
        self.advance_with_effects(state).0
    }

    /// Like [`advance`](Self::advance), but also returns the affected proxies.
    pub(crate) fn advance_with_effects(&self, state: &Snapshot) -> (Self, Affected) {
        let zone = self.world.zone();
        let mut visible = self.visible.clone();
        for key in state.since(&self.source).keys() {
            let resource = state.get(key).filter(|resource| is_visible(state, zone, resource));
            match resource.and_then(|resource| part_in(&self.mesh, resource)) {
                Some(resource) => visible.put(resource),
                None => drop(visible.remove(key, state.version())),
            }
        }
        upgrade(&mut visible, state);

        let delta = visible.since(&self.visible);
        let services = delta.keys().filter(|key| key.kind() == Kind::MeshService).count();
        let mut world = self.world.clone();
        let affected = if services > MAX_CHANGED_SERVICES {
            world = World::new(zone, Loopback::Allowed, &visible);
            Affected { meshes: [self.mesh.clone()].into(), ..Affected::default() }
        } else {
            world.update(&visible, &delta)
        };
        resolve(&mut world, &visible);

        let index = Self { mesh: self.mesh.clone(), source: state.clone(), visible, world };
        (index, affected)
    }

    pub fn mesh(&self) -> &str {
        &self.mesh
    }

    /// Returns the stored size of what it indexes. The index can take 40 times as much.
    pub fn source_bytes(&self) -> u64 {
        self.visible.bytes()
    }

    pub fn world(&self) -> &World {
        &self.world
    }
}

/// Returns a resource without what belongs to other meshes, or `None` if all of it does.
fn part_in(mesh: &str, resource: &Arc<Resource>) -> Option<Arc<Resource>> {
    if resource.key.kind() == Kind::ZoneIngress
        && let Ok(mut ingress) = resource.decode::<ZoneIngress>()
    {
        ingress.available_services.retain(|service| service.mesh == mesh);
        let json = serde_json::to_string(&ingress).expect("invariant: a spec can be serialized");
        return Some(Arc::new(Resource {
            spec: Spec::Json(json.into()),
            ..Resource::clone(resource)
        }));
    }

    resource.key.owning_mesh().is_none_or(|own| own == mesh).then(|| resource.clone())
}

pub(crate) fn is_visible(state: &Snapshot, zone: &str, resource: &Resource) -> bool {
    let is_own = matches!(&resource.owner, Owner::Zone(owner) if **owner == *zone);
    match resource.key.kind() {
        Kind::MtlsProgress | Kind::DataplaneInsight | Kind::Presence => false,
        Kind::ZoneIngress | Kind::MeshService => true,
        // A zone stores only the copies that it was sent.
        _ if resource.is_zone_policy() && !is_own => {
            state.upstream().is_some() || resource.audience.includes(zone)
        }
        _ => is_own || resource.owner == Owner::Global,
    }
}

fn upgrade(visible: &mut Snapshot, state: &Snapshot) {
    while visible.cluster_version() < state.cluster_version() {
        visible.upgrade(visible.cluster_version().next());
    }
}

/// Returns those `resources` of the state that a zone sees, with all mTLS transitions completed.
pub(crate) fn visible<'a>(
    state: &Snapshot,
    zone: &str,
    resources: impl Iterator<Item = &'a Arc<Resource>>,
) -> Snapshot {
    let mut visible = Snapshot::new(ClusterId(0));
    for resource in resources.filter(|resource| is_visible(state, zone, resource)) {
        visible.put(resource.clone());
    }
    upgrade(&mut visible, state);
    visible
}

pub(crate) fn resolve(world: &mut World, state: &Snapshot) {
    let hosts = world.dns_names().into_iter().map(|name| (name, vec![UNRESOLVED]));
    world.resolve(Arc::new(hosts.collect()), state);
}
