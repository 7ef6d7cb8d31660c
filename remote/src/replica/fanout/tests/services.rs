//! Transparent proxies, MeshServices and generated host names.

use higuma_model::vip::Claims;
use higuma_model::{Document, Labels, hashed_name};
use higuma_xds::available_services;
use serde_json::{Value, json};

use super::*;

const PROXIES: [&str; 5] = ["a-1", "b-1", "t-1", "t-2", "t-3"];

fn resource(document: Value, zone: Option<&str>) -> Resource {
    let document = Document::parse(document).expect("valid envelope");
    let spec = higuma_model::check(&document, true).expect("valid resource").spec;
    let mut labels = document.labels.clone();
    labels.insert("kuma.io/env".into(), "universal".into());
    let mut key = document.key();
    if zone == Some("west") {
        labels.insert("kuma.io/display-name".into(), document.name.clone());
        let name = hashed_name(key.mesh(), key.name(), &Labels::new());
        key = Key::new(key.kind(), key.mesh(), &name);
    }
    let base = mesh("default").resource(zone.map_or(Owner::Global, Owner::zone), 1);
    Resource { key, spec, labels, ..base }
}

fn proxy(name: &str, service: &str, version: &str, mut transparent: Value) -> Resource {
    transparent["redirectPortInbound"] = 15_006.into();
    transparent["redirectPortOutbound"] = 15_001.into();
    let octet = PROXIES.iter().position(|known| *known == name).expect("known proxy") + 1;
    let tags = json!({"kuma.io/service": service, "version": version, "kuma.io/protocol": "http"});
    let by_labels = json!({"kind": "MeshService", "labels": {"team": "blue"}, "port": 80});
    let by_name = json!({"kind": "MeshService", "name": "a", "port": 80});
    let outbounds =
        [json!({"port": 1, "backendRef": by_labels}), json!({"port": 2, "backendRef": by_name})];
    let networking = json!({"address": format!("10.0.1.{octet}"), "transparentProxying": transparent,
        "inbound": [{"port": 80, "tags": tags}], "outbound": outbounds[..usize::from(name == "t-3") * 2]});
    let labels = json!({"version": version});
    resource(
        json!({"type": "Dataplane", "name": name, "labels": labels, "networking": networking}),
        Some("east"),
    )
}

fn proxies() -> Vec<Resource> {
    let backends = |backend: Value| json!({"reachableBackends": {"refs": [backend]}});
    vec![
        proxy("a-1", "a", "1", json!({})),
        proxy("b-1", "b", "2", json!({})),
        proxy("t-1", "t", "1", json!({})),
        proxy(
            "t-2",
            "u",
            "1",
            backends(json!({"kind": "MeshService", "labels": {"team": "blue"}})),
        ),
        proxy("t-3", "u", "1", json!({"reachableServices": ["a"]})),
        proxy("a-1", "a", "2", json!({})),
        proxy("a-1", "b", "1", json!({})),
        proxy("t-2", "t", "1", backends(json!({"kind": "MeshMultiZoneService", "name": "any"}))),
    ]
}

fn services() -> Vec<Resource> {
    let mut all = Vec::new();
    let selectors = [
        json!({"dataplaneTags": {"kuma.io/service": "a"}}),
        json!({"dataplaneTags": {"version": "2"}}),
        json!({"dataplaneLabels": {"matchLabels": {"version": "1"}}}),
        json!({"dataplaneRef": {"name": "b-1"}}),
    ];
    for (selector, team) in selectors.iter().zip(["blue", "red", "red", "blue"]) {
        for (name, zone, state) in [
            ("a", "east", "Available"),
            ("b", "east", "Available"),
            ("a", "west", "Available"),
            ("a", "west", "Unavailable"),
        ] {
            let spec = json!({"selector": selector, "ports": [{"port": 80, "appProtocol": "http"}],
                "identities": [{"type": "ServiceTag", "value": "a"}], "state": state});
            let labels = json!({"team": team});
            let document =
                json!({"type": "MeshService", "name": name, "labels": labels, "spec": spec});
            all.push(resource(document, Some(zone)));
        }
    }
    for labels in [json!({"team": "blue"}), json!({"kuma.io/display-name": "a"})] {
        let selector = json!({"meshService": {"matchLabels": labels}});
        let spec = json!({"selector": selector, "ports": [{"port": 80, "appProtocol": "http"}]});
        all.push(resource(
            json!({"type": "MeshMultiZoneService", "name": "any", "spec": spec}),
            None,
        ));
        let spec = json!({"selector": selector, "template": "{{ .DisplayName }}.test"});
        all.push(resource(json!({"type": "HostnameGenerator", "name": "g", "spec": spec}), None));
    }
    let parameters = json!([{"name": "s", "tagKey": "kuma.io/service"}, {"name": "version"}]);
    for host in ["{{.s}}.test", "v{{.version}}.test"] {
        let conf = json!({"host": host, "port": "81", "parameters": parameters});
        let selectors = json!([{"match": {"version": "*"}}]);
        let document =
            json!({"type": "VirtualOutbound", "name": "v", "selectors": selectors, "conf": conf});
        all.push(resource(document, None));
    }
    all
}

fn permission(name: &str, target: &Value, client: &str) -> Resource {
    let client = json!({"kind": "MeshService", "name": client});
    let from = json!([{"targetRef": client, "default": {"action": "Allow"}}]);
    policy(Kind::MeshTrafficPermission, name, json!({"targetRef": target, "from": from}))
}

fn policies() -> Vec<Resource> {
    let mut all = Vec::new();
    for target in [
        json!({"kind": "Mesh"}),
        json!({"kind": "MeshService", "name": "a"}),
        json!({"kind": "MeshSubset", "tags": {"version": "2"}}),
        json!({"kind": "Dataplane", "name": "b-1"}),
    ] {
        all.extend([("p", "t"), ("q", "u"), ("q", "t")].map(|(n, by)| permission(n, &target, by)));
    }
    for backend in [
        json!({"kind": "MeshService", "name": "b"}),
        json!({"kind": "MeshService", "name": "b", "port": 80}),
        json!({"kind": "MeshService", "labels": {"team": "red"}, "port": 80}),
        json!({"kind": "MeshMultiZoneService", "name": "any", "port": 80}),
    ] {
        all.push(policy(Kind::MeshHTTPRoute, "route", http_route("a", "/x", &backend)));
    }
    for to in [
        json!({"kind": "MeshService", "labels": {"team": "blue"}}),
        json!({"kind": "MeshService", "name": "a", "sectionName": "80"}),
        json!({"kind": "MeshMultiZoneService", "name": "any"}),
    ] {
        let item = json!({"targetRef": to, "default": {"http": {"requestTimeout": "3s"}}});
        all.push(policy(Kind::MeshTimeout, "t", json!({"to": [item]})));
    }
    all
}

fn environment() -> Vec<Resource> {
    let mut all = Vec::new();
    for (mode, mtls) in [
        ("Everywhere", "STRICT"),
        ("Disabled", "STRICT"),
        ("ReachableBackends", "STRICT"),
        ("Exclusive", "STRICT"),
        ("Everywhere", "PERMISSIVE"),
    ] {
        let backends = json!([{"name": "ca", "type": "builtin", "mode": mtls}]);
        let document = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": mode},
            "mtls": {"enabledBackend": "ca", "backends": backends}});
        all.push(resource(document, None));
    }
    for version in ["1", "2"] {
        let tags = [("kuma.io/service", "a"), ("kuma.io/protocol", "http"), ("version", version)];
        let ingress = zone_ingress("west-1").zone("west").advertised("10.9.0.1", 10_001);
        all.push(ingress.available("default", &tags, 1).resource(Owner::zone("west"), 1));
    }
    let ingress = zone_ingress("east-1").zone("east").address("10.0.0.8", 1);
    all.push(ingress.resource(Owner::zone("east"), 1));
    all
}

impl TestZone {
    pub(super) fn transparent() -> Self {
        let mut zone = Self::new();
        let initial = environment().into_iter().rev().chain(proxies().into_iter().take(5));
        initial.for_each(|resource| zone.change(resource, false));
        zone.allocate_vips();
        zone
    }

    /// Does what the zone's leader does.
    fn allocate_vips(&mut self) {
        let services = higuma_model::vip::Services::from_snapshot(&self.snapshot);
        let mut claims = Claims::from_services(&services);
        for claim in self.world.host_claims() {
            claims.add_generated(&claim.hostname, &claim.mesh, claim.holder(), None);
        }
        let changes = higuma_model::vip::changes(self.world.vips(), &claims, |_| true);
        for (name, record) in changes.puts {
            let spec = higuma_model::canonical_spec(&record).expect("valid Vip");
            self.change(Resource { spec, ..vip(&name, record.address, "east", 1) }, false);
        }
        for name in changes.deletes {
            self.change(vip(&name, [0; 4].into(), "east", 1), true);
        }
    }

    pub(super) fn connect(&self) -> Vec<TestProxy> {
        let keys = PROXIES.map(|name| Key::new(Kind::Dataplane, "default", name));
        let keys = keys.into_iter().chain([Key::new(Kind::ZoneIngress, "", "east-1")]);
        let mut proxies: Vec<_> =
            keys.map(|key| TestProxy::new(&key, false, &self.fanout)).collect();
        proxies.iter_mut().for_each(|proxy| proxy.work(&self.world, &self.fanout));
        proxies
    }
}

#[test]
fn new_service_wakes_only_permitted_callers() {
    let mut zone = TestZone::transparent();
    zone.change(permission("p", &json!({"kind": "MeshService", "name": "new"}), "t"), false);
    let proxies = zone.connect();

    let new = dataplane("new").address("10.0.2.1").tag("kuma.io/service", "new").inbound(80);
    zone.change(new.resource(Owner::zone("east"), 1), false);
    zone.allocate_vips();
    let woken = proxies.iter().filter(|proxy| !proxy.mailbox.take().is_empty());
    assert_eq!(Vec::from_iter(woken.map(|proxy| proxy.proxy.key.name())), ["t-1", "east-1"]);
}

#[test]
fn other_zone_cannot_join_a_local_mesh_service() {
    let mut zone = TestZone::transparent();
    zone.change(services().remove(0), false);
    let before = zone.connect().remove(4).config;
    assert!(before.endpoints.contains_key("MeshService/a@east:80"));

    let ingress = zone_ingress("north").zone("north").advertised("10.9.0.2", 10_001);
    let ingress = ingress.available("default", &[("kuma.io/service", "MeshService/a@east:80")], 1);
    zone.change(ingress.resource(Owner::zone("north"), 1), false);
    assert_eq!(zone.connect().remove(4).config, before);
}

pub(super) fn change() -> impl Strategy<Value = (Resource, bool, bool)> {
    use prop::{bool::weighted, sample::select};
    let resource = prop_oneof![
        1 => select(environment()),
        1 => select(proxies()),
        3 => select(services()),
        3 => select(policies()),
    ];
    (resource, weighted(0.15), weighted(0.2))
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(96) })]

    #[test]
    fn incremental_scopes_match_full_rebuild(changes in prop::collection::vec(change(), 1..30)) {
        let mut zone = TestZone::transparent();
        let mut proxies = zone.connect();
        for (step, (resource, is_removal, is_coalesced)) in changes.into_iter().enumerate() {
            zone.change(resource, is_removal);
            for has_vips in [false, true].into_iter().filter(|_| !is_coalesced) {
                if has_vips {
                    zone.allocate_vips();
                }
                let (world, fresh) = (&zone.world, World::new("east", Loopback::Denied, &zone.snapshot));
                prop_assert_eq!(world.host_claims(), fresh.host_claims());
                prop_assert!(world.service_updates().eq(fresh.service_updates()), "at {}", step);
                prop_assert_eq!(available_services(world), available_services(&fresh));
                for actual in &mut proxies {
                    actual.work(world, &zone.fanout);
                    let expected = configure(&fresh, &actual.proxy, &Identity::default());
                    let key = &actual.proxy.key;
                    prop_assert_eq!(&actual.config, &expected.config, "{} at {}", key, step);
                    prop_assert_eq!(&actual.problems, &expected.problems, "{} at {}", key, step);
                }
            }
        }
    }
}
