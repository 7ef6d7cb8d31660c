//! The [`World`] of a zone, as the global control plane or the zone itself can derive it from a snapshot.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use higuma_model::{ClusterId, Kind, Loopback, Owner, Resource, Snapshot};

use crate::World;

/// Placeholder address (RFC 5737) for DNS names, which only the zone can resolve.
const UNRESOLVED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A changed MeshService searches all instances, so with more of them a new index is faster.
const MAX_CHANGED_SERVICES: usize = 64;

/// A zone's view of a snapshot, with all mTLS transitions completed. Clones are cheap.
#[derive(Debug, Clone)]
pub struct ZoneIndex {
    source: Snapshot,
    pub(crate) visible: Snapshot,
    world: World,
}

impl ZoneIndex {
    /// Indexes `state`, in time proportional to its size.
    pub fn new(state: &Snapshot, zone: &str) -> Self {
        let visible = visible(state, zone, state.iter());
        let mut world = World::new(zone, Loopback::Allowed, &visible);
        resolve(&mut world, &visible);
        Self { source: state.clone(), visible, world }
    }

    /// Returns the index of another snapshot, in time proportional to the difference.
    pub fn advance(&self, state: &Snapshot) -> Self {
        let (mut visible, mut world) = (self.visible.clone(), self.world.clone());
        let delta = state.since(&self.source);
        if delta.keys().filter(|key| key.kind() == Kind::MeshService).count() > MAX_CHANGED_SERVICES
        {
            return Self::new(state, world.zone());
        }

        for key in delta.keys() {
            match state.get(key).filter(|resource| is_visible(state, world.zone(), resource)) {
                Some(resource) => visible.put(resource.clone()),
                None => drop(visible.remove(key, state.version())),
            }
        }
        upgrade(&mut visible, state);
        world.update(&visible, &visible.since(&self.visible));
        resolve(&mut world, &visible);
        Self { source: state.clone(), visible, world }
    }

    /// Returns the stored size of what it indexes. The index can take 40 times as much.
    pub fn source_bytes(&self) -> u64 {
        self.visible.bytes()
    }

    pub fn world(&self) -> &World {
        &self.world
    }
}

fn is_visible(state: &Snapshot, zone: &str, resource: &Resource) -> bool {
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
