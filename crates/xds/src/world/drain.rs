//! The destinations that proxies of other zones still reach in a draining zone, read from the same plans and
//! endpoints that configure Envoy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;

use higuma_model::spec::Tags;
use higuma_model::{Delta, Kind, Loopback, Owner, Snapshot};

use super::{Hosts, Subset, World};
use crate::plan::plan;
use crate::proxy::Proxy;

/// The IPv6 documentation prefix (RFC 3849), for placeholder addresses.
const PLACEHOLDERS: u128 = 0x2001_0db8 << 96;

/// A service, or a subset of one, that has endpoints in a draining zone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UndrainedService {
    pub mesh: Arc<str>,
    pub service: Arc<str>,
    /// Empty for the whole service.
    pub tags: Tags,
}

/// Evaluates every other zone in the global control plane's snapshot, and returns the destinations that have
/// endpoints in `zone`. Assumes that DNS names in addresses resolve.
pub fn undrained(global: &Snapshot, zone: &str) -> BTreeSet<UndrainedService> {
    let (mut shared, mut owned) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for resource in global.iter() {
        match &resource.owner {
            Owner::Global => shared.push(resource.clone()),
            // A forwarded policy affects the callers in other zones.
            Owner::Zone(owner)
                if resource.is_zone_policy()
                    && resource.audience != higuma_model::Audience::None
                    && !global.is_disabled(owner) =>
            {
                shared.push(resource.clone());
            }
            Owner::Zone(owner) => owned.entry(owner).or_default().push(resource.clone()),
        }
    }
    owned.retain(|owner, _| !global.is_disabled(owner));
    let ingresses =
        owned.values().flatten().filter(|resource| resource.key.kind() == Kind::ZoneIngress);
    shared.extend(ingresses.cloned());
    // Index the resources common to all zones once, then add only each zone's own.
    let mut base = World::new("", Loopback::Allowed, &Snapshot::new(global.cluster()));
    base.bypasses_egresses = true;
    base.index(&Delta { upserts: shared, removed: Vec::new() });
    base.assume_resolved(global);
    let mut found = BTreeSet::new();
    for (caller, upserts) in owned.into_iter().filter(|(caller, _)| ***caller != *zone) {
        let mut world = World { zone: caller.clone(), ..base.clone() };
        world.index(&Delta { upserts, removed: Vec::new() });
        world.assume_resolved(global);
        for subset in world.destinations() {
            if subset.endpoints.localities.keys().any(|(_, locality)| **locality == *zone) {
                let (mesh, service) = (subset.mesh.clone(), subset.service.clone());
                found.insert(UndrainedService { mesh, service, tags: subset.tags.clone() });
            }
        }
    }
    found
}

impl World {
    /// Gives each DNS name a distinct placeholder address. Only zones resolve names.
    fn assume_resolved(&mut self, snapshot: &Snapshot) {
        let mut hosts = Hosts::clone(&self.hosts);
        for name in self.dns_names() {
            let address = Ipv6Addr::from(PLACEHOLDERS + hosts.len() as u128);
            hosts.entry(name).or_insert_with(|| vec![address.into()]);
        }
        self.resolve(Arc::new(hosts), snapshot);
    }

    /// Returns every subset that a proxy in this zone can call.
    fn destinations(&self) -> Vec<Arc<Subset>> {
        let mut subsets = Vec::new();
        for mesh in self.meshes.values().filter(|mesh| !mesh.dataplanes.is_empty()) {
            // A Dataplane does not say whether its proxy calls services by host name, so assume that it does.
            subsets.extend(
                mesh.services()
                    .filter(|service| service.is_tag())
                    .flat_map(|service| service.shared_subsets()),
            );
            for key in mesh.dataplanes.keys() {
                subsets.extend(plan(self, &Proxy::new(key.clone(), self.zone.clone())).subsets);
            }
        }
        subsets
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Resource;
    use higuma_model::spec::{SERVICE_TAG, ZoneStatus};
    use higuma_model::testing::{
        dataplane, mesh, snapshot, traffic_route, zone_ingress, zone_status,
    };

    use super::*;

    fn ingress(zone: &str, services: &[(&str, &str)]) -> Resource {
        let mut ingress = zone_ingress(zone).zone(zone).advertised(&format!("{zone}.example"), 1);
        for (service, version) in services {
            ingress =
                ingress.available("default", &[(SERVICE_TAG, service), ("version", version)], 1);
        }
        ingress.resource(Owner::zone(zone), 1)
    }

    #[test]
    fn lists_destinations_without_alternative() {
        let any = [(SERVICE_TAG, "*")];
        let route = traffic_route("v2").source(&any).destination(&[(SERVICE_TAG, "api")]);
        let state = snapshot([
            mesh("default").mtls("ca").resource(Owner::Global, 1),
            route.to(&[(SERVICE_TAG, "api"), ("version", "v2")]).resource(Owner::Global, 1),
            dataplane("web").tag(SERVICE_TAG, "web").inbound(80).resource(Owner::zone("east"), 1),
            ingress("west", &[("api", "v2"), ("db", "v1"), ("log", "v2"), ("web", "v1")]),
            ingress("north", &[("api", "v1"), ("log", "v1")]),
            ingress("south", &[("db", "v1")]),
            zone_status("south", ZoneStatus { offline: true, draining: false }, 2),
            zone_status("west", ZoneStatus { offline: false, draining: true }, 2),
        ]);
        let found = undrained(&state, "west").into_iter();
        let found: Vec<_> =
            found.map(|entry| format!("{} {:?}", entry.service, entry.tags)).collect();
        assert_eq!(found, [r#"api {"version": "v2"}"#, "db {}"]);
    }
}
