use serde_json::{Value, json};

use super::*;
use crate::{hashed_name, labels};

fn permission(name: &str, target: Value, action: &str) -> Resource {
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}]);
    let spec = json!({"targetRef": target, "from": from});
    policy(Kind::MeshTrafficPermission, name, &spec.to_string())
}

fn mesh_wide(name: &str, action: &str) -> Resource {
    permission(name, json!({"kind": "Mesh"}), action)
}

#[track_caller]
fn assert_only(lines: &[String], expected: &str) {
    assert!(lines.len() == 1 && lines[0].contains(expected), "{lines:?}");
}

#[test]
fn shadow_policy_denies_nothing() {
    let state = snapshot([strict_mesh(), proxy("api"), mesh_wide("b", "Allow")]);
    let mut deny = mesh_wide("a", "Deny");
    assert_only(&warnings_for(&state, deny.clone()), "now denied");
    deny.labels.insert(labels::EFFECT.into(), "shadow".into());
    assert_only(&warnings_for(&state, deny), "does not affect traffic");
}

#[test]
fn selects_proxy_and_synced_copy_consistently() {
    // A second instance, which differs from the first only by name.
    let original = Resource { key: Key::new(Kind::Dataplane, "default", "api-2"), ..proxy("api") };
    let (mut copy, mut relabeled) = (original.clone(), original.clone());
    copy.labels.insert(labels::DISPLAY_NAME.into(), "api-2".into());
    copy.key = Key::new(Kind::Dataplane, "default", &hashed_name("default", "api-2", &copy.labels));
    relabeled.labels.insert(labels::DISPLAY_NAME.into(), "other".into());
    for second in [original, copy, relabeled] {
        let state = snapshot([strict_mesh(), proxy("api"), second, mesh_wide("b", "Allow")]);
        for target in [
            json!({"kind": "Dataplane", "name": "api-2"}),
            json!({"kind": "Dataplane", "labels": {"kuma.io/display-name": "api-2"}}),
        ] {
            assert_only(&warnings_for(&state, permission("a", target, "Deny")), "api → api");
        }
    }
}

#[test]
fn warns_about_unmatched_section_name() {
    let state = snapshot([strict_mesh(), proxy("api"), mesh_wide("b", "Allow")]);
    let deny =
        |name: &str| permission("a", json!({"kind": "Dataplane", "sectionName": name}), "Deny");
    assert_only(&warnings_for(&state, deny("80")), "now denied");
    assert_only(&warnings_for(&state, deny("81")), "selects no inbound");
}

#[test]
fn warns_about_mixing_from_and_rules() {
    let id = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/api"}});
    let spec = json!({"rules": [{"default": {"allow": [id]}}]}).to_string();
    let rules = || policy(Kind::MeshTrafficPermission, "b", &spec);
    let state = snapshot([strict_mesh(), proxy("api"), mesh_wide("a", "Allow")]);
    assert_only(&warnings_for(&state, rules()), "a (from) and b (rules) both select api");
    let empty = snapshot([strict_mesh(), mesh_wide("a", "Allow")]);
    assert_only(&warnings_for(&empty, rules()), "Kuma ignores `from`");
}

#[test]
fn warns_about_permission_without_mtls() {
    let state = snapshot([mesh("default").resource(Owner::Global, 1)]);
    for written in [mesh_wide("a", "Deny"), allow("a", "*", "*")] {
        assert_only(&warnings_for(&state, written), "mesh default has no mTLS");
    }
}

#[test]
fn warns_about_strict_tls_without_mtls() {
    let tls = |mode: &str| {
        let spec = json!({"rules": [{"default": {"mode": mode}}]});
        policy(Kind::MeshTLS, "a", &spec.to_string())
    };
    let plaintext = snapshot([mesh("default").resource(Owner::Global, 1)]);

    assert_only(&warnings_for(&plaintext, tls("Strict")), "mesh default has no mTLS");
    assert_eq!(warnings_for(&snapshot([strict_mesh()]), tls("Strict")), [""; 0]);
}

#[test]
fn warns_about_egress_without_mtls() {
    let written = mesh("default").zone_egress().resource(Owner::Global, 1);
    assert_only(&warnings_for(&snapshot([]), written), "its proxies ignore routing.zoneEgress");
}

#[test]
fn warns_about_trusting_zone_tag() {
    let state = snapshot([strict_mesh()]);
    let east = json!({"kind": "MeshSubset", "tags": {"kuma.io/zone": "east"}});
    let spec = json!({"from": [{"targetRef": east, "default": {"action": "Allow"}}]});
    let legacy = traffic_permission("a").source(&[("kuma.io/zone", "east")]);
    let legacy = legacy.destination(&[(SERVICE, "*")]).resource(Owner::Global, 3);
    for written in [policy(Kind::MeshTrafficPermission, "a", &spec.to_string()), legacy] {
        assert_only(&warnings_for(&state, written), "can sign any zone tag");
    }
    assert_eq!(
        warnings_for(&state, permission("a", east, "Allow")),
        [""; 0],
        "the tag selects servers, not callers"
    );
}

#[test]
fn warns_about_deny_prefix_narrower_than_in_kuma() {
    let id = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default/web"}});
    let spec = json!({"rules": [{"default": {"deny": [id]}}]}).to_string();
    let lines =
        warnings_for(&snapshot([strict_mesh()]), policy(Kind::MeshTrafficPermission, "a", &spec));
    assert_only(&lines, "whole path segments");
}
