//! Tests of sources that want the same name.

use super::*;

const REST: &[(&str, &str)] = &[];
const SYSTEM_OBJECT: &[(&str, &str)] =
    &[(labels::SOURCE_CLUSTER, "cluster"), (labels::SOURCE_NAMESPACE, "kuma-system")];
const APPLICATION_OBJECT: &[(&str, &str)] = &[
    (labels::SOURCE_CLUSTER, "cluster"),
    (labels::SOURCE_NAMESPACE, "shop"),
    (labels::NAMESPACE, "shop"),
    (labels::DISPLAY_NAME, "slow"),
    (labels::TAKE_OVER, "true"),
];

fn policy(labels: &[(&str, &str)]) -> Document {
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}});
    let labels: Value = labels.iter().copied().collect();
    let manifest = json!({
        "type": "MeshTimeout", "mesh": "default", "name": "slow.shop", "labels": labels,
        "spec": {"to": [to]},
    });
    Document::parse(manifest).unwrap()
}

/// Imports an object with the labels `wanted` while a resource with the labels `stored` has its name.
fn import(wanted: &[(&str, &str)], stored: &[(&str, &str)]) -> Result<AdmittedChange, Rejection> {
    let role = Role::Standalone("east".into());
    let mesh = testing::mesh("default").resource(role.owner(), 1);
    let existing = policy(stored);
    let existing = Resource { key: existing.key(), labels: existing.labels, ..mesh.clone() };

    let mut snapshot = Snapshot::new(crate::ClusterId(1));
    snapshot.put(mesh.into());
    snapshot.put(existing.into());
    admission(&snapshot, &role).put_imported(policy(wanted), &[])
}

#[test]
fn application_cannot_take_over_a_system_resource() {
    let system_role = &[(labels::NAMESPACE, "shop"), (labels::POLICY_ROLE, "system")];
    for stored in [SYSTEM_OBJECT, REST, system_role] {
        let error = import(APPLICATION_OBJECT, stored).unwrap_err().to_string();
        assert!(error.contains("namespace shop may not replace"), "{error}");
    }
}

#[test]
fn application_can_take_over_a_resource_of_its_namespace() {
    import(APPLICATION_OBJECT, &[(labels::NAMESPACE, "shop")]).unwrap();
}

#[test]
fn application_cannot_keep_a_name_from_a_system_object() {
    import(SYSTEM_OBJECT, APPLICATION_OBJECT).unwrap();
}

#[test]
fn service_cannot_take_the_sni_of_another() {
    let service = |name: &str| {
        let spec = json!({"selector": {"dataplaneTags": {"app": "a"}}, "ports": [{"port": 80}]});
        let name = format!("checkout-payment-authorization-gateway-internal-grpc-backend.{name}");
        let (short_name, namespace) = name.rsplit_once('.').unwrap();
        let labels = json!({labels::DISPLAY_NAME: short_name, labels::NAMESPACE: namespace});
        let manifest = json!({"type": "MeshService", "mesh": "default", "name": name, "labels": labels, "spec": spec});
        Document::parse(manifest).unwrap()
    };

    let role = Role::Standalone("east".into());
    let mesh = testing::mesh("default").resource(role.owner(), 1);
    let existing = Resource { key: service("shop").key(), ..mesh.clone() };
    let snapshot = testing::snapshot([mesh, existing]);
    let put = |name| admission(&snapshot, &role).put(service(name), None);

    put("s0.t-8e0o9n4q4aigsosvgtcka3m4e1z491wx").unwrap();
    let error = put("s0.t-8e0o9n4q4aigsosvgtcka3m4e1z491ww").unwrap_err().to_string();
    assert!(error.contains("has the same SNI"), "{error}");
}

fn validate(role: &Role, document: &Document) -> Result<Vec<String>, Rejection> {
    role.validate(document, Principal::Administrator, Quotas::DEFAULT)
}

#[test]
fn rejects_labels_that_keep_a_resource_from_syncing() {
    let disabled = [(labels::KDS_SYNC, "disabled")];
    let error = validate(&Role::Global, &policy(&disabled)).unwrap_err().to_string();
    assert!(error.contains("would take effect in no zone"), "{error}");
    validate(&east(), &policy(&disabled)).unwrap();

    let mut proxy = web().document();
    proxy.labels = policy(&disabled).labels;
    let error = validate(&east(), &proxy).unwrap_err().to_string();
    assert!(error.contains("a proxy cannot hide"), "{error}");

    let mut large = policy(REST);
    large.labels = (0..2000).map(|number| (number.to_string(), String::new())).collect();
    let error = validate(&Role::Global, &large).unwrap_err().to_string();
    assert!(error.contains("at most 1024"), "{error}");
}

#[test]
fn connected_proxy_manages_its_dataplane() {
    let owner = Owner::zone("east");
    let subscription = DiscoverySubscription {
        connect_time: Some("2026-01-01T00:00:00Z".to_owned()),
        ..DiscoverySubscription::default()
    };
    let insight = DataplaneInsight { subscriptions: vec![subscription], mtls: None };
    let key = web().document().key();
    let insight =
        east().draft(key.mesh(), key.name(), &insight).unwrap().to_resource(owner.clone());
    let mut unhealthy = web().document();
    unhealthy.spec["networking"]["inbound"][0]["health"] = json!({"ready": false});
    let registered = admission(&testing::snapshot([default_mesh()]), &east()).register(unhealthy);
    let registered = draft(&registered.unwrap()).to_resource(owner);
    let snapshot = testing::snapshot([default_mesh(), registered, insight]);
    let apply = |dataplane: Builder<_>| put(&snapshot, &east(), dataplane.document());

    let mut without_address = web().document();
    without_address.spec["networking"]["inbound"][0]["serviceAddress"] = "".into();
    assert_eq!(put(&snapshot, &east(), without_address).unwrap().transaction, None);

    for changed in [web().tag("version", "v9"), web().label("team", "shop")] {
        let message = apply(changed).unwrap_err().to_string();
        assert!(message.contains("is managed by its connected proxy"), "{message}");
    }

    assert!(apply(web().tag("kuma.io/service", "other")).unwrap().transaction.is_some());
}
