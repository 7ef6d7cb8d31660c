use higuma_model::testing::{dataplane, mesh, snapshot, zone_ingress, zone_status};
use higuma_model::{Loopback, Owner, Resource};

use super::*;
use crate::world::{Touched, World};

const USUAL: ZoneStatus = ZoneStatus { offline: false, draining: false };
const OFFLINE: ZoneStatus = ZoneStatus { offline: true, draining: false };
const DRAINING: ZoneStatus = ZoneStatus { offline: false, draining: true };
const GONE: ZoneStatus = ZoneStatus { offline: true, draining: true };

const API: &[(&str, &str)] = &[("kuma.io/service", "api")];

/// An ingress with one instance of `api`; the last number of its address is `at`.
fn offers(zone: &str, at: u8) -> Resource {
    let ingress = zone_ingress(zone).zone(zone).advertised(&format!("10.9.0.{at}"), 10_001);
    ingress.available("default", API, 1).resource(Owner::zone(zone), 1)
}

fn of_mesh(local_first: bool) -> Resource {
    let mesh = mesh("default").mtls("ca");
    let mesh = if local_first { mesh.locality_aware() } else { mesh };
    mesh.resource(Owner::Global, 1)
}

fn instance() -> Resource {
    let api = dataplane("api-1").address("10.0.0.1").tag("kuma.io/service", "api");
    api.inbound(80).resource(Owner::zone("east"), 1)
}

/// Priority and zone of each locality, and `?` where it is degraded.
fn shown(world: &World) -> String {
    let service = world.mesh("default").and_then(|mesh| mesh.service("api"));
    let subset = service.expect("somebody has it").subset(&Tags::new());
    let one = |((priority, zone), endpoints): (&(u32, Arc<str>), &Vec<Endpoint>)| {
        let doubt = if endpoints.iter().all(|one| one.degraded) { "?" } else { "" };
        format!("{priority} {zone}{doubt}")
    };
    subset.endpoints.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[test]
fn zones_that_are_offline_come_last_and_those_that_drain_only_alone() {
    for (local, local_first, west, north, expected) in [
        (true, false, USUAL, USUAL, "0 east, 0 north, 0 west"),
        (true, false, OFFLINE, USUAL, "0 east, 0 north, 1 west?"),
        (true, false, DRAINING, USUAL, "0 east, 0 north"),
        (true, false, GONE, OFFLINE, "0 east, 1 north?"),
        (true, true, USUAL, USUAL, "0 east, 1 north, 1 west"),
        (true, true, OFFLINE, USUAL, "0 east, 1 north, 2 west?"),
        (true, true, OFFLINE, OFFLINE, "0 east, 1 north?, 1 west?"),
        (true, true, DRAINING, OFFLINE, "0 east, 1 north?"),
        (false, true, USUAL, USUAL, "0 north, 0 west"),
        (false, false, DRAINING, USUAL, "0 north"),
        (false, false, OFFLINE, USUAL, "0 north, 1 west?"),
        // Nobody else has it.
        (false, false, DRAINING, DRAINING, "0 north, 0 west"),
        (false, true, DRAINING, OFFLINE, "0 west, 1 north?"),
        (false, false, OFFLINE, OFFLINE, "0 north?, 0 west?"),
        (false, false, GONE, GONE, "0 north?, 0 west?"),
    ] {
        let resources = [of_mesh(local_first), offers("west", 1), offers("north", 2)];
        let resources = resources.into_iter().chain(local.then(instance));
        let statuses = [("west", west), ("north", north), ("east", GONE)];
        let statuses = statuses.map(|(zone, status)| zone_status(zone, status, 2));
        let world = World::new("east", Loopback::Refused, &snapshot(resources.chain(statuses)));
        let what = format!("local {local}, local first {local_first}, {west:?}, {north:?}");
        assert_eq!(shown(&world), expected, "{what}");
    }
}

#[test]
fn a_status_touches_the_endpoints_of_what_the_zone_offers_and_nothing_else() {
    let other = dataplane("web-1").address("10.0.0.2").tag("kuma.io/service", "web").inbound(80);
    let other = other.resource(Owner::zone("east"), 1);
    let mut state = snapshot([of_mesh(false), offers("west", 1), instance(), other]);
    let mut world = World::new("east", Loopback::Refused, &state);
    let api = [(Arc::from("default"), Arc::from("api"))].into();
    let of_api = Touched { endpoints: api, ..Touched::default() };
    for (version, zone, status, touched, seen) in [
        (2, "west", OFFLINE, &of_api, "0 east, 1 west?"),
        (3, "west", DRAINING, &of_api, "0 east"),
        (4, "east", DRAINING, &Touched::default(), "0 east"),
        (5, "west", USUAL, &of_api, "0 east, 0 west"),
    ] {
        let before = state.clone();
        state.put(Arc::new(zone_status(zone, status, version)));
        assert_eq!(world.update(&state, &state.since(&before)), *touched, "{version}");
        assert_eq!(shown(&world), seen, "{version}");
    }
}

fn silent(mut proxy: Resource) -> Resource {
    proxy.labels.insert(higuma_model::resource::labels::SILENT.to_owned(), "true".to_owned());
    proxy
}

#[test]
fn silent_proxies_are_tried_last() {
    let other = |address| {
        let api = dataplane("api-2").address(address).tag("kuma.io/service", "api");
        api.inbound(80).resource(Owner::zone("east"), 1)
    };
    let west = zone_ingress("west").zone("west").advertised("10.9.0.1", 10_001);
    let all_silent = west.available("default", API, 0).resource(Owner::zone("west"), 1);
    let draining = zone_status("west", DRAINING, 2);
    for (resources, expected) in [
        (vec![silent(instance())], "0 east?"),
        (vec![silent(instance()), other("10.0.0.2")], "0 east, 1 east?"),
        (vec![silent(instance()), other("10.0.0.1")], "0 east"),
        (vec![instance(), silent(other("10.0.0.1"))], "0 east"),
        (vec![silent(instance()), offers("west", 1), draining], "0 west, 1 east?"),
        (vec![instance(), silent(offers("west", 1))], "0 east, 1 west?"),
        (vec![instance(), all_silent.clone()], "0 east, 1 west?"),
        (vec![all_silent], "0 west?"),
    ] {
        let state = snapshot([of_mesh(false)].into_iter().chain(resources));
        assert_eq!(shown(&World::new("east", Loopback::Refused, &state)), expected);
    }
}

#[test]
fn a_silent_instance_stays_reachable_through_the_ingress() {
    let state = snapshot([of_mesh(false), silent(instance())]);
    let world = World::new("east", Loopback::Refused, &state);
    let offered = crate::offered(&world).services;
    assert_eq!(offered.iter().map(|set| set.instances).collect::<Vec<_>>(), [0]);
    let door = &world.mesh("default").unwrap().service("api").unwrap().doors()[0];
    assert!(door.endpoints[&(0, "east".into())][0].degraded);
}
