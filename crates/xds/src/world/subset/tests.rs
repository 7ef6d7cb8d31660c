use higuma_model::resource::labels;
use higuma_model::testing::{dataplane, mesh, snapshot, zone_egress, zone_ingress, zone_status};
use higuma_model::{Loopback, Owner, Resource};

use super::*;
use crate::world::{Affected, World};

const ACTIVE: ZoneStatus = ZoneStatus { offline: false, draining: false };
const OFFLINE: ZoneStatus = ZoneStatus { offline: true, draining: false };
const DRAINING: ZoneStatus = ZoneStatus { offline: false, draining: true };
const OFFLINE_DRAINING: ZoneStatus = ZoneStatus { offline: true, draining: true };

const API: &[(&str, &str)] = &[("kuma.io/service", "api")];

/// Returns an ingress with one `api` instance and an address that ends in `octet`.
fn api_ingress(zone: &str, octet: u8) -> Resource {
    let ingress = zone_ingress(zone).zone(zone).advertised(&format!("10.9.0.{octet}"), 10_001);
    ingress.available("default", API, 1).resource(Owner::zone(zone), 1)
}

fn test_mesh(locality_aware: bool) -> Resource {
    let mesh = mesh("default").mtls("ca");
    let mesh = if locality_aware { mesh.locality_aware() } else { mesh };
    mesh.resource(Owner::Global, 1)
}

fn instance() -> Resource {
    let api = dataplane("api-1").address("10.0.0.1").tag("kuma.io/service", "api");
    api.inbound(80).resource(Owner::zone("east"), 1)
}

/// Formats the priority and zone of each locality, with `?` if it is degraded.
fn localities(world: &World) -> String {
    let service = world.mesh("default").and_then(|mesh| mesh.service("api"));
    let subset = service.expect("service exists").subset(&Tags::new());
    let entry = |((priority, zone), endpoints): (&(u32, Arc<str>), &Vec<Endpoint>)| {
        let marker = if endpoints.iter().all(|entry| entry.degraded) { "?" } else { "" };
        format!("{priority} {zone}{marker}")
    };
    subset.endpoints.localities.iter().map(entry).collect::<Vec<_>>().join(", ")
}

#[test]
fn deprioritizes_offline_and_draining_zones() {
    for (local, locality_aware, west, north, expected) in [
        (true, false, ACTIVE, ACTIVE, "0 east, 0 north, 0 west"),
        (true, false, OFFLINE, ACTIVE, "0 east, 0 north, 1 west?"),
        (true, false, DRAINING, ACTIVE, "0 east, 0 north"),
        (true, false, OFFLINE_DRAINING, OFFLINE, "0 east, 1 north?"),
        (true, true, ACTIVE, ACTIVE, "0 east, 1 north, 1 west"),
        (true, true, OFFLINE, ACTIVE, "0 east, 1 north, 2 west?"),
        (true, true, OFFLINE, OFFLINE, "0 east, 1 north?, 1 west?"),
        (true, true, DRAINING, OFFLINE, "0 east, 1 north?"),
        (false, true, ACTIVE, ACTIVE, "0 north, 0 west"),
        (false, false, DRAINING, ACTIVE, "0 north"),
        (false, false, OFFLINE, ACTIVE, "0 north, 1 west?"),
        // No active zone runs the service.
        (false, false, DRAINING, DRAINING, "0 north, 0 west"),
        (false, true, DRAINING, OFFLINE, "0 west, 1 north?"),
        (false, false, OFFLINE, OFFLINE, "0 north?, 0 west?"),
        (false, false, OFFLINE_DRAINING, OFFLINE_DRAINING, "0 north?, 0 west?"),
    ] {
        let resources =
            [test_mesh(locality_aware), api_ingress("west", 1), api_ingress("north", 2)];
        let resources = resources.into_iter().chain(local.then(instance));
        let statuses = [("west", west), ("north", north), ("east", OFFLINE_DRAINING)];
        let statuses = statuses.map(|(zone, status)| zone_status(zone, status, 2));
        let world = World::new("east", Loopback::Denied, &snapshot(resources.chain(statuses)));
        let context =
            format!("local {local}, locality aware {locality_aware}, {west:?}, {north:?}");
        assert_eq!(localities(&world), expected, "{context}");
    }
}

#[test]
fn zone_status_affects_only_its_endpoints() {
    let other = dataplane("web-1").address("10.0.0.2").tag("kuma.io/service", "web").inbound(80);
    let other = other.resource(Owner::zone("east"), 1);
    let mut state = snapshot([test_mesh(false), api_ingress("west", 1), instance(), other]);
    let mut world = World::new("east", Loopback::Denied, &state);
    let api = [(Arc::from("default"), Arc::from("api"))].into();
    let api_only = Affected { endpoints: api, ..Affected::default() };
    for (version, zone, status, affected, expected) in [
        (2, "west", OFFLINE, &api_only, "0 east, 1 west?"),
        (3, "west", DRAINING, &api_only, "0 east"),
        (4, "east", DRAINING, &Affected::default(), "0 east"),
        (5, "west", ACTIVE, &api_only, "0 east, 0 west"),
    ] {
        let before = state.clone();
        state.put(Arc::new(zone_status(zone, status, version)));
        assert_eq!(world.update(&state, &state.since(&before)), *affected, "{version}");
        assert_eq!(localities(&world), expected, "{version}");
    }
}

fn silent(mut proxy: Resource) -> Resource {
    proxy.labels.insert(labels::SILENT.to_owned(), "true".to_owned());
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
        (vec![silent(instance()), api_ingress("west", 1), draining], "0 west, 1 east?"),
        (vec![instance(), silent(api_ingress("west", 1))], "0 east, 1 west?"),
        (vec![instance(), all_silent.clone()], "0 east, 1 west?"),
        (vec![all_silent], "0 west?"),
    ] {
        let state = snapshot([test_mesh(false)].into_iter().chain(resources));
        assert_eq!(localities(&World::new("east", Loopback::Denied, &state)), expected);
    }
}

fn unready() -> Resource {
    let mut proxy = instance();
    let mut spec: serde_json::Value = proxy.spec.json().unwrap().parse().unwrap();
    spec["networking"]["inbound"][0]["health"] = serde_json::json!({"ready": false});
    proxy.spec = higuma_model::Spec::Json(spec.to_string().into());
    proxy
}

fn terminating() -> Resource {
    let mut proxy = unready();
    proxy.labels.insert(labels::TERMINATING.to_owned(), "serving".to_owned());
    proxy
}

#[test]
fn terminating_pods_are_tried_last() {
    for (resources, expected) in [
        (vec![unready(), api_ingress("west", 1)], "0 west"),
        (vec![terminating(), api_ingress("west", 1)], "0 west, 1 east?"),
        (vec![terminating()], "0 east?"),
    ] {
        let state = snapshot([test_mesh(false)].into_iter().chain(resources));
        assert_eq!(localities(&World::new("east", Loopback::Denied, &state)), expected);
    }
}

const TERMINATING_POD: &str = "10.0.0.1";
const REPLACEMENT: &str = "10.0.0.2";

fn meshed_replacement() -> Resource {
    let api = dataplane("api-2").address(REPLACEMENT).tag("kuma.io/service", "api");
    api.inbound(80).resource(Owner::zone("east"), 1)
}

/// Returns a Service with an unmeshed endpoint of `api`, whose `state` is `ready` or `terminating`.
fn unmeshed_endpoint(address: &str, state: &str) -> Resource {
    let group = serde_json::json!({state: [format!("{address}:80")]});
    let unmeshed = serde_json::json!({"meshes": ["default"], "groups": [group]});
    let spec = serde_json::json!({
        "addresses": ["10.96.0.2"],
        "ports": [{"port": 80, "service": "api", "unmeshed": unmeshed}],
    });

    Resource {
        key: Key::new(higuma_model::Kind::ClusterService, "", "api.shop"),
        spec: higuma_model::Spec::Json(spec.to_string().into()),
        ..instance()
    }
}

fn with_passthrough() -> EndpointChoice {
    EndpointChoice { unmeshed: UnmeshedUse::Call, ..EndpointChoice::default() }
}

/// Returns the addresses that a client gets for `api`, in the order of their priorities.
fn addresses(resources: [Resource; 2], choice: EndpointChoice) -> Vec<String> {
    let state = snapshot([test_mesh(false)].into_iter().chain(resources));
    let world = World::new("east", Loopback::Denied, &state);
    let service = world.mesh("default").unwrap().service("api").unwrap();
    let endpoints = service.subset(&Tags::new()).endpoints_for(service, choice);

    endpoints.localities.values().flatten().map(|endpoint| endpoint.address.to_string()).collect()
}

#[test]
fn ready_instance_replaces_terminating_pod() {
    let rollout = [terminating(), meshed_replacement()];
    assert_eq!(addresses(rollout, EndpointChoice::default()), [REPLACEMENT]);

    let joining = [unmeshed_endpoint(TERMINATING_POD, "terminating"), meshed_replacement()];
    assert_eq!(addresses(joining, with_passthrough()), [REPLACEMENT]);

    let leaving = [terminating(), unmeshed_endpoint(REPLACEMENT, "ready")];
    assert_eq!(addresses(leaving, with_passthrough()), [REPLACEMENT]);
}

#[test]
fn terminating_pod_stays_while_client_has_no_ready_instance() {
    let also_terminating = [terminating(), unmeshed_endpoint(REPLACEMENT, "terminating")];
    assert_eq!(addresses(also_terminating, with_passthrough()), [TERMINATING_POD, REPLACEMENT]);

    let unresponsive = [terminating(), silent(meshed_replacement())];
    assert_eq!(addresses(unresponsive, EndpointChoice::default()), [TERMINATING_POD, REPLACEMENT]);

    let needs_passthrough = [terminating(), unmeshed_endpoint(REPLACEMENT, "ready")];
    assert_eq!(addresses(needs_passthrough, EndpointChoice::default()), [TERMINATING_POD]);
}

#[test]
fn terminating_pod_stays_for_client_that_needs_healthy_endpoint() {
    let choice = EndpointChoice { needs_healthy_endpoint: true, ..EndpointChoice::default() };
    let rollout = [terminating(), meshed_replacement()];
    assert_eq!(addresses(rollout, choice), [REPLACEMENT, TERMINATING_POD]);
}

#[test]
fn starting_ingress_is_omitted_while_another_of_its_zone_serves() {
    let starting = zone_ingress("west-2").zone("west").advertised("10.9.0.9", 10_001);
    let starting = starting.label(labels::STARTING, "true").available("default", API, 1);
    let starting = starting.resource(Owner::zone("west"), 1);

    for (other, expected) in [
        (api_ingress("west", 1), "0 west"),
        (api_ingress("north", 1), "0 north, 1 west?"),
        (instance(), "0 east, 1 west?"),
    ] {
        let state = snapshot([test_mesh(false), starting.clone(), other]);
        assert_eq!(localities(&World::new("east", Loopback::Denied, &state)), expected);
    }
}

#[test]
fn starting_and_silent_egresses_are_tried_last() {
    struct Case {
        /// The label of each egress, if it has one.
        labels: &'static [Option<&'static str>],
        west: ZoneStatus,
        expected: &'static str,
    }
    const STARTING: Option<&str> = Some(labels::STARTING);
    const SILENT: Option<&str> = Some(labels::SILENT);

    let cases = [
        Case { labels: &[None, None], west: ACTIVE, expected: "0 egress" },
        Case { labels: &[None, STARTING], west: ACTIVE, expected: "0 egress" },
        Case { labels: &[SILENT, None], west: ACTIVE, expected: "0 egress, 1 egress?" },
        Case { labels: &[None, SILENT], west: OFFLINE, expected: "0 egress?, 1 egress?" },
        Case { labels: &[STARTING], west: ACTIVE, expected: "0 egress?" },
    ];
    for case in cases {
        let mesh = mesh("default").mtls("ca").zone_egress();
        let mut resources = vec![
            mesh.resource(Owner::Global, 1),
            api_ingress("west", 1),
            zone_status("west", case.west, 2),
        ];
        for (number, label) in (1..).zip(case.labels) {
            let mut egress = zone_egress(&format!("egress-{number}"), &format!("10.2.0.{number}"));
            if let Some(label) = label {
                egress = egress.label(label, "true");
            }
            resources.push(egress.resource(Owner::zone("east"), 1));
        }

        let world = World::new("east", Loopback::Denied, &snapshot(resources));
        assert_eq!(localities(&world), case.expected, "{:?}", case.labels);
    }
}

#[test]
fn silent_instance_stays_reachable_through_ingress() {
    let state = snapshot([test_mesh(false), silent(instance())]);
    let world = World::new("east", Loopback::Denied, &state);
    let available = crate::available_services(&world).services;
    assert_eq!(available.iter().map(|set| set.instances).collect::<Vec<_>>(), [0]);
    let route = &world.mesh("default").unwrap().service("api").unwrap().sni_routes()[0];
    assert!(route.endpoints.localities[&(0, "east".into())][0].degraded);
}

fn tagged(name: &str, tags: &[(&str, &str)]) -> Resource {
    let api = dataplane(name).address("10.0.0.1").tag("kuma.io/service", "api");
    let api = tags.iter().fold(api, |api, (key, value)| api.tag(key, value));
    api.inbound(80).resource(Owner::zone("east"), 1)
}

#[test]
fn fallback_prefers_connected_instances_then_supersets() {
    let subset = tagged("a", &[("team", "a"), ("version", "v1")]);
    let superset = tagged("b", &[("team", "a"), ("version", "v1"), ("Rack", "r1")]);
    for (superset, is_preferred) in [(superset.clone(), true), (silent(superset), false)] {
        let state = snapshot([test_mesh(false), subset.clone(), superset]);
        let world = World::new("east", Loopback::Denied, &state);
        let routes = world.mesh("default").unwrap().service("api").unwrap().sni_routes().iter();
        let ranks = routes.filter_map(|route| Some((route.fallback.as_ref()?.rank, &route.sni)));
        assert_eq!(ranks.min().unwrap().1.contains("rack"), is_preferred);
    }
}

#[test]
fn namespace_tag_without_label_is_ignored() {
    let state = snapshot([test_mesh(false), tagged("a", &[("k8s.kuma.io/namespace", "shop")])]);
    let world = World::new("east", Loopback::Denied, &state);
    assert!(world.mesh("default").unwrap().facts("api").unwrap().namespaces.is_empty());
}

#[test]
fn egress_tells_apart_only_the_zones_of_a_service_with_too_many_tags() {
    let routes = |sets: usize, other: Option<Resource>| {
        let mut ingress = zone_ingress("west").zone("west").advertised("10.9.0.1", 10_001);
        for number in 0..sets {
            ingress = ingress.available("default", &[API[0], ("id", &number.to_string())], 1);
        }
        let state = snapshot(
            [test_mesh(false), ingress.resource(Owner::zone("west"), 1)].into_iter().chain(other),
        );
        let world = World::new("east", Loopback::Denied, &state);

        let mut budget = egress::RouteBudget::new(usize::MAX);
        world.mesh("default").unwrap().service("api").unwrap().egress_routes(None, &mut budget)
    };
    assert!(routes(100, None).len() > 100);

    let with_north = routes(500, Some(api_ingress("north", 2)));
    assert!(with_north.iter().any(|route| &*route.sni == "api{kuma.io/zone=west,mesh=default}"));

    let routes = routes(500, None);
    assert_eq!(routes.len(), 1);
    let pattern = &routes[0].fallback.as_ref().unwrap().pattern;
    let pattern = regex::Regex::new(&format!("^{pattern}$")).unwrap();
    assert!(pattern.is_match("api{id=7,mesh=default,version=v1}"));
    assert!(!pattern.is_match("api{id=7,mesh=default-2}"));
}
