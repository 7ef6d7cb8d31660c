use higuma_model::Role;

use super::*;
use crate::Placement;
use crate::meshed::meshed_pods;

fn groups(cluster: &Cluster, store: &[Resource]) -> Value {
    json!(meshed_pods(cluster, &snapshot(store.to_vec()), "shop").groups)
}

fn group(is_headless: bool, ports: &[u16]) -> Value {
    json!({"mesh": "default", "isHeadless": is_headless, "ports": ports, "addresses": ["10.0.0.7"]})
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
    assert_eq!(groups(&cluster(), &[]), json!([group(false, &[8080])]));

    let without_ports = with_headless_service(&json!([]));
    assert_eq!(groups(&without_ports, &[]), json!([group(true, &[8080])]));

    let other_port = with_headless_service(&json!([{"port": 7000}]));
    assert_eq!(groups(&other_port, &[]), json!([group(true, &[7000, 8080])]));
}

#[test]
fn new_port_of_a_running_proxy_waits_for_its_listener() {
    let proxy =
        cluster().proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    let store = [stored(&proxy.document, Owner::zone("east"))];

    let other_port = with_headless_service(&json!([{"port": 7000}]));
    assert_eq!(groups(&other_port, &store), json!([group(true, &[8080])]));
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
    let oversized = |injection: &str, ports: u16| {
        let labels = json!({"kuma.io/sidecar-injection": injection});
        let namespaces = table(&[json!({"metadata": {"name": "shop", "labels": labels}})]);
        let mut service = service();
        service["spec"]["ports"] = (1..=ports).map(|port| json!({"port": port})).collect();
        let cluster = Cluster { namespaces, services: table(&[service]), ..cluster() };
        cluster.oversized_namespaces(&placement)
    };

    assert_eq!(oversized("enabled", 100), []);
    assert_eq!(oversized("disabled", 101), []);
    let reason = &oversized("enabled", 101)[0].reason;
    assert!(reason.contains("--quota namespace/shop.services=LIMIT"), "{reason}");
}
