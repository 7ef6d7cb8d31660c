use higuma_model::Role;

use super::*;
use crate::Placement;
use crate::desired::Desired;

fn placement(role: Role, global: &str) -> Placement {
    Placement::new(role, "mesh-system".to_owned(), &[global.to_owned()])
}

fn timeout(namespace: &str) -> Value {
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "1s"}});
    json!({"metadata": {"name": "a", "namespace": namespace, "uid": "a"}, "spec": {"to": [to]}})
}

#[test]
fn each_policy_belongs_to_at_most_one_control_plane() {
    let global = placement(Role::Global, "");
    let zone = Role::Zone("east".into());
    let global_address = "higuma-control-plane.mesh-system.svc:5685".to_owned();
    let beside = Placement::new(zone, "mesh-zone".to_owned(), &[global_address]);
    let apart = placement(Role::Zone("east".into()), "192.0.2.1:5685");
    let zonal = |namespace| {
        let mut policy = timeout(namespace);
        policy["metadata"]["labels"] = json!({"kuma.io/origin": "zone"});
        policy
    };
    for (object, expected) in [
        (timeout("mesh-system"), [Some(true), None, Some(false)]),
        (zonal("mesh-system"), [None, Some(true), Some(true)]),
        (zonal("mesh-zone"), [None, Some(true), Some(true)]),
        (timeout("kuma-system"), [Some(false), None, Some(false)]),
        (zonal("kuma-system"), [None, Some(false), Some(false)]),
        (timeout("shop"), [None, Some(true), Some(true)]),
    ] {
        let outcome =
            |placement: &Placement| Some(placement.resource(Kind::MeshTimeout, &object)?.is_ok());
        assert_eq!([&global, &beside, &apart].map(outcome), expected, "{object}");
    }
}

#[test]
fn usual_system_namespaces_are_privileged_only_if_configured() {
    let mut zone = placement(Role::Standalone("east".into()), "");
    for namespace in ["higuma-system", "kuma-system"] {
        let error = zone.resource(Kind::MeshTimeout, &timeout(namespace)).unwrap().unwrap_err();
        assert!(error.contains("controlPlane.systemNamespaces"), "{error}");

        zone.namespaces.system_namespaces.push(namespace.to_owned());
        let document = zone.resource(Kind::MeshTimeout, &timeout(namespace)).unwrap().unwrap();
        assert_eq!(document.tenant_namespace(), None);
    }
}

#[test]
fn tenant_cannot_leave_its_namespace_with_labels() {
    let mut object = timeout("shop");
    object["metadata"]["labels"] = json!({
        "k8s.kuma.io/namespace": "other", "kuma.io/policy-role": "system", "higuma.io/source-namespace": "other",
    });
    let zone = placement(Role::Standalone("east".into()), "");
    let document = zone.resource(Kind::MeshTimeout, &object).unwrap().unwrap();
    assert_eq!(document.name, "a.shop");
    assert!(
        document.labels.values().all(|value| value != "other" && value != "system"),
        "{:?}",
        document.labels
    );
}

#[test]
fn only_a_complete_list_from_the_same_cluster_deletes() {
    let zone = placement(Role::Standalone("east".into()), "");
    let with =
        |table| Cluster { manifests: [(Kind::MeshTimeout, table)].into(), ..Cluster::default() };
    let mut desired = Desired::default();
    desired.update(with(table(&[timeout("shop")])), &snapshot([]), &zone);
    let document = desired.entries.values().next().unwrap().document.as_ref().unwrap();
    let state = snapshot([stored(document, zone.role.owner())]);
    let mut invalid = timeout("shop");
    invalid["metadata"]["labels"] = json!({"kuma.io/mesh": "Not A Mesh"});
    invalid["spec"] = 1.into();
    let unchanged = table(&[timeout("shop")]);
    for (table, expected) in [
        (unchanged, 0),
        (Table::default(), 0),
        (Table { cluster: Some("cluster-2".into()), ..Table::default() }, 0),
        (table(&[invalid]), 0),
        (table(&[]), 1),
    ] {
        desired.update(with(table), &state, &zone);
        assert_eq!(desired.obsolete(&state, &zone, |_| false).len(), expected);
    }
    let mut moved = timeout("shop");
    moved["metadata"]["labels"] = json!({"kuma.io/mesh": "other"});
    desired.update(with(table(&[moved])), &state, &zone);
    for (is_rejected, expected) in [(true, 0), (false, 1)] {
        assert_eq!(desired.obsolete(&state, &zone, |_| is_rejected).len(), expected);
    }
}

#[test]
fn resource_of_another_cluster_is_reported_and_deleted_once_that_is_replaced() {
    let zone = placement(Role::Standalone("east".into()), "");
    let with = |objects: &[Value], namespace: &str| {
        let annotations = json!({"higuma.io/replaced-clusters": "earlier"});
        let namespace = json!({"metadata": {"name": namespace, "annotations": annotations}});
        let manifests = [(Kind::MeshTimeout, table(objects))].into();
        Cluster { manifests, namespaces: table(&[namespace]), ..cluster() }
    };
    let mut desired = Desired::default();
    desired.update(with(&[timeout("shop")], "shop"), &snapshot([]), &zone);
    let mut documents = desired.entries.values().filter_map(|entry| entry.document.as_ref().ok());
    let mut document = documents.find(|it| it.kind == Kind::MeshTimeout).unwrap().clone();
    document.labels.insert(higuma_model::labels::SOURCE_CLUSTER.to_owned(), "earlier".to_owned());
    let state = snapshot([stored(&document, zone.role.owner())]);

    let leftovers = with(&[], "shop").leftovers(&state, &zone).unwrap();
    assert!(leftovers.problem.contains("MeshTimeout a.shop"), "{leftovers:?}");
    assert!(leftovers.remedy.contains("mesh-system higuma.io/replaced-clusters=earlier"));

    for (cluster, expected) in [
        (with(&[], "shop"), 0),
        (with(&[timeout("shop")], "mesh-system"), 0),
        (with(&[], "mesh-system"), 1),
    ] {
        desired.update(cluster, &state, &zone);
        assert_eq!(desired.obsolete(&state, &zone, |_| false).len(), expected);
    }

    let mesh = crate::desired::document(Kind::Mesh, "default".to_owned(), "earlier", json!({}));
    let state = snapshot([stored(&mesh, zone.role.owner())]);
    let manifests = [(Kind::Mesh, table(&[]))].into();
    let without_mesh = Cluster { manifests, ..with(&[], "mesh-system") };
    assert!(without_mesh.leftovers(&state, &zone).is_some());
    desired.update(without_mesh, &state, &zone);
    assert_eq!(desired.obsolete(&state, &zone, |_| false).len(), 0);
}

#[test]
fn object_in_another_namespace_does_not_keep_a_resource() {
    let zone = placement(Role::Standalone("east".into()), "");
    let cluster = |object| Cluster {
        manifests: [(Kind::MeshTimeout, table(&[object]))].into(),
        ..Cluster::default()
    };
    let mut desired = Desired::default();
    desired.update(cluster(timeout("shop")), &snapshot([]), &zone);
    let document = desired.entries.values().next().unwrap().document.as_ref().unwrap();
    let state = snapshot([stored(document, zone.role.owner())]);

    let mut same_name = timeout("mesh-system");
    same_name["metadata"]["name"] = "a.shop".into();
    desired.update(cluster(same_name), &state, &zone);
    assert_eq!(desired.obsolete(&state, &zone, |_| true).len(), 1);
}

#[test]
fn tenant_with_the_name_of_a_system_namespace_gets_no_mesh_service() {
    let zone = placement(Role::Standalone("east".into()), "");
    let mesh = json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Everywhere"}});
    let state = snapshot([stored(&Document::parse(mesh).unwrap(), zone.role.owner())]);

    for (namespace, expected) in [("shop", 1), ("mesh-system", 1), ("kuma-system", 0)] {
        let mut service = service();
        service["metadata"] =
            json!({"namespace": namespace, "name": "api", "labels": {"kuma.io/mesh": "default"}});
        let mut desired = Desired::default();
        desired.update(Cluster { services: table(&[service]), ..cluster() }, &state, &zone);

        let services = desired.entries.keys().filter(|(kind, ..)| *kind == Kind::MeshService);
        assert_eq!(services.count(), expected, "{namespace}");
    }
}

#[test]
fn pod_is_charged_for_the_name_of_its_owner() {
    let mut object = pod();
    object["metadata"]["ownerReferences"][0]["name"] = "a".repeat(100_000).into();
    let pod = crate::objects::Pod::parse(serde_json::from_value(object).unwrap()).unwrap();
    assert!(pod.cost().unwrap().amount > 100_000);
}

#[test]
fn tenant_service_selects_only_its_namespace() {
    let zone = placement(Role::Standalone("east".into()), "");
    let import = |selector: Value| {
        let metadata = json!({"name": "a", "namespace": "shop"});
        let object = json!({"metadata": metadata, "spec": {"selector": selector}});
        zone.resource(Kind::MeshService, &object).unwrap().map(|it| it.spec["selector"].clone())
    };
    let own = json!({"app": "a", "k8s.kuma.io/namespace": "shop"});
    assert_eq!(import(json!({"dataplaneTags": {"app": "a"}})), Ok(json!({"dataplaneTags": own})));
    let by_labels = |labels: Value| json!({"dataplaneLabels": {"matchLabels": labels}});
    assert_eq!(import(by_labels(json!({"app": "a"}))), Ok(by_labels(own)));
    import(by_labels(json!({"k8s.kuma.io/namespace": "bank"}))).unwrap_err();
    import(json!({"dataplaneRef": {"name": "a.bank"}})).unwrap_err();
    import(json!({"dataplaneRef": {"name": "a.shop"}})).unwrap();
}

#[test]
fn chart_rejects_unknown_and_invalid_values() {
    assert!(crate::render("a", &[]).unwrap().contains("kind: StatefulSet"));
    for (values, error) in [
        (json!({"controlPlane": {"replica": 3}}), "controlPlane.replica: is not a value"),
        (json!({"controlPlane": {"replicas": 2}}), "must be one of"),
        (json!({"image": {"digest": "latest"}}), "image.digest must be"),
        (json!({"commonLabels": {"a": 1}}), "commonLabels.a: must be of type"),
        (
            json!({"injector": {"podLabels": {"app.kubernetes.io/name": "a"}}}),
            "the chart sets the label",
        ),
        (json!({"backup": {"enabled": true}}), "needs backup.volume"),
        (
            json!({"controlPlane": {"mode": "global"}, "ingress": {"enabled": true}}),
            "are for zones",
        ),
    ] {
        let actual = crate::render("a", &[values]).unwrap_err().to_string();
        assert!(actual.contains(error), "{actual}");
    }
}

#[test]
fn namespace_of_a_global_in_another_cluster_is_not_privileged() {
    let zone = placement(Role::Zone("east".into()), "higuma.shop.svc.clusterset.local:5685");
    let mut policy = timeout("shop");
    policy["metadata"]["labels"] = json!({"kuma.io/origin": "zone"});

    let document = zone.resource(Kind::MeshTimeout, &policy).unwrap().unwrap();
    assert_eq!(document.tenant_namespace().as_deref(), Some("shop"));
}

#[test]
fn object_cannot_define_another_kind_or_name() {
    let zone = placement(Role::Standalone("east".into()), "");
    for spec in [json!({"type": "MeshProxyPatch", "spec": {}}), json!({"name": "other"})] {
        let object = json!({"metadata": {"name": "route"}, "spec": spec});
        let error = zone.resource(Kind::TrafficRoute, &object).unwrap().unwrap_err();
        assert!(error.contains("is not a field of a TrafficRoute"), "{error}");
    }
}

#[test]
fn omitted_or_rejected_service_keeps_its_resource_while_it_has_its_ip() {
    let zone = placement(Role::Standalone("east".into()), "");
    let mut cluster = cluster();
    let mut desired = Desired::default();
    desired.update(cluster.clone(), &snapshot([]), &zone);
    let document = desired.entries.values().next().unwrap().document.as_ref().unwrap();
    let state = snapshot([stored(document, zone.role.owner())]);

    let omitted = |ip: &str| Entry::Omitted { addresses: vec![ip.parse().unwrap()] };
    let rejected = |ip: &str| {
        let mut object = service();
        object["spec"]["clusterIPs"] = json!([ip]);
        Entry::Held(Retained::parse(serde_json::from_value(object).unwrap()).unwrap())
    };
    for (entry, expected) in [
        (omitted("10.96.0.7"), 0),
        (omitted("10.96.0.8"), 1),
        (rejected("10.96.0.7"), 0),
        (rejected("10.96.0.8"), 1),
        (Entry::Absent, 1),
    ] {
        assert!(cluster.services.set(("shop".into(), "api".into()), entry));
        desired.update(cluster.clone(), &state, &zone);
        assert_eq!(desired.obsolete(&state, &zone, |_| true).len(), expected);
    }
}
