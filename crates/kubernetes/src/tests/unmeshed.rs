use higuma_model::Role;

use super::*;
use crate::Placement;
use crate::desired::Desired;

fn ready(mut pod: Value) -> Value {
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

fn plain_pod() -> Value {
    ready(json!({
        "metadata": {"namespace": "shop", "name": "plain", "uid": "pod-2", "labels": {"app": "api"}},
        "status": {"podIPs": [{"ip": "10.0.0.8"}]},
    }))
}

/// Returns a cluster whose Service lists both `pod` and `plain_pod`.
fn mixed_cluster(pods: &[Value]) -> Cluster {
    let target = json!({"kind": "Pod", "name": "plain", "uid": "pod-2"});
    let endpoint = json!({"addresses": ["10.0.0.8"], "targetRef": target});
    let mut slice = slice(true);
    slice["endpoints"].as_array_mut().unwrap().push(endpoint);
    Cluster { pods: table(pods), slices: table(&[slice]), ..cluster() }
}

fn stored_dataplane() -> Resource {
    let proxy =
        cluster().proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    stored(&proxy.document, Owner::zone("east"))
}

fn cluster_service(desired: &mut Desired, cluster: &Cluster, store: &[Resource]) -> Document {
    let placement = Placement::new(Role::Standalone("east".into()), "system".to_owned(), &[]);
    desired.update(cluster.clone(), &snapshot(store.to_vec()), &placement);
    desired.entries.values().next().unwrap().document.clone().unwrap()
}

fn unmeshed(document: &Document) -> &Value {
    &document.spec["ports"][0]["unmeshed"]
}

#[test]
fn endpoints_are_listed_from_the_first_proxy_until_the_host_name_expires() {
    let mut desired = Desired::default();
    let mixed = mixed_cluster(&[pod(), plain_pod()]);
    let outside = cluster_service(&mut desired, &mixed, &[]);
    assert_eq!(*unmeshed(&outside), json!({"meshes": [], "protocol": "http", "groups": []}));

    let joined = cluster_service(&mut desired, &mixed, &[stored_dataplane()]);
    let tags = json!({"app": "api", "k8s.kuma.io/namespace": "shop"});
    let group = json!({"tags": tags, "ready": ["10.0.0.8:8080"], "terminating": []});
    assert_eq!(unmeshed(&joined)["groups"], json!([group]));

    let vip = json!({"type": "Vip", "name": "api_shop_svc_80.mesh", "address": "240.0.0.1",
        "services": {"default": "api_shop_svc_80"}});
    let vip = stored(&Document::parse(vip).unwrap(), Owner::zone("east"));
    let joined = stored(&joined, Owner::zone("east"));
    let plain = mixed_cluster(&[plain_pod()]);
    let store = [joined.clone(), vip];
    let left = cluster_service(&mut desired, &plain, &store);
    assert_eq!(unmeshed(&left)["groups"][0]["ready"], json!(["10.96.0.7:80"]));

    let scaled_to_zero = Cluster { pods: table(&[]), slices: table(&[]), ..cluster() };
    assert_eq!(cluster_service(&mut desired, &scaled_to_zero, &store), left);

    let mut local = service();
    local["spec"]["internalTrafficPolicy"] = "Local".into();
    let local = Cluster { services: table(&[local]), ..mixed };
    let excluded = cluster_service(&mut desired, &local, &store);
    assert_eq!(unmeshed(&excluded), unmeshed(&left));

    assert_eq!(cluster_service(&mut desired, &plain, &[joined]), outside);
}

#[test]
fn shared_port_keeps_its_protocol_while_its_service_leaves() {
    for (own, sibling, shared) in [("http", "https", "tcp"), ("", "http", "http")] {
        let cluster = |own: &str, pods: &[Value]| {
            let mut api = service();
            api["spec"]["ports"][0]["appProtocol"] = own.into();
            let mut twin = service();
            twin["metadata"]["name"] = "twin".into();
            twin["spec"]["ports"][0]["appProtocol"] = sibling.into();
            Cluster { services: table(&[api, twin]), ..mixed_cluster(pods) }
        };

        let mixed = cluster(own, &[pod(), plain_pod()]);
        let proxy =
            mixed.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
        let dataplane = stored(&proxy.document, Owner::zone("east"));
        let mut desired = Desired::default();
        let leaving = cluster_service(&mut desired, &mixed, &[dataplane]);
        assert_eq!(unmeshed(&leaving)["protocol"], shared);

        let store = [stored(&leaving, Owner::zone("east"))];
        let left = cluster_service(&mut desired, &cluster(own, &[plain_pod()]), &store);
        assert_eq!(unmeshed(&left)["protocol"], shared);

        for declared in ["http2", "tcp"] {
            let changed = cluster_service(&mut desired, &cluster(declared, &[plain_pod()]), &store);
            assert_eq!(unmeshed(&changed)["protocol"], declared);
        }
    }
}

#[test]
fn pod_is_unmeshed_only_if_its_object_says_so() {
    let mut successor = plain_pod();
    successor["metadata"]["uid"] = "pod-3".into();
    let mut unlabeled = plain_pod();
    unlabeled["spec"]["initContainers"] = json!([{"name": "kuma-sidecar"}]);
    let mut unregistered = unlabeled.clone();
    unregistered["metadata"]["labels"]["higuma.io/proxy"] = "sidecar".into();
    let mut gateway = unregistered.clone();
    gateway["metadata"]["annotations"] = json!({"kuma.io/gateway": "enabled"});
    let mut excluded = unregistered.clone();
    excluded["metadata"]["annotations"] = json!({"traffic.kuma.io/exclude-inbound-ports": "8080"});

    let is_unmeshed = |pods: &[Value]| {
        let cluster = mixed_cluster(pods);
        let document = cluster_service(&mut Desired::default(), &cluster, &[stored_dataplane()]);
        !unmeshed(&document).is_null()
    };
    assert!(!is_unmeshed(&[pod()]));
    assert!(!is_unmeshed(&[pod(), successor]));
    assert!(!is_unmeshed(&[pod(), unlabeled]));
    assert!(!is_unmeshed(&[pod(), unregistered]));
    assert!(is_unmeshed(&[pod(), gateway]));
    assert!(is_unmeshed(&[pod(), excluded]));
}

#[test]
fn service_without_a_selector_finds_pods_by_address() {
    let mut service = service();
    service["spec"]["selector"] = json!({});
    let mut slice = slice(true);
    let addresses = ["10.0.0.7", "192.0.2.1", "127.0.0.1", "169.254.169.254"];
    slice["endpoints"] = addresses.iter().map(|address| json!({"addresses": [address]})).collect();
    slice["ports"][0]["port"] = 9090.into();
    let cluster = Cluster { services: table(&[service]), slices: table(&[slice]), ..cluster() };

    assert_eq!(networking(&cluster)["inbound"][0]["port"], 9090);
    let document = cluster_service(&mut Desired::default(), &cluster, &[stored_dataplane()]);
    let group = json!({"tags": {}, "ready": ["192.0.2.1:9090"], "terminating": []});
    assert_eq!(unmeshed(&document)["groups"], json!([group]));
}

#[test]
fn last_meshed_pod_serves_until_its_unmeshed_replacement_is_stored() {
    let mut terminating = ready(pod());
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    let mut deselected = ready(pod());
    deselected["metadata"]["labels"]["app"] = "old".into();

    for leaving in [terminating, deselected] {
        let cluster = mixed_cluster(&[leaving, plain_pod()]);
        let is_ready = |store: Vec<Resource>| {
            let proxy = cluster
                .proxy(&identity(), &key(), &snapshot(store), Progress::Acknowledged)
                .unwrap();
            proxy.document.spec["networking"]["inbound"][0]["health"].is_null()
        };
        assert!(is_ready(vec![stored_dataplane()]));

        let service = cluster_service(&mut Desired::default(), &cluster, &[stored_dataplane()]);
        assert!(!is_ready(vec![stored_dataplane(), stored(&service, Owner::zone("east"))]));
    }
}

#[test]
fn unmeshed_pods_serve_until_their_meshed_replacement_is_stored() {
    let mixed = mixed_cluster(&[pod(), plain_pod()]);
    let before = cluster_service(&mut Desired::default(), &mixed, &[stored_dataplane()]);
    let stored_service = stored(&before, Owner::zone("east"));

    let unselected = Cluster { services: table(&[]), ..cluster() };
    let proxy =
        unselected.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    let without_inbound = stored(&proxy.document, Owner::zone("east"));

    let switched = Cluster { slices: table(&[slice(true)]), ..mixed };
    let store = [stored_service.clone(), without_inbound];
    assert_eq!(cluster_service(&mut Desired::default(), &switched, &store), before);

    let store = [stored_service, stored_dataplane()];
    assert!(unmeshed(&cluster_service(&mut Desired::default(), &switched, &store)).is_null());
}

#[test]
fn outside_server_serves_until_the_pods_of_a_new_selector_are_stored() {
    let mut manual = slice(true);
    manual["endpoints"] = json!([{"addresses": ["192.0.2.1"]}]);
    let outside = Cluster { slices: table(&[manual]), ..cluster() };
    let before = cluster_service(&mut Desired::default(), &outside, &[stored_dataplane()]);
    assert!(unmeshed(&before).to_string().contains("192.0.2.1"));

    let unselected = Cluster { services: table(&[]), ..cluster() };
    let proxy =
        unselected.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    let store = [&before, &proxy.document].map(|document| stored(document, Owner::zone("east")));

    for slices in [&[][..], &[slice(true)]] {
        let selected = Cluster { pods: table(&[ready(pod())]), slices: table(slices), ..cluster() };
        assert_eq!(cluster_service(&mut Desired::default(), &selected, &store), before);
    }
}

#[test]
fn only_a_service_that_was_ignored_is_called_in_plaintext_until_its_pods_are_stored() {
    let store = |document: &Document| stored(document, Owner::zone("east"));
    let mut ignored = service();
    ignored["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});
    let ignoring = Cluster { services: table(&[ignored]), ..cluster() };
    let empty = store(&cluster_service(&mut Desired::default(), &ignoring, &[]));
    let proxy = ignoring.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    let without_inbound = store(&proxy.document);

    let derive = |store: &[Resource]| cluster_service(&mut Desired::default(), &cluster(), store);
    let waiting = derive(&[empty, without_inbound.clone()]);
    assert_eq!(unmeshed(&waiting)["groups"][0]["ready"], json!(["10.96.0.7:80"]));
    assert_eq!(derive(&[store(&waiting), without_inbound.clone()]), waiting);
    assert!(unmeshed(&derive(&[store(&waiting), stored_dataplane()])).is_null());
    assert!(unmeshed(&derive(&[without_inbound])).is_null());
}

#[test]
fn mesh_stops_intercepting_a_service_that_has_moved_to_another() {
    let meshes = |holder: &str| {
        let vip = json!({"type": "Vip", "name": "api_shop_svc_80.mesh", "address": "240.0.0.1",
            "services": {holder: "api_shop_svc_80"}});
        let vip = stored(&Document::parse(vip).unwrap(), Owner::zone("east"));
        let document = cluster_service(&mut Desired::default(), &cluster(), &[vip]);
        unmeshed(&document)["meshes"].clone()
    };

    assert_eq!(meshes("default"), Value::Null);
    assert_eq!(meshes("former"), json!(["default"]));
}

#[test]
fn terminating_pod_is_labeled() {
    let mut terminating = pod();
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    let label = |pod: Value| {
        let cluster = Cluster { pods: table(&[pod]), ..cluster() };
        let proxy =
            cluster.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
        proxy.document.labels.get(higuma_model::labels::TERMINATING).cloned()
    };

    assert_eq!(label(ready(terminating.clone())).as_deref(), Some("serving"));
    assert_eq!(label(terminating).as_deref(), Some("unready"));
    assert_eq!(label(ready(pod())), None);
}

#[test]
fn unready_pod_serves_while_terminating_if_its_service_publishes_it() {
    let mut terminating = pod();
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    terminating["metadata"]["deletionGracePeriodSeconds"] = 10.into();
    let stored = snapshot([stored_dataplane()]);

    for (is_published, expected) in [(true, "serving"), (false, "unready")] {
        let mut slice = slice(true);
        slice["endpoints"][0]["conditions"] =
            json!({"ready": is_published, "serving": false, "terminating": true});
        let pods = table(std::slice::from_ref(&terminating));
        let cluster = Cluster { pods, slices: table(&[slice]), ..cluster() };

        let proxy = cluster.proxy(&identity(), &key(), &stored, Progress::Acknowledged).unwrap();
        assert_eq!(proxy.document.labels[higuma_model::labels::TERMINATING], expected);
        assert_eq!(proxy.document.labels[higuma_model::labels::GRACE_SECONDS], "10");
    }
}
