//! Tests for namespaced and zone-owned policies.

use std::sync::Arc;

use super::*;
use crate::{change_warnings, hashed_name, zone_copy_key};

const ROLE_FIELD: &str = r#"labels["kuma.io/policy-role"]"#;

fn to_labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn to(target: &Value) -> Value {
    json!({"targetRef": target, "default": {"idleTimeout": "1s"}})
}

fn to_mesh() -> Value {
    to(&json!({"kind": "Mesh"}))
}

fn to_service() -> Value {
    to(&json!({"kind": "MeshService", "name": "api"}))
}

fn timeout(name: &str, labels: &[(&str, &str)], to: &[Value]) -> Document {
    let labels = to_labels(labels);
    let document =
        json!({"type": "MeshTimeout", "name": name, "labels": labels, "spec": {"to": to}});
    Document::parse(document).unwrap()
}

/// Returns the resource that `role` stores for `document`.
fn stored(role: &Role, document: Document) -> Resource {
    let admitted = put(&testing::snapshot([default_mesh()]), role, document).unwrap();
    let Draft { key, audience, labels, spec, .. } = draft(&admitted).clone();
    let template = testing::mesh("default").resource(role.owner(), 2);
    Resource { key, audience, labels, spec, ..template }
}

/// Returns the synced copy of the policy `slow` that `role` owns.
fn copy(role: &Role) -> Resource {
    let mut copy = stored(role, timeout("slow", &[], &[to_mesh()]));
    copy.key =
        Key::new(Kind::MeshTimeout, "default", &hashed_name("default", "slow", &copy.labels));
    copy.labels.insert(labels::DISPLAY_NAME.to_owned(), "slow".to_owned());
    copy
}

#[test]
fn zone_records_origin_and_role_and_shares_only_producers() {
    let shop = [(labels::NAMESPACE, "shop")];
    let others = Audience::AllExcept(Owner::zone("east"));
    for (labels, item, role, audience) in [
        (&[][..], to_service(), None, Audience::None),
        (&[(labels::NAMESPACE, "kuma-system")], to_service(), None, Audience::None),
        (&shop, to_mesh(), Some("consumer"), Audience::None),
        (&shop, to_service(), Some("producer"), others),
    ] {
        let policy = stored(&east(), timeout("slow", labels, &[item]));
        assert_eq!(
            (&*policy.labels[labels::ORIGIN], &*policy.labels[labels::ZONE]),
            ("zone", "east")
        );
        assert_eq!(policy.labels.get(labels::POLICY_ROLE).map(String::as_str), role);
        assert_eq!(policy.audience, audience);
    }
    let global = stored(&Role::Global, timeout("slow", &shop, &[to_mesh()]));
    assert_eq!(global.labels[labels::POLICY_ROLE], "consumer");
    assert_eq!(global.audience, Audience::AllZones);
}

#[test]
fn only_standalone_zone_accepts_global_origin() {
    let document = || timeout("slow", &[(labels::ORIGIN, "global")], &[to_mesh()]);
    let policy = stored(&Role::Standalone("east".into()), document());
    assert_eq!(
        (&*policy.labels[labels::ORIGIN], policy.labels.get(labels::ZONE)),
        ("global", None)
    );
    let rejection = put(&testing::snapshot([default_mesh()]), &east(), document()).unwrap_err();
    assert_eq!(invalid(rejection)[0].0, r#"labels["kuma.io/origin"]"#);
}

#[test]
fn rejects_policy_without_valid_role() {
    let state = testing::snapshot([default_mesh()]);
    let shop = (labels::NAMESPACE, "shop");
    for role in [Role::Global, east(), Role::Standalone("east".into())] {
        for (labels, to, field) in [
            (vec![shop], vec![to_mesh(), to_service()], "spec.to"),
            (vec![shop, (labels::POLICY_ROLE, "producer")], vec![to_mesh()], ROLE_FIELD),
            (vec![shop, (labels::POLICY_ROLE, "owner")], vec![to_mesh()], ROLE_FIELD),
            (vec![(labels::POLICY_ROLE, "consumer")], vec![to_mesh()], ROLE_FIELD),
        ] {
            let rejection = put(&state, &role, timeout("slow", &labels, &to)).unwrap_err();
            assert_eq!(invalid(rejection)[0].0, field, "{labels:?}");
        }
    }
    let route = json!({"targetRef": {"kind": "MeshHTTPRoute", "name": "r"}, "to": [to_mesh()]});
    assert!(crate::policy_scope::role(&Labels::new(), &route).is_ok());
    let violation = crate::policy_scope::role(&to_labels(&[shop]), &route).unwrap_err();
    assert_eq!(violation.field, "spec.targetRef.kind");
}

#[test]
fn warns_about_role_label_that_spec_does_not_imply() {
    let state = testing::snapshot([default_mesh()]);
    let warnings = |role: &str, item: Value| {
        let labels = [(labels::NAMESPACE, "shop"), (labels::POLICY_ROLE, role)];
        put(&state, &east(), timeout("slow", &labels, &[item])).unwrap().warnings
    };
    assert_eq!(warnings("consumer", to_mesh()), [""; 0]);
    assert!(warnings("consumer", to_service())[0].contains("imply producer"));
    assert!(warnings("system", to_mesh())[0].contains("imply consumer"));
}

#[test]
fn copies_are_read_only_and_their_names_are_reserved() {
    let west = Role::Zone("west".into());
    for (local, owner) in [(east(), Role::Global), (east(), west), (Role::Global, east())] {
        let (copy, zone) = (copy(&owner), testing::zone("east").resource(Owner::Global, 1));
        let document = timeout(copy.key.name(), &[], &[to_mesh()]);
        let before = testing::snapshot([default_mesh(), zone.clone()]);
        assert!(put(&before, &local, document.clone()).is_err(), "before the copy arrives");

        let state = testing::snapshot([default_mesh(), zone, copy.clone()]);
        let admission = admission(&state, &local);
        let original = Key::new(Kind::MeshTimeout, "default", "slow");
        for result in [
            admission.put(document, None),
            admission.delete(&copy.key, None),
            admission.delete(&original, None),
        ] {
            assert!(
                matches!(result, Err(Rejection::NotOwner { owner, .. }) if owner == copy.owner)
            );
        }
        assert!(admission.put(timeout("slow", &[], &[to_mesh()]), None).unwrap().created);
    }
}

#[test]
fn zone_policy_blocks_mesh_deletion() {
    let state = testing::snapshot([default_mesh(), copy(&east())]);
    let rejection = admission(&state, &Role::Global).delete(&Key::mesh_resource("default"), None);
    assert!(rejection.unwrap_err().to_string().contains("MeshTimeout slow in zone east"));

    let standalone = Role::Standalone("east".into());
    let own = stored(&standalone, timeout("slow", &[], &[to_mesh()]));
    let state = testing::snapshot([testing::mesh("default").resource(standalone.owner(), 1), own]);
    assert!(admission(&state, &standalone).delete(&Key::mesh_resource("default"), None).is_ok());
}

#[test]
fn warns_about_empty_namespace_and_name_of_global_policy() {
    let warnings = |others: Vec<Resource>, labels: &[(&str, &str)]| {
        let policy = stored(&east(), timeout("slow", labels, &[to_mesh()]));
        let before = testing::snapshot([vec![default_mesh()], others].concat());
        let mut after = before.clone();
        after.put(Arc::new(policy.clone()));
        change_warnings(&before, &after, &[policy.key]).join("\n")
    };
    let shop = [(labels::NAMESPACE, "shop")];
    let proxy = |zone: &str| {
        let mut proxy = web().resource(Owner::zone(zone), 1);
        proxy.labels.extend(to_labels(&shop));
        proxy
    };
    assert_eq!(warnings(vec![proxy("east")], &shop), "");
    assert!(warnings(vec![proxy("west")], &shop).contains("no proxy in zone east has the label"));
    assert!(warnings(vec![copy(&Role::Global)], &[]).contains("does not replace"));
    assert_eq!(copy(&east()).key, zone_copy_key(&timeout("slow", &[], &[]).key(), "east"));
}

#[test]
fn zone_shares_route_only_if_it_selects_a_subset() {
    let whole = json!({"kind": "MeshService", "name": "api"});
    let subset = json!({"kind": "MeshServiceSubset", "name": "api", "tags": {"version": "v2"}});
    for (backend, is_shared) in [(&whole, false), (&subset, true)] {
        let rules = json!([{"default": {"backendRefs": [backend]}}]);
        let spec = json!({"to": [{"targetRef": whole, "rules": rules}]});
        let route = json!({"type": "MeshTCPRoute", "name": "api", "spec": spec});
        let route = stored(&east(), Document::parse(route).unwrap());
        assert_eq!(route.audience.includes("west"), is_shared);
    }
}

#[test]
fn zone_rejects_legacy_policy_and_custom_display_name() {
    let state = testing::snapshot([default_mesh()]);
    for kind in Kind::ALL.into_iter().filter(|kind| kind.info().policy.is_some()) {
        let is_allowed = kind.name().starts_with("Mesh");
        assert_eq!(east().check_writable(kind).is_ok(), is_allowed, "{kind}");
        assert_eq!(kind.info().syncs_to_global, is_allowed, "{kind}");
    }
    for (display_name, is_allowed) in [("slow", true), ("a", false)] {
        let labels = [(labels::NAMESPACE, "shop"), (labels::DISPLAY_NAME, display_name)];
        let result = put(&state, &east(), timeout("slow.shop", &labels, &[to_mesh()]));
        assert_eq!(result.is_ok(), is_allowed, "{display_name}");
    }
}
