use higuma_model::{Kind, Labels, hashed_name};

use super::Outcome::{Changed, Imported, Rejected, Skipped, Withheld};
use super::*;

fn mesh(mode: &str) -> Value {
    let conf = json!({"cert": {"secret": "cert"}, "key": {"secret": "key"}});
    let backend = json!({"name": "ca", "type": "provided", "mode": mode, "conf": conf});
    json!({"type": "Mesh", "name": "m", "mtls": {"enabledBackend": "ca", "backends": [backend]}})
}

fn secrets() -> Vec<Value> {
    ["cert", "key"]
        .map(|name| json!({"type": "Secret", "mesh": "m", "name": name, "data": "eA=="}))
        .into()
}

fn resource(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "m", "name": name, "spec": spec})
}

fn permission(name: &str, action: &str, labels: Value) -> Value {
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}]);
    let mut permission = resource("MeshTrafficPermission", name, json!({ "from": from }));
    permission["labels"] = labels;
    permission
}

fn legacy(name: &str, source: &str, year: u32) -> Value {
    json!({"type": "TrafficPermission", "mesh": "m", "name": name,
        "creationTime": format!("{year}-01-01T00:00:00Z"),
        "sources": [{"match": {"kuma.io/service": source}}],
        "destinations": [{"match": {"kuma.io/service": "api"}}]})
}

fn plan(documents: &[Value], check_export: bool) -> Plan<'static> {
    let options = Options { check_export, ..ZonePolicies::Merge.into() };
    let mut plan = Plan::new([&[mesh("STRICT")], documents, &secrets()].concat(), options);
    plan.meshes.values_mut().for_each(|entries| entries.retain(|entry| !entry.is(Kind::Secret)));
    plan
}

/// Returns the outcome of the Mesh, followed by those of the documents.
fn outcomes(documents: &[Value]) -> Vec<Outcome> {
    plan(documents, false).entries().map(|entry| entry.outcome).collect()
}

#[test]
fn imports_standalone_zone_policies() {
    let labels = json!({"kuma.io/zone": "default", "kuma.io/origin": "zone", "team": "shop"});
    let zone = json!({"type": "Zone", "name": "default"});
    let plan = plan(&[permission("a", "Allow", labels), zone], false);
    assert!(plan.check_complete().is_ok() && plan.count(Skipped) == 1);
    assert_eq!(
        plan.meshes["m"][1].body["labels"],
        json!({"team": "shop", "higuma.io/imported-from": "kuma"})
    );
}

#[test]
fn standalone_policies_are_never_skipped() {
    let own = json!({"kuma.io/zone": "default", "kuma.io/origin": "zone"});
    let hostile = json!({"type": "Dataplane", "mesh": "m", "name": "job-v4526b8f6wc2z2w7", "labels": {"kuma.io/origin": "global"}});
    let documents =
        [vec![mesh("STRICT"), permission("a", "Deny", own), hostile], secrets()].concat();
    for zones in [ZonePolicies::Merge, ZonePolicies::Skip] {
        let plan = Plan::new(documents.clone(), zones.into());
        assert!(plan.check_complete().is_ok() && plan.warnings.is_empty());
        assert_eq!(written(&plan), [("a", None)]);
    }
}

#[test]
fn zone_scoped_policy_never_widens_access() {
    let east = Labels::from([("kuma.io/zone".into(), "east".into())]);
    // The Kubernetes format has no labels.
    for labels in [json!(east), json!({})] {
        let zone_policy =
            |name, action| permission(&hashed_name("m", name, &east), action, labels.clone());
        let with_allow = |other| outcomes(&[permission("b", "Allow", json!({})), other]);
        assert_eq!(with_allow(zone_policy("a", "Deny")), [Imported, Imported, Changed]);
        assert_eq!(with_allow(zone_policy("c", "Deny")), [Withheld, Withheld, Rejected]);
        assert_eq!(with_allow(zone_policy("a", "Allow")), [Withheld, Withheld, Rejected]);
    }
}

#[test]
fn withholds_mesh_that_would_lose_denial_or_mtls() {
    let namespace = json!({"k8s.kuma.io/namespace": "shop"});
    for lost in [
        permission("b", "Forbid", json!({})),
        permission("a", "Deny", json!({})),
        permission("b", "Allow", namespace),
        resource("MeshIdentity", "b", json!({"provider": {"type": "Spire"}})),
        resource("MeshTraficPermission", "b", json!({})),
    ] {
        let documents = [permission("a", "Allow", json!({})), lost.clone()];
        assert_eq!(outcomes(&documents), [Withheld, Withheld, Rejected], "{lost}");
    }
    for (mode, expected) in [("STRICT", Imported), ("PERMISSIVE", Withheld)] {
        let plan = Plan::new(
            [vec![mesh(mode), resource("MeshTLS", "strict", json!({"unknown": 1}))], secrets()]
                .concat(),
            ZonePolicies::Merge.into(),
        );
        assert!(
            plan.meshes["m"][0].outcome == expected && plan.check_complete().is_err(),
            "{mode}"
        );
    }
}

#[test]
fn overridden_legacy_permission_does_not_take_effect() {
    assert_eq!(
        outcomes(&[legacy("a", "*", 2024), legacy("b", "web", 2025)]),
        [Withheld, Rejected, Withheld]
    );
    assert_eq!(outcomes(&[legacy("b", "*", 2024), legacy("a", "web", 2025)]), [Imported; 3]);
}

#[test]
fn mesh_is_never_imported_without_its_ca() {
    let with_ca = |backend| json!({"type": "Mesh", "name": "m", "mtls": {"enabledBackend": "ca", "backends": [backend]}});
    let builtin = with_ca(json!({"name": "ca", "type": "builtin"}));
    let outcomes = |mesh: &Value, new_ca| {
        let documents = vec![mesh.clone(), permission("a", "Allow", json!({}))];
        let plan = Plan::new(documents, Options { new_ca, ..ZonePolicies::Merge.into() });
        plan.entries().map(|entry| entry.outcome).collect::<Vec<_>>()
    };
    assert_eq!(outcomes(&builtin, false), [Rejected, Withheld]);
    assert_eq!(outcomes(&builtin, true), [Changed, Imported]);
    assert_eq!(outcomes(&mesh("STRICT"), true), [Rejected, Withheld]);
    let conf = json!({"cert": {"inline": "eA=="}, "key": {"inlineString": "x"}});
    let inline = with_ca(json!({"name": "ca", "type": "provided", "conf": conf}));
    assert_eq!(outcomes(&inline, false), [Changed, Imported, Imported, Imported]);
}

#[test]
fn withholds_export_that_may_lack_permissions() {
    let page: Vec<_> = (0..100).map(|n| permission(&format!("p{n}"), "Allow", json!({}))).collect();
    assert!(plan(&page[1..], true).check_complete().is_ok());
    for documents in [page, vec![legacy("all", "*", 2025)]] {
        assert_eq!(plan(&documents, true).count(Withheld), documents.len() + 1);
        assert!(plan(&documents, false).check_complete().is_ok());
    }
}

fn written<'a>(plan: &'a Plan<'_>) -> Vec<(&'a str, Option<&'a str>)> {
    let written = plan.entries().filter(|entry| entry.is_written() && entry.has_target_ref());
    written.map(|entry| (entry.name(), entry.label("k8s.kuma.io/namespace"))).collect()
}

#[test]
fn keeps_policies_in_their_namespaces() {
    let kubernetes = |name: &str, namespace: &str| {
        json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTrafficPermission", "mesh": "m",
            "metadata": {"name": name, "namespace": namespace},
            "spec": permission(name, "Deny", json!({}))["spec"]})
    };
    let labels = json!({"k8s.kuma.io/namespace": "pay", "kuma.io/policy-role": "workload-owner"});
    let key = json!({"apiVersion": "v1", "kind": "Secret", "type": "system.kuma.io/global-secret",
        "metadata": {"name": "inter-cp-ca", "namespace": "mesh"}});
    let documents = [
        kubernetes("callers", "shop"),
        kubernetes("callers", "bank"),
        permission("callers.pay", "Allow", labels),
        kubernetes("default", "kuma-system"),
        kubernetes("custom", "mesh"),
        key,
    ];
    let plan = plan(&documents, false);
    assert!(plan.check_complete().is_ok());
    let expected = [
        ("callers.shop", Some("shop")),
        ("callers.bank", Some("bank")),
        ("callers.pay", Some("pay")),
        ("default", None),
        ("custom", None),
    ];
    assert_eq!(written(&plan), expected);
}

#[test]
fn imports_zone_policies_into_their_own_zone() {
    let copy = |name: &str, zone: &str| {
        let labels = Labels::from([("kuma.io/zone".into(), zone.into())]);
        permission(&hashed_name("m", name, &labels), "Allow", json!(labels))
    };
    let documents =
        [mesh("STRICT"), permission("a", "Deny", json!({})), copy("e", "east"), copy("w", "west")];
    let global = Plan::new([documents.to_vec(), secrets()].concat(), ZonePolicies::Skip.into());
    assert!(global.check_complete().is_ok() && global.meshes["m"][0].is_written());
    assert_eq!(written(&global), [("a", None)]);
    let east =
        Plan::new([documents.to_vec(), secrets()].concat(), ZonePolicies::Only("east").into());
    assert!(east.check_complete().is_ok() && east.count(Skipped) == 5);
    assert_eq!(written(&east), [("e", None)]);
    assert_eq!(east.meshes["m"][2].label("kuma.io/zone"), Some("east"));
}
