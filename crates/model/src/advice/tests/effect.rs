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
fn a_shadow_policy_denies_nothing() {
    let state = snapshot([strict_mesh(), proxy("api"), mesh_wide("b", "Allow")]);
    let mut deny = mesh_wide("a", "Deny");
    assert_only(&said(&state, deny.clone()), "now denied");
    deny.labels.insert(labels::EFFECT.into(), "shadow".into());
    assert_only(&said(&state, deny), "does not affect traffic");
}

#[test]
fn a_proxy_and_its_synced_copy_are_selected_alike() {
    // A second instance, which differs from the first only by name.
    let own = Resource { key: Key::new(Kind::Dataplane, "default", "api-2"), ..proxy("api") };
    let (mut copy, mut disguised) = (own.clone(), own.clone());
    copy.labels.insert(labels::DISPLAY_NAME.into(), "api-2".into());
    copy.key = Key::new(Kind::Dataplane, "default", &hashed_name("default", "api-2", &copy.labels));
    disguised.labels.insert(labels::DISPLAY_NAME.into(), "other".into());
    for second in [own, copy, disguised] {
        let state = snapshot([strict_mesh(), proxy("api"), second, mesh_wide("b", "Allow")]);
        for target in [
            json!({"kind": "Dataplane", "name": "api-2"}),
            json!({"kind": "Dataplane", "labels": {"kuma.io/display-name": "api-2"}}),
        ] {
            assert_only(&said(&state, permission("a", target, "Deny")), "api → api");
        }
    }
}

#[test]
fn a_section_that_selects_nothing_is_reported() {
    let state = snapshot([strict_mesh(), proxy("api"), mesh_wide("b", "Allow")]);
    let deny =
        |name: &str| permission("a", json!({"kind": "Dataplane", "sectionName": name}), "Deny");
    assert_only(&said(&state, deny("80")), "now denied");
    assert_only(&said(&state, deny("81")), "selects no inbound");
}

#[test]
fn from_beside_rules_is_reported() {
    let id = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/api"}});
    let spec = json!({"rules": [{"default": {"allow": [id]}}]}).to_string();
    let rules = || policy(Kind::MeshTrafficPermission, "b", &spec);
    let state = snapshot([strict_mesh(), proxy("api"), mesh_wide("a", "Allow")]);
    assert_only(&said(&state, rules()), "a (from) and b (rules) both select api");
    let empty = snapshot([strict_mesh(), mesh_wide("a", "Allow")]);
    assert_only(&said(&empty, rules()), "Kuma ignores `from`");
}

#[test]
fn a_permission_without_mtls_is_reported() {
    let state = snapshot([mesh("default").resource(Owner::Global, 1)]);
    for written in [mesh_wide("a", "Deny"), allow("a", "*", "*")] {
        assert_only(&said(&state, written), "mesh default has no mTLS");
    }
}

#[test]
fn a_permission_that_trusts_the_zone_tag_is_reported() {
    let state = snapshot([strict_mesh()]);
    let east = json!({"kind": "MeshSubset", "tags": {"kuma.io/zone": "east"}});
    let spec = json!({"from": [{"targetRef": east, "default": {"action": "Allow"}}]});
    let legacy = traffic_permission("a").source(&[("kuma.io/zone", "east")]);
    let legacy = legacy.destination(&[(SERVICE, "*")]).resource(Owner::Global, 3);
    for written in [policy(Kind::MeshTrafficPermission, "a", &spec.to_string()), legacy] {
        assert_only(&said(&state, written), "can sign any zone tag");
    }
    assert_eq!(said(&state, permission("a", east, "Allow")), [""; 0], "it selects servers");
}

#[test]
fn a_prefix_that_denies_less_than_in_kuma_is_reported() {
    let id = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default/web"}});
    let spec = json!({"rules": [{"default": {"deny": [id]}}]}).to_string();
    let lines = said(&snapshot([strict_mesh()]), policy(Kind::MeshTrafficPermission, "a", &spec));
    assert_only(&lines, "whole path segments");
}
