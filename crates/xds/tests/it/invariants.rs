//! Invariants of configuration generation.

use std::sync::Arc;

use higuma_model::{Key, Kind, Loopback};
use higuma_xds::{Config, Problem, Proxy, ResourceType, World};

use crate::cases;

/// Invariant 1: generation is pure, so the same snapshot produces the same bytes.
#[test]
fn config_is_deterministic() {
    for case in cases::all() {
        for proxy in case.proxies() {
            let (first, first_problems) = case.config(&proxy);
            let (second, problems): (_, Vec<Problem>) = case.config(&proxy);
            for kind in ResourceType::ALL {
                let bytes = |config: &Config| -> Vec<Vec<u8>> {
                    config.resources(kind).values().map(|encoded| encoded.any().value).collect()
                };
                assert_eq!(bytes(&first), bytes(&second), "{} {kind:?}", case.name());
            }
            assert_eq!(first, second);
            assert_eq!(first_problems, problems);
        }
    }
}

#[test]
fn incremental_update_matches_rebuild() {
    let cases = cases::all();
    for from in &cases {
        let world = World::new(cases::ZONE, Loopback::Allowed, &from.snapshot);
        for to in &cases {
            let mut updated = world.clone();
            updated.update(&to.snapshot, &to.snapshot.since(&from.snapshot));
            let fresh = World::new(cases::ZONE, Loopback::Allowed, &to.snapshot);
            for proxy in to.proxies() {
                let generate = |world| {
                    let generated = higuma_xds::configure(world, &proxy, cases::identity());
                    (generated.config, generated.problems, generated.dependencies.services)
                };
                let context = format!("{} to {}: {}", from.name(), to.name(), proxy.key);
                assert_eq!(generate(&updated), generate(&fresh), "{context}");
            }
            let available = higuma_xds::available_services;
            assert_eq!(available(&updated), available(&fresh), "{} to {}", from.name(), to.name());
            assert!(updated.problems().eq(fresh.problems()), "{} to {}", from.name(), to.name());
        }
    }
}

/// Proxies share identical resources, and a change does not rebuild unrelated ones.
#[test]
fn unchanged_resources_are_shared() {
    let dataplane = |name: &str, octet: u8, service: &str| {
        format!(
            "type: Dataplane\nname: {name}\nmesh: default\nnetworking:\n  address: \
             10.0.0.{octet}\n  inbound: [{{port: 80, servicePort: 81, tags: {{kuma.io/service: \
             {service}}}}}]\n  outbound:\n  - {{port: 1, tags: {{kuma.io/service: a}}}}\n  - \
             {{port: 2, tags: {{kuma.io/service: b}}}}\n"
        )
    };
    let mesh = "type: Mesh\nname: default\n".to_owned();
    let mut documents =
        vec![mesh, dataplane("a-1", 1, "a"), dataplane("b-1", 2, "b"), dataplane("c-1", 3, "c")];
    let before = cases::snapshot(&cases::resources(&documents.join("---\n")));
    documents.push(dataplane("b-2", 4, "b"));
    let after = cases::snapshot(&cases::resources(&documents.join("---\n")));
    // A stream keeps its dependencies, and with them the shared plans.
    let mut streams = Vec::new();
    let mut config = |world: &World, name: &str| -> Config {
        let key = Key::new(Kind::Dataplane, "default", name);
        let zone = cases::ZONE.into();
        let proxy = Proxy { bind_outbounds: true, ..Proxy::new(key, zone) };
        let generated = higuma_xds::configure(world, &proxy, cases::identity());
        streams.push(generated.dependencies);
        generated.config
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
        assert!(same, "cluster {service} is independent of its instances");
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

/// Envoy compares SNIs case-insensitively. The older service owns the host name and therefore the
/// SNI, regardless of sort order.
#[test]
fn new_service_cannot_take_over_sni() {
    let mesh = "type: Mesh\nname: default\n\
        mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
    let ingress = "type: ZoneIngress\nname: east-1\nzone: east\nnetworking: {address: 10.0.0.9, \
        port: 10001, advertisedAddress: 10.0.0.9, advertisedPort: 10001}\n";
    let dataplane = |name: &str, octet: u8, service: &str| {
        format!(
            "type: Dataplane\nname: {name}\nmesh: default\nnetworking:\n  address: \
             10.0.0.{octet}\n  inbound: [{{port: 80, servicePort: 81, tags: {{kuma.io/service: \
             {service}}}}}]\n"
        )
    };
    let (lower, upper) = (dataplane("a-1", 1, "api"), dataplane("a-2", 2, "API"));
    for (owner, other) in [("api", "API"), ("API", "api")] {
        let vip = format!(
            "type: Vip\nname: api.mesh\naddress: 240.1.0.1\nservices: {{default: {owner}}}\n"
        );
        let documents = [mesh, ingress, &vip, &lower, &upper].join("---\n");
        let snapshot = cases::snapshot(&cases::resources(&documents));
        let world = World::new(cases::ZONE, Loopback::Allowed, &snapshot);
        let key = Key::new(Kind::ZoneIngress, "", "east-1");
        let zone = cases::ZONE.into();
        let proxy = Proxy::new(key, zone);
        let generated = higuma_xds::configure(&world, &proxy, &Default::default());
        let (config, problems) = (generated.config, generated.problems);
        let endpoints = config.endpoints["api{mesh=default}"].any();
        let endpoints = crate::reflect::json(&endpoints.type_url, &endpoints.value).to_string();
        let reached = ["10.0.0.1", "10.0.0.2"].map(|address| endpoints.contains(address));
        assert_eq!(reached, [owner == "api", owner == "API"]);
        let changed = ("default".into(), other.into());
        let fast_path = world.endpoints(&proxy, &generated.dependencies.state, &changed);
        assert_eq!(fast_path, None, "the endpoints of {other} replace those of {owner}");
        let reported = problems.iter().any(|problem| problem.to_string().contains(other));
        assert!(reported, "conflict not reported: {problems:?}");
    }
}

/// A 30 s timeout for `api` and access for `web` only, in Kuma 2 and Kuma 3 syntax.
#[test]
fn from_and_rules_syntax_are_equivalent() {
    let dataplane = "type: Dataplane\nname: api-1\nmesh: default\nlabels: {app: api}\n\
        networking:\n  address: 10.0.0.1\n  inbound:\n  - {port: 80, servicePort: 81, tags: \
        {kuma.io/service: api, kuma.io/protocol: http}}\n";
    let mesh = "type: Mesh\nname: default\n\
        mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}\n";
    let policy =
        |kind: &str, spec: &str| format!("type: {kind}\nname: p\nmesh: default\nspec: {spec}\n");
    let older = "targetRef: {kind: MeshSubset, tags: {kuma.io/service: api}}";
    let newer = "targetRef: {kind: Dataplane, labels: {app: api}}";
    let timeout = "default: {http: {requestTimeout: 30s}}";
    let web = "targetRef: {kind: MeshSubset, tags: {kuma.io/service: web}}";
    let id = "{spiffeID: {type: Exact, value: 'spiffe://default/web'}}";
    let older = [
        policy(
            "MeshTimeout",
            &format!("{{{older}, from: [{{targetRef: {{kind: Mesh}}, {timeout}}}]}}"),
        ),
        policy(
            "MeshTrafficPermission",
            &format!("{{{older}, from: [{{{web}, default: {{action: Allow}}}}]}}"),
        ),
    ];
    let newer = [
        policy("MeshTimeout", &format!("{{{newer}, rules: [{{{timeout}}}]}}")),
        policy(
            "MeshTrafficPermission",
            &format!("{{{newer}, rules: [{{default: {{allow: [{id}]}}}}]}}"),
        ),
    ];
    let generated = |policies: &[String]| {
        let documents = [&[mesh.to_owned(), dataplane.to_owned()], policies].concat().join("---\n");
        let snapshot = cases::snapshot(&cases::resources(&documents));
        let world = World::new(cases::ZONE, Loopback::Allowed, &snapshot);
        let key = Key::new(Kind::Dataplane, "default", "api-1");
        let zone = cases::ZONE.into();
        let proxy = Proxy::new(key, zone);
        let generated = higuma_xds::configure(&world, &proxy, cases::identity());
        assert_eq!(generated.problems, []);
        generated.config
    };
    assert_eq!(generated(&older), generated(&newer));
    assert_ne!(generated(&older), generated(&[]), "the policies have an effect");
    let shadow = newer.map(|policy| policy + "labels: {kuma.io/effect: shadow}\n");
    assert_eq!(generated(&shadow), generated(&[]), "shadow policies have no effect");
}
