//! What may never break, as far as it concerns the generators.

use std::sync::Arc;

use higuma_model::{Key, Kind, Loopback};
use higuma_xds::{Config, Problem, Proxy, ProxyKind, ResourceType, World};

use crate::cases;

/// Invariant 1: no IO, no clock, no random number: the same snapshot gives the same bytes.
#[test]
fn config_is_a_function() {
    for case in cases::all() {
        for proxy in case.proxies() {
            let (first, first_problems) = case.config(&proxy);
            let (again, problems): (_, Vec<Problem>) = case.config(&proxy);
            for kind in ResourceType::ALL {
                let bytes = |config: &Config| -> Vec<Vec<u8>> {
                    config.of(kind).values().map(|encoded| encoded.any().value.clone()).collect()
                };
                assert_eq!(bytes(&first), bytes(&again), "{} {kind:?}", case.name());
            }
            assert_eq!(first, again);
            assert_eq!(first_problems, problems);
        }
    }
}

/// However the world came to a snapshot, it generates the same.
#[test]
fn an_updated_index_equals_a_new_one() {
    let cases = cases::all();
    for from in &cases {
        let world = World::new(cases::ZONE, Loopback::Allowed, &from.snapshot);
        for to in &cases {
            let mut followed = world.clone();
            followed.update(&to.snapshot, &to.snapshot.since(&from.snapshot));
            let fresh = World::new(cases::ZONE, Loopback::Allowed, &to.snapshot);
            for proxy in to.proxies() {
                let generate = |world| higuma_xds::configure(world, &proxy, cases::identity());
                let what = format!("{} to {}: {}", from.name(), to.name(), proxy.key);
                assert_eq!(generate(&followed), generate(&fresh), "{what}");
            }
            let offered = higuma_xds::offered;
            assert_eq!(offered(&followed), offered(&fresh), "{} to {}", from.name(), to.name());
            assert!(followed.problems().eq(fresh.problems()), "{} to {}", from.name(), to.name());
        }
    }
}

/// Proxies share what is the same for them, and a change leaves alone what it does not concern.
#[test]
fn a_change_touches_what_it_concerns() {
    let dataplane = |name: &str, at: u8, service: &str| {
        format!(
            "type: Dataplane\nname: {name}\nmesh: default\nnetworking:\n  address: 10.0.0.{at}\n  \
             inbound: [{{port: 80, servicePort: 81, tags: {{kuma.io/service: {service}}}}}]\n  \
             outbound:\n  - {{port: 1, tags: {{kuma.io/service: a}}}}\n  \
             - {{port: 2, tags: {{kuma.io/service: b}}}}\n"
        )
    };
    let mesh = "type: Mesh\nname: default\n".to_owned();
    let mut documents =
        vec![mesh, dataplane("a-1", 1, "a"), dataplane("b-1", 2, "b"), dataplane("c-1", 3, "c")];
    let before = cases::snapshot(&cases::resources(&documents.join("---\n")));
    documents.push(dataplane("b-2", 4, "b"));
    let after = cases::snapshot(&cases::resources(&documents.join("---\n")));
    let config = |world: &World, name: &str| -> Config {
        let key = Key::new(Kind::Dataplane, "default", name);
        let zone = cases::ZONE.into();
        let proxy =
            Proxy { key, kind: ProxyKind::Sidecar, zone, bind_outbounds: true, metrics: None };
        higuma_xds::configure(world, &proxy, cases::identity()).config
    };
    let mut world = World::new(cases::ZONE, Loopback::Allowed, &before);
    let (first, second) = (config(&world, "a-1"), config(&world, "c-1"));
    world.update(&after, &after.since(&before));
    let changed = config(&world, "c-1");
    for service in ["a", "b"] {
        let same = Arc::ptr_eq(&first.clusters[service], &second.clusters[service]);
        assert!(same, "cluster {service} is shared");
        let same = Arc::ptr_eq(&first.endpoints[service], &second.endpoints[service]);
        assert!(same, "endpoints of {service} are shared");
        let same = Arc::ptr_eq(&second.clusters[service], &changed.clusters[service]);
        assert!(same, "cluster {service} is the same whoever has the service");
    }
    for outbound in ["outbound:127.0.0.1:1", "outbound:127.0.0.1:2"] {
        let same = Arc::ptr_eq(&first.listeners[outbound], &second.listeners[outbound]);
        assert!(same, "listener {outbound} is shared");
    }
    assert!(Arc::ptr_eq(&second.endpoints["a"], &changed.endpoints["a"]), "a did not change");
    assert_ne!(second.endpoints["b"], changed.endpoints["b"]);
    assert_eq!(second.clusters, changed.clusters);
    assert_eq!((second.listeners, second.routes), (changed.listeners, changed.routes));
}

/// Envoy compares SNIs without case. The service that was there first holds the host name, and with
/// it the SNI, whichever comes first in the alphabet.
#[test]
fn a_service_that_joins_takes_no_traffic_of_another_zone_from_one_that_is_there() {
    let mesh = "type: Mesh\nname: default\n\
        mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
    let ingress = "type: ZoneIngress\nname: east-1\nzone: east\nnetworking: {address: 10.0.0.9, \
        port: 10001, advertisedAddress: 10.0.0.9, advertisedPort: 10001}\n";
    let dataplane = |name: &str, at: u8, service: &str| {
        format!(
            "type: Dataplane\nname: {name}\nmesh: default\nnetworking:\n  address: 10.0.0.{at}\n  \
             inbound: [{{port: 80, servicePort: 81, tags: {{kuma.io/service: {service}}}}}]\n"
        )
    };
    let (lower, upper) = (dataplane("a-1", 1, "api"), dataplane("a-2", 2, "API"));
    for (holder, other) in [("api", "API"), ("API", "api")] {
        let vip = format!(
            "type: Vip\nname: api.mesh\naddress: 240.1.0.1\nservices: {{default: {holder}}}\n"
        );
        let documents = [mesh, ingress, &vip, &lower, &upper].join("---\n");
        let snapshot = cases::snapshot(&cases::resources(&documents));
        let world = World::new(cases::ZONE, Loopback::Allowed, &snapshot);
        let key = Key::new(Kind::ZoneIngress, "", "east-1");
        let (kind, zone) = (ProxyKind::Ingress, cases::ZONE.into());
        let proxy = Proxy { key, kind, zone, bind_outbounds: false, metrics: None };
        let configured = higuma_xds::configure(&world, &proxy, &Default::default());
        let (config, problems) = (configured.config, configured.problems);
        let endpoints = config.endpoints["api{mesh=default}"].any();
        let endpoints = crate::reflect::json(&endpoints.type_url, &endpoints.value).to_string();
        let reached = ["10.0.0.1", "10.0.0.2"].map(|address| endpoints.contains(address));
        assert_eq!(reached, [holder == "api", holder == "API"]);
        let changed = ("default".into(), other.into());
        let shortcut = world.endpoints(&proxy, &configured.depends.endpoints, &changed);
        assert_eq!(shortcut, None, "the endpoints of {other} replace those of {holder}");
        let told = problems.iter().any(|problem| problem.to_string().contains(other));
        assert!(told, "nobody is told: {problems:?}");
    }
}

/// All clients of api may wait 30 s, and only web may call: as Kuma 2 has it and as Kuma 3 does.
#[test]
fn both_generations_of_one_intent_are_one_configuration() {
    let dataplane = "type: Dataplane\nname: api-1\nmesh: default\nlabels: {app: api}\nnetworking:\n  address: 10.0.0.1\n  inbound:\n  \
        - {port: 80, servicePort: 81, tags: {kuma.io/service: api, kuma.io/protocol: http}}\n";
    let mesh = "type: Mesh\nname: default\n\
        mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
    let policy =
        |kind: &str, spec: &str| format!("type: {kind}\nname: p\nmesh: default\nspec: {spec}\n");
    let older = "targetRef: {kind: MeshSubset, tags: {kuma.io/service: api}}";
    let newer = "targetRef: {kind: Dataplane, labels: {app: api}}";
    let wait = "default: {http: {requestTimeout: 30s}}";
    let web = "targetRef: {kind: MeshSubset, tags: {kuma.io/service: web}}";
    let id = "{spiffeID: {type: Exact, value: 'spiffe://default/web'}}";
    let older = [
        policy(
            "MeshTimeout",
            &format!("{{{older}, from: [{{targetRef: {{kind: Mesh}}, {wait}}}]}}"),
        ),
        policy(
            "MeshTrafficPermission",
            &format!("{{{older}, from: [{{{web}, default: {{action: Allow}}}}]}}"),
        ),
    ];
    let newer = [
        policy("MeshTimeout", &format!("{{{newer}, rules: [{{{wait}}}]}}")),
        policy(
            "MeshTrafficPermission",
            &format!("{{{newer}, rules: [{{default: {{allow: [{id}]}}}}]}}"),
        ),
    ];
    let configured = |policies: &[String]| {
        let documents = [&[mesh.to_owned(), dataplane.to_owned()], policies].concat().join("---\n");
        let snapshot = cases::snapshot(&cases::resources(&documents));
        let world = World::new(cases::ZONE, Loopback::Allowed, &snapshot);
        let key = Key::new(Kind::Dataplane, "default", "api-1");
        let (kind, zone) = (ProxyKind::Sidecar, cases::ZONE.into());
        let proxy = Proxy { key, kind, zone, bind_outbounds: false, metrics: None };
        let configured = higuma_xds::configure(&world, &proxy, cases::identity());
        assert_eq!(configured.problems, []);
        configured.config
    };
    assert_eq!(configured(&older), configured(&newer));
    assert_ne!(configured(&older), configured(&[]), "they do something");
    let shadow = newer.map(|policy| policy + "labels: {kuma.io/effect: shadow}\n");
    assert_eq!(configured(&shadow), configured(&[]), "shadow policies have no effect");
}
