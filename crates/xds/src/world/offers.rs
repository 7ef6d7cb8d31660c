//! What the zone offers to others, as its ingresses say it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::{AvailableService, SERVICE_TAG, Tags};
use higuma_model::{MAX_OFFERED_BYTES, fair_order};

use super::{Ingress, World};

/// Tag sets that other zones are told of: what a list holds.
const MAX_OFFERED: usize = 16_384;

/// What names cost beside themselves, in JSON: of a tag, and of the rest of a set.
const TAG_BYTES: usize = 6;
const SET_BYTES: usize = 48;

/// Services within this many bytes count as equally large. Among those, existing offers stay.
const QUANTUM_BYTES: usize = 4 << 10;

/// Ready instances by mesh and full tag set, in that order. Silent instances are not counted: other zones try
/// a set with a count of 0 last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Offered {
    pub services: Vec<AvailableService>,
    /// Tag sets that an ingress has no room for: other zones do not find them.
    pub left_out: usize,
}

type Sets = BTreeMap<(Arc<str>, Arc<Tags>), u32>;

/// What the zone of the world offers to other zones. Written to the zone's ingresses. Where that is too
/// much for a resource, the largest services of the largest meshes are cut first.
pub fn offered(world: &World) -> Offered {
    let mut sets = Sets::new();
    // Others come by mTLS only. They have to be gone before it is taken no more.
    for (mesh, mesh_index) in world.meshes.iter().filter(|(_, mesh)| mesh.mtls.sends_tls) {
        for service in mesh_index.services.values() {
            for (tags, count) in service.members.sets.iter().filter(|(_, count)| count.ready > 0) {
                *sets.entry((mesh.clone(), tags.clone())).or_default() +=
                    count.ready - count.silent;
            }
        }
    }
    let told = told(world);
    for ((mesh, tags), instances) in &mut sets {
        if let Some(told) = told.get(&(&**mesh, &**tags)) {
            *instances = steady(*told, *instances);
        }
    }
    let left_out = if fit(sets.keys()) < sets.len() { cut(&mut sets, &told) } else { 0 };
    let service = |((mesh, tags), instances): ((Arc<str>, Arc<Tags>), u32)| AvailableService {
        tags: Tags::clone(&tags),
        instances,
        mesh: mesh.to_string(),
    };
    Offered { services: sets.into_iter().map(service).collect(), left_out }
}

/// What other zones know of a tag set's instances, by mesh and tags.
type Told<'a> = BTreeMap<(&'a str, &'a Tags), u32>;

fn told(world: &World) -> Told<'_> {
    let own = world.ingresses.values().filter(|ingress| ingress.zone == world.zone);
    let sets = own.flat_map(|ingress| &ingress.spec.available_services);
    sets.map(|set| ((&*set.mesh, &set.tags), set.instances)).collect()
}

/// A count stays as it was told while it is nearly right: each new one is sent to all other zones, which share
/// out traffic by it.
fn steady(told: u32, now: u32) -> u32 {
    let is_near = now > 0 && told.abs_diff(now) <= told / 4;
    if is_near { told } else { now }
}

/// How many of them an ingress holds, from the first.
fn fit<'a>(sets: impl Iterator<Item = &'a (Arc<str>, Arc<Tags>)>) -> usize {
    let mut bytes = 0;
    let holds = |(mesh, tags): &&(Arc<str>, Arc<Tags>)| {
        bytes += size(mesh, tags);
        bytes <= MAX_OFFERED_BYTES
    };
    sets.take(MAX_OFFERED).take_while(holds).count()
}

fn size(mesh: &str, tags: &Tags) -> usize {
    let tags = tags.iter().map(|(key, value)| key.len() + value.len() + TAG_BYTES);
    mesh.len() + tags.sum::<usize>() + SET_BYTES
}

/// Leaves out what there is no room for, and says how much.
fn cut(sets: &mut Sets, told: &Told<'_>) -> usize {
    let mut all: Vec<_> = sets.keys().cloned().collect();
    all.sort_by_key(|(mesh, tags)| !told.contains_key(&(&**mesh, &**tags)));
    let all = fair_order(all, QUANTUM_BYTES, |(mesh, tags)| {
        ((mesh.clone(), tags.get(SERVICE_TAG).cloned()), size(mesh, tags))
    });
    let mut all = fair_order(all, QUANTUM_BYTES, |(mesh, tags)| (mesh.clone(), size(mesh, tags)));
    let without = all.split_off(fit(all.iter()));
    without.iter().for_each(|set| {
        sets.remove(set);
    });
    without.len()
}

/// Meshes and services that an ingress has instances of.
pub(super) fn reached_through(ingress: &Ingress) -> BTreeSet<(Arc<str>, Arc<str>)> {
    let sets = ingress.spec.available_services.iter();
    let named = sets.filter_map(|set| {
        Some((Arc::from(&*set.mesh), Arc::from(set.tags.get(SERVICE_TAG)?.as_str())))
    });
    named.collect()
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, mesh, snapshot, zone_ingress};
    use higuma_model::{Loopback, Owner, Resource};

    use super::*;

    const LONG: &str = "kilobyte";

    /// A proxy whose tags have a kilobyte.
    fn proxy(service: &str, version: u64) -> Resource {
        let mut proxy = dataplane(service).tag("kuma.io/service", service);
        for key in ["a", "b", "c", "d"] {
            proxy = proxy.tag(key, &LONG.repeat(31));
        }
        proxy.inbound(80).resource(Owner::zone("east"), version)
    }

    #[test]
    fn a_count_is_told_again_when_it_is_far_off() {
        for (told, now, then) in
            [(1, 2, 2), (3, 4, 4), (4, 5, 4), (4, 3, 4), (4, 6, 6), (100, 125, 100), (8, 0, 0)]
        {
            assert_eq!(steady(told, now), then, "{told} and {now}");
        }
    }

    #[test]
    fn what_is_offered_fits_and_what_was_offered_stays() {
        let mut state = snapshot([mesh("default").mtls("ca").resource(Owner::Global, 1)]);
        for at in 500..1000 {
            state.put(Arc::new(proxy(&format!("s-{at:03}"), 2)));
        }
        let all = offered(&World::new("east", Loopback::Refused, &state));
        assert_eq!((all.services.len(), all.left_out), (500, 0));
        let mut ingress = zone_ingress("east-1").zone("east");
        for set in &all.services {
            let tags: Vec<_> = set.tags.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
            ingress = ingress.available(&set.mesh, &tags, set.instances);
        }
        state.put(Arc::new(ingress.resource(Owner::zone("east"), 3)));

        // They come first in their order, and there is no room for all.
        for at in 0..500 {
            state.put(Arc::new(proxy(&format!("s-{at:03}"), 4)));
        }
        let cut = offered(&World::new("east", Loopback::Refused, &state));
        assert_eq!(cut.services.len() + cut.left_out, 1000);
        assert!(all.services.iter().all(|set| cut.services.contains(set)));
        let bytes = serde_json::to_string(&cut.services).unwrap().len();
        assert!(bytes <= MAX_OFFERED_BYTES && bytes > MAX_OFFERED_BYTES / 10 * 9, "{bytes}");
    }

    #[test]
    fn a_large_service_or_mesh_does_not_displace_other_offers() {
        for other_mesh in ["default", "other"] {
            let meshes = ["default", "other"].map(|name| mesh(name).mtls("ca"));
            let mut state = snapshot(meshes.map(|mesh| mesh.resource(Owner::Global, 1)));
            for at in 0..250 {
                let name = format!("aaa-{at}");
                let service = if other_mesh == "default" { "aaa" } else { name.as_str() };
                let mut large = dataplane(&name).tag(SERVICE_TAG, service);
                for tag in 0..14 {
                    large = large.tag(&format!("a{tag}"), &format!("{at:0245}"));
                }
                state.put(Arc::new(large.inbound(80).resource(Owner::zone("east"), 2)));
            }
            let web = dataplane("web").mesh(other_mesh).tag(SERVICE_TAG, "web").inbound(80);
            state.put(Arc::new(web.resource(Owner::zone("east"), 3)));
            let offered = offered(&World::new("east", Loopback::Refused, &state));
            assert!(offered.left_out > 0);
            assert!(
                offered.services.iter().any(|set| set.tags.get(SERVICE_TAG).unwrap() == "web"),
                "{other_mesh}"
            );
        }
    }
}
