//! Warnings for changes that close connections.

use higuma_model::{ClusterVersion, Key, Kind, Loopback};
use higuma_xds::{Config, Identity, Proxy, World, configure, disruptions};

use super::zones::allow;
use crate::cases::state;
use crate::traffic::{MESH, api, web};

fn warnings(before: &[&str], after: &[&str]) -> String {
    let api = api("api-1", "api.example.com");
    let state =
        |version, documents: &[&str]| state(version, "east", &[documents, &[&api]].concat());
    disruptions(&state(1, before), &state(2, after)).join("\n")
}

fn permission(spec: &str) -> String {
    format!("type: MeshTrafficPermission\nname: callers\nmesh: default\nspec: {spec}\n")
}

/// Builds a permission from ordered `(action, tags)` rules. Empty tags select the whole mesh.
fn from(rules: &[(&str, &str)]) -> String {
    let rule = |(action, tags): &(&str, &str)| {
        let kind = if tags.is_empty() {
            "Mesh".to_owned()
        } else {
            format!("MeshSubset, tags: {{{tags}}}")
        };
        format!("{{targetRef: {{kind: {kind}}}, default: {{action: {action}}}}}")
    };
    permission(&format!("{{from: [{}]}}", rules.iter().map(rule).collect::<Vec<_>>().join(", ")))
}

#[test]
fn only_narrowing_a_permission_closes_connections() {
    let (all, not_a) = (("Allow", ""), ("Deny", "a: p"));
    let any_a = allow(&["*"]).replacen("'*'", "'*', a: '*'", 1);
    let many: Vec<String> = (0..300).map(|i| format!("service-{i}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    for (narrow, wide) in [
        (allow(&["web"]), allow(&["batch", "web"])),
        (allow(&many[1..]), allow(&many)),
        (allow(&["web"]), from(&[all])),
        (from(&[("Deny", "")]), allow(&["web"])),
        (from(&[("Allow", "a: p, b: q")]), from(&[("Allow", "a: p")])),
        (from(&[("Allow", "a: p")]), any_a),
        (from(&[all, not_a]), from(&[all])),
        (from(&[all, not_a]), from(&[all, not_a, ("Allow", "b: q")])),
        (from(&[("Allow", "b: q"), not_a]), from(&[not_a, ("Allow", "b: q")])),
    ] {
        assert_eq!(warnings(&[MESH, &narrow], &[MESH, &wide]), "", "{narrow}{wide}");
        let text = warnings(&[MESH, &wide], &[MESH, &narrow]);
        assert!(text.contains("closes open connections to api in mesh default"), "{wide}{narrow}");
    }
    let mesh = "{spiffeID: {type: Prefix, value: 'spiffe://default'}}";
    let migrated = permission(&format!("{{rules: [{{default: {{allow: [{mesh}]}}}}]}}"));
    assert_eq!(warnings(&[MESH, &allow(&["*"])], &[MESH, &migrated]), "");
}

#[test]
fn toggling_mtls_and_changing_the_protocol_are_reported() {
    let plain = "type: Mesh\nname: default\n";
    assert!(warnings(&[plain], &[&super::permissive()]).contains("turns mTLS on or off"));
    assert!(warnings(&[MESH], &[plain]).contains("turns mTLS on or off"));
    let (web, to_tcp) = (web("10.0.0.1"), super::route("{destination: {kuma.io/service: web}}"));
    let text = warnings(&[MESH, &web], &[MESH, &web, &to_tcp]);
    assert!(text.contains("to api in mesh default: it replaces a listener"), "{text}");
}

fn web_config(world: &World) -> Config {
    let key = Key::new(Kind::Dataplane, "default", "web-1");
    let proxy = Proxy { bind_outbounds: true, ..Proxy::new(key, "east".into()) };
    configure(world, &proxy, &Identity::default()).config
}

#[test]
fn ecds_is_used_only_once_every_replica_serves_it() {
    let mut state = state(1, "east", &[MESH, &web("10.0.0.1")]);
    (2..=8).for_each(|version| state.upgrade(ClusterVersion(version)));
    let mut world = World::new("east", Loopback::Allowed, &state);
    assert!(web_config(&world).filters.is_empty());
    state.upgrade(ClusterVersion(9));
    assert!(world.update(&state, &state.since(&state)).meshes.contains("default"));
    assert_eq!(web_config(&world).filters.len(), 3);
}

#[test]
fn keeps_vip_listener_without_endpoints() {
    let vip = "type: Vip\nname: db.mesh\naddress: 240.1.0.1\nservices: {default: db}\n";
    let state = state(1, "east", &[MESH, vip, &web("10.0.0.1")]);
    let config = web_config(&World::new("east", Loopback::Allowed, &state));
    assert!(config.listeners.contains_key("outbound:240.1.0.1:80"));
}

#[test]
fn widening_a_permission_closes_connections_at_an_egress() {
    let mesh = format!("{MESH}routing: {{zoneEgress: true}}\n");
    let external = "type: ExternalService\nmesh: default\nname: bank\n\
        tags: {kuma.io/service: bank, kuma.io/protocol: http}\nnetworking: {address: '192.0.2.9:80'}\n";
    let narrow = from(&[("Allow", "a: p")]);
    let wide = from(&[("Allow", "")]);

    let text = warnings(&[&mesh, external, &narrow], &[&mesh, external, &wide]);
    assert!(text.contains("to bank in mesh default: an egress reconnects"), "{text}");
    assert_eq!(warnings(&[MESH, external, &narrow], &[MESH, external, &wide]), "");
}
