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
