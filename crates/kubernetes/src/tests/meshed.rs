use higuma_model::spec::MeshedPods;
use higuma_model::{Quotas, Role};

use super::*;
use crate::Placement;
use crate::desired::document;
use crate::meshed::{meshed_pods, namespaces_with_omitted_pods};

fn groups(cluster: &Cluster, store: &[Resource]) -> Value {
    json!(meshed_pods(cluster, &snapshot(store.to_vec()), &Quotas::default(), "shop").groups)
}

const API: (&str, u16) = ("api_shop_svc_80", 8080);
const PEERS: (&str, u16) = ("peers_shop_svc_7000", 7000);

fn group(is_called_directly: bool, ports: &[(&str, u16)]) -> Value {
    let ports = Value::from_iter(ports.iter().copied());
    json!({"mesh": "default", "isCalledDirectly": is_called_directly, "ports": ports, "addresses": ["10.0.0.7"]})
}

/// Returns a cluster in which the headless Service `peers` also selects the pod.
fn with_headless_service(ports: &Value) -> Cluster {
    let mut peers = service();
    peers["metadata"]["name"] = "peers".into();
    peers["spec"]["clusterIPs"] = json!(["None"]);
    peers["spec"]["ports"] = ports.clone();

    let mut peer_slice = slice(false);
    peer_slice["metadata"]["labels"]["kubernetes.io/service-name"] = "peers".into();
    peer_slice["ports"] = ports.clone();
    let services = table(&[service(), peers]);
    Cluster { services, slices: table(&[slice(true), peer_slice]), ..cluster() }
}

#[test]
fn pod_without_a_dataplane_has_the_ports_of_all_its_services() {
    assert_eq!(groups(&cluster(), &[]), json!([group(false, &[API])]));

    let mut member = pod();
    member["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = "api-0".into();
    let stateful = Cluster { pods: table(&[member]), ..cluster() };
    assert_eq!(groups(&stateful, &[]), json!([group(true, &[API])]));

    let without_ports = with_headless_service(&json!([]));
    assert_eq!(groups(&without_ports, &[]), json!([group(true, &[API])]));

    let other_port = with_headless_service(&json!([{"port": 7000}]));
    assert_eq!(groups(&other_port, &[]), json!([group(true, &[API, PEERS])]));
}

#[test]
fn new_port_of_a_running_proxy_waits_for_its_listener() {
    let proxy =
        cluster().proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    let store = [stored(&proxy.document, Owner::zone("east"))];

    let other_port = with_headless_service(&json!([{"port": 7000}]));
    assert_eq!(groups(&other_port, &store), json!([group(true, &[API])]));
}

#[test]
fn pods_with_the_same_ports_share_a_group_whatever_their_services() {
    let mut second = pod();
    second["metadata"]["name"] = "second".into();
    second["status"]["podIPs"][0]["ip"] = "10.0.0.8".into();
    let mut own_service = service();
    own_service["metadata"]["name"] = "own".into();
    let mut own_slice = slice(true);
    own_slice["metadata"]["labels"]["kubernetes.io/service-name"] = "own".into();
    own_slice["endpoints"][0]["targetRef"]["name"] = "second".into();
    let cluster = Cluster {
        pods: table(&[pod(), second]),
        services: table(&[service(), own_service]),
        slices: table(&[slice(true), own_slice]),
        ..cluster()
    };

    let mut expected = group(false, &[API, ("own_shop_svc_80", 8080)]);
    expected["addresses"] = json!(["10.0.0.7", "10.0.0.8"]);
    assert_eq!(groups(&cluster, &[]), json!([expected]));
}

#[test]
fn ports_are_limited_by_the_quota() {
    let ports = |count: u16| {
        let port = |number| json!({"name": format!("p{number}"), "port": number});
        Value::from_iter((1..=count).map(port))
    };
    let quota = "namespace.services=10".parse().unwrap();
    let quotas = Quotas::new(higuma_model::DEFAULT_QUOTA_BYTES, vec![quota]);
    let with_further_ports = |count| {
        let cluster = with_headless_service(&ports(count));
        meshed_pods(&cluster, &snapshot([]), &quotas, "shop")
    };
    let warnings = |pods: &MeshedPods| {
        let document = document(Kind::MeshedPods, "shop".to_owned(), "cluster", json!(pods));
        namespaces_with_omitted_pods(&snapshot([stored(&document, Owner::zone("east"))]))
    };

    let within_quota = with_further_ports(19);
    assert_eq!(within_quota.groups.len(), 1);
    assert_eq!(warnings(&within_quota), []);

    let beyond_quota = with_further_ports(20);
    assert_eq!(beyond_quota.groups, []);
    let reason = &warnings(&beyond_quota)[0].reason;
    assert!(reason.contains("1 of its pods can be sent in plaintext"), "{reason}");
    assert!(reason.contains("--quota namespace/shop.services=LIMIT"), "{reason}");
}

#[test]
fn pod_that_gets_plaintext_is_omitted() {
    let mut plain = pod();
    plain["metadata"]["labels"] = json!({"app": "api"});
    let mut gateway = pod();
    gateway["metadata"]["annotations"] = json!({"kuma.io/gateway": "enabled"});
    let mut excluded = pod();
    excluded["metadata"]["annotations"] = json!({"traffic.kuma.io/exclude-inbound-ports": "8080"});

    for pod in [plain, gateway, excluded] {
        assert_eq!(groups(&Cluster { pods: table(&[pod]), ..cluster() }, &[]), json!([]));
    }
}

#[test]
fn namespace_with_injection_is_oversized_beyond_its_quota() {
    let placement = Placement::new(Role::Standalone("east".into()), "system".to_owned(), &[]);
    let oversized = |injection: &str, ports: u16, pods: &[Value]| {
        let labels = json!({"kuma.io/sidecar-injection": injection});
        let namespaces = table(&[json!({"metadata": {"name": "shop", "labels": labels}})]);
        let mut service = service();
        service["spec"]["ports"] = (1..=ports).map(|port| json!({"port": port})).collect();
        let cluster =
            Cluster { namespaces, services: table(&[service]), pods: table(pods), ..cluster() };
        cluster.oversized_namespaces(&placement)
    };

    let worker = json!({"metadata": {"namespace": "shop", "name": "worker", "uid": "pod-2"}});
    assert_eq!(oversized("enabled", 100, &[pod()]), []);
    assert_eq!(oversized("disabled", 101, &[pod()]), []);
    assert_eq!(oversized("enabled", 100, &[pod(), worker]).len(), 1);

    let reason = &oversized("enabled", 101, &[pod()])[0].reason;
    assert!(reason.contains("--quota namespace/shop.services=LIMIT"), "{reason}");
}

#[test]
fn warns_about_pods_that_missed_their_injection() {
    let placement = Placement::new(Role::Standalone("east".into()), "system".to_owned(), &[]);
    let warnings = |injection: &str, pod: &Value| {
        let labels = json!({"kuma.io/sidecar-injection": injection});
        let namespaces = table(&[json!({"metadata": {"name": "shop", "labels": labels}})]);
        let cluster = Cluster { namespaces, pods: table(std::slice::from_ref(pod)), ..cluster() };
        cluster.namespaces_with_uninjected_pods(&placement)
    };

    let plain = json!({"metadata": {"namespace": "shop", "name": "worker", "uid": "pod-2"}});
    let reason = &warnings("enabled", &plain)[0].reason;
    assert!(reason.contains("such as worker have no sidecar"), "{reason}");
    assert_eq!(warnings("disabled", &plain), []);

    let mut labeled = plain.clone();
    for proxy in ["sidecar", "ingress", "egress"] {
        labeled["metadata"]["labels"] = json!({"higuma.io/proxy": proxy});
        assert_eq!(warnings("enabled", &labeled).len(), 1, "{proxy}");
    }

    let mut opted_out = plain.clone();
    opted_out["metadata"]["labels"] = json!({"kuma.io/sidecar-injection": "disabled"});
    let mut on_host = plain.clone();
    on_host["spec"] = json!({"hostNetwork": true});
    let reason = &warnings("enabled", &on_host)[0].reason;
    assert!(reason.contains("use the host's network"), "{reason}");
    on_host["metadata"] = opted_out["metadata"].clone();
    let mut terminating = plain.clone();
    terminating["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
    for pod in [pod(), opted_out, on_host, terminating] {
        assert_eq!(warnings("enabled", &pod), [], "{pod}");
    }
}

#[test]
fn warns_about_service_that_targets_a_port_of_the_sidecar() {
    let placement = Placement::new(Role::Standalone("east".into()), "system".to_owned(), &[]);
    let labels = json!({"kuma.io/sidecar-injection": "enabled"});
    let namespace = json!({"metadata": {"name": "shop", "labels": labels}});
    let mut service = service();
    service["spec"]["ports"][0]["targetPort"] = 15020.into();
    let with_pods = |pods: &[Value]| Cluster {
        namespaces: table(std::slice::from_ref(&namespace)),
        services: table(std::slice::from_ref(&service)),
        pods: table(pods),
        ..cluster()
    };
    let register = |cluster: &Cluster| {
        cluster.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged)
    };
    let conflict = "Service api cannot use the proxy's own port 15020";

    let old = json!({
        "metadata": {"namespace": "shop", "name": "old", "uid": "pod-2", "labels": {"app": "api"}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    let before = with_pods(std::slice::from_ref(&old));
    assert!(before.namespaces_with_port_conflicts(&placement)[0].reason.contains(conflict));

    let joined = with_pods(&[pod()]);
    assert!(register(&joined).unwrap().problems[0].contains(conflict));
    assert_eq!(joined.namespaces_with_port_conflicts(&placement).len(), 1);

    let mut moved = pod();
    moved["metadata"]["annotations"] = json!({"kuma.io/application-probe-proxy-port": "15021"});
    let proxy = register(&with_pods(&[old, moved.clone()])).unwrap();
    assert_eq!(proxy.document.spec["networking"]["inbound"][0]["port"], 15020);
    assert_eq!(with_pods(&[moved]).namespaces_with_port_conflicts(&placement), []);
}
