use super::*;
use crate::PodError;

#[test]
fn service_port_becomes_an_inbound() {
    let tags = json!({
        "app": "api", "kuma.io/service": "api_shop_svc_80", "kuma.io/protocol": "http",
        "k8s.kuma.io/namespace": "shop", "k8s.kuma.io/service-name": "api", "k8s.kuma.io/service-port": "80",
    });
    assert_eq!(
        networking(&cluster())["inbound"],
        json!([{"port": 8080, "name": "http", "tags": tags}])
    );
}

#[test]
fn inbound_is_ready_only_while_kubernetes_routes_to_it() {
    let (mut terminating, mut earlier_pod) = (pod(), slice(true));
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    earlier_pod["endpoints"][0]["targetRef"]["uid"] = "pod-0".into();
    for changed in [
        Cluster { slices: table(&[slice(false)]), ..cluster() },
        Cluster { slices: table(&[earlier_pod]), ..cluster() },
        Cluster { pods: table(&[terminating]), ..cluster() },
    ] {
        assert_eq!(networking(&changed)["inbound"][0]["health"]["ready"], false);
        assert!(changed.changed_proxies(&cluster()).contains(&key()));
    }
    assert!(cluster().changed_proxies(&cluster()).is_empty());
}

#[test]
fn pod_without_an_exposed_port_is_named_after_its_workload() {
    let (mut excluded, mut elsewhere) = (pod(), service());
    excluded["metadata"]["annotations"] =
        json!({"traffic.kuma.io/exclude-inbound-ports": "1, 8000-9000"});
    elsewhere["metadata"]["namespace"] = "other".into();
    for cluster in [
        Cluster { pods: table(&[excluded]), ..cluster() },
        Cluster { services: table(&[elsewhere]), ..cluster() },
    ] {
        assert_eq!(networking(&cluster)["inbound"][0]["tags"]["kuma.io/service"], "api_shop_svc");
    }
}

#[test]
fn owner_reference_cannot_hide_the_namespace_of_a_service() {
    let mut owned = pod();
    owned["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "x.io/v1", "kind": "X", "name": "a_b", "uid": "1"}]);
    let cluster = Cluster { pods: table(&[owned]), services: table(&[]), ..cluster() };
    assert_eq!(networking(&cluster)["inbound"][0]["tags"]["kuma.io/service"], "a-b_shop_svc");
}

#[test]
fn services_of_one_port_share_the_most_specific_protocol() {
    let mut plain = service();
    plain["metadata"]["name"] = "raw".into();
    plain["spec"]["ports"][0]["appProtocol"] = Value::Null;
    let networking = networking(&Cluster { services: table(&[service(), plain]), ..cluster() });
    assert_eq!(networking["inbound"][1]["tags"]["kuma.io/service"], "raw_shop_svc_80");
    assert_eq!(networking["inbound"][1]["tags"]["kuma.io/protocol"], "http");
}

#[test]
fn port_is_tcp_if_its_services_need_different_listeners() {
    let ports = [
        json!({"port": 80, "appProtocol": "https"}),
        json!({"port": 80, "appProtocol": "tcp"}),
        json!({"port": 80, "appProtocol": "grpc"}),
        json!({"port": 2379, "name": "grpc"}),
        json!({"port": 443}),
    ];
    for mut port in ports {
        let mut other = service();
        port["targetPort"] = 8080.into();
        other["metadata"]["name"] = "other".into();
        other["spec"]["ports"] = json!([port]);
        let cluster = Cluster { services: table(&[service(), other]), ..cluster() };

        let proxy = cluster.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged);
        let proxy = proxy.unwrap();
        let inbounds = &proxy.document.spec["networking"]["inbound"];
        assert_eq!(inbounds[0]["tags"]["kuma.io/protocol"], "tcp", "{port}");
        assert_eq!(inbounds[1]["tags"]["kuma.io/protocol"], "tcp", "{port}");
        assert!(proxy.problems[0].starts_with("HTTP policies do not apply to api_shop_svc_80"));
    }
}

#[test]
fn ignored_service_counts_for_the_protocol_of_a_shared_port() {
    let protocol_beside = |app_protocol: &str| {
        let mut ignored = service();
        ignored["metadata"]["name"] = "ignored".into();
        ignored["metadata"]["annotations"] = json!({"kuma.io/ignore": "true"});
        ignored["spec"]["ports"] =
            json!([{"port": 443, "targetPort": 8080, "appProtocol": app_protocol}]);

        let networking =
            networking(&Cluster { services: table(&[service(), ignored]), ..cluster() });
        assert_eq!(networking["inbound"].as_array().unwrap().len(), 1);
        networking["inbound"][0]["tags"]["kuma.io/protocol"].clone()
    };

    assert_eq!(protocol_beside("http"), "http");
    assert_eq!(protocol_beside("https"), "tcp");
    assert_eq!(protocol_beside("grpc"), "tcp");
}

#[test]
fn pod_runs_until_its_node_is_lost() {
    let proxy = cluster().proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged);
    let dataplane = stored(&proxy.unwrap().document, Owner::zone("east"));
    let is_running = |condition: Value| {
        let mut pod = pod();
        pod["status"]["conditions"] = json!([condition]);
        Cluster { pods: table(&[pod]), ..cluster() }.has_running_pod(&dataplane)
    };

    assert!(is_running(json!({"type": "Ready", "status": "True"})));
    assert!(is_running(
        json!({"type": "Ready", "status": "False", "reason": "ContainersNotReady"})
    ));
    assert!(!is_running(json!({"type": "Ready", "status": "False"})));
}

#[test]
fn service_takes_another_name_only_if_its_namespace_allows_it() {
    let mut service = service();
    service["metadata"]["annotations"] = json!({"higuma.io/service": "billing"});
    for (namespace, allowed, expected) in [
        ("shop", "bill,*", "api_shop_svc_80"),
        ("other", "billing", "api_shop_svc_80"),
        ("shop", "a, billing", "billing"),
    ] {
        let namespace = json!({"metadata": {"name": namespace, "annotations": {"higuma.io/allowed-services": allowed}}});
        let cluster = Cluster {
            namespaces: table(&[namespace]),
            services: table(&[service.clone()]),
            ..cluster()
        };
        assert_eq!(networking(&cluster)["inbound"][0]["tags"]["kuma.io/service"], expected);
    }
}

#[test]
fn token_of_an_earlier_pod_or_for_another_mesh_yields_no_proxy() {
    let earlier = PodIdentity { uid: "pod-0".to_owned(), ..identity() };
    let other_mesh = Key::new(Kind::Dataplane, "other", "api-5f-x.shop");
    for (identity, key) in [(earlier, key()), (identity(), other_mesh)] {
        assert!(matches!(
            cluster().proxy(&identity, &key, &snapshot([]), Progress::Acknowledged),
            Err(PodError::Unknown(_))
        ));
    }
}

#[test]
fn stored_proxy_stays_until_its_own_cluster_has_lost_the_pod() {
    let proxy =
        cluster().proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    let resource = stored(&proxy.document, Owner::Zone("east".into()));
    let (mut other, emptied) = (cluster(), Cluster { pods: table(&[]), ..cluster() });
    other.pods = Table { cluster: Some("cluster-2".into()), ..table(&[]) };
    let stale = Cluster { is_stale: true, ..emptied.clone() };
    for cluster in [Cluster::default(), other, stale] {
        assert!(!cluster.is_deleted(&resource));
        let state = snapshot([resource.clone()]);
        assert_eq!(
            cluster.proxy(&identity(), &key(), &state, Progress::Acknowledged).unwrap(),
            proxy
        );
        let earlier = PodIdentity { uid: "pod-0".to_owned(), ..identity() };
        assert!(cluster.proxy(&earlier, &key(), &state, Progress::Acknowledged).is_err());
    }
    assert!(emptied.is_deleted(&resource) && !cluster().is_deleted(&resource));
}

fn ready_pod(name: &str) -> Value {
    let mut pod = pod();
    pod["metadata"]["name"] = name.into();
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

fn is_ready(proxy: &Document) -> bool {
    proxy.spec["networking"]["inbound"][0]["health"].is_null()
}

/// The EndpointSlice controller can lag behind the Deployment controller.
#[test]
fn ready_pod_does_not_wait_for_its_endpoint_slice_unless_the_service_has_no_selector() {
    let mut manual = service();
    manual["spec"]["selector"] = json!({});
    let (pods, slices) = (table(&[ready_pod("api-5f-x")]), table(&[slice(false)]));
    let lagging = Cluster { pods, slices, ..cluster() };
    assert!(networking(&lagging)["inbound"][0]["health"].is_null());
    let manual = Cluster { services: table(&[manual]), ..lagging };
    assert_eq!(networking(&manual)["inbound"][0]["health"]["ready"], false);
}

/// The two pods may be connected to different replicas, whose writes are not ordered.
#[test]
fn terminating_pod_stays_ready_until_its_replacement_is_stored() {
    let record = |name: &str, slice_is_ready| {
        let cluster = Cluster { slices: table(&[slice(slice_is_ready)]), ..cluster() };
        let document = cluster
            .proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged)
            .unwrap()
            .document;
        stored(&Document { name: format!("{name}.shop"), ..document }, Owner::Zone("east".into()))
    };
    let [mut old, new, mut starting, mut unrelated, mut other_mesh] =
        ["api-5f-x", "new", "new", "new", "new"].map(ready_pod);
    old["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    let mut failing = old.clone();
    failing["status"]["conditions"][0]["status"] = "False".into();
    starting["status"]["conditions"][0]["status"] = "False".into();
    unrelated["metadata"]["labels"]["app"] = "web".into();
    other_mesh["metadata"]["labels"]["kuma.io/mesh"] = "other".into();
    for (case, pods, old_is_ready, new_is_ready, expected) in [
        ("replacement is not stored", [&old, &new], true, None, true),
        ("replacement is stored as unready", [&old, &new], true, Some(false), true),
        ("replacement is stored as ready", [&old, &new], true, Some(true), false),
        ("already drained", [&old, &new], false, None, false),
        ("failing its probe", [&failing, &new], true, None, false),
        ("replacement is starting", [&old, &starting], true, None, false),
        ("another service", [&old, &unrelated], true, None, false),
        ("another mesh", [&old, &other_mesh], true, None, false),
    ] {
        let cluster = Cluster { pods: table(&pods.map(Value::clone)), ..cluster() };
        let new = new_is_ready.map(|is_ready| record("new", is_ready));
        let state = snapshot(new.into_iter().chain([record("api-5f-x", old_is_ready)]));
        let proxy = cluster.proxy(&identity(), &key(), &state, Progress::Acknowledged).unwrap();
        assert_eq!(is_ready(&proxy.document), expected, "{case}");
        assert_eq!(proxy.is_waiting, expected, "{case}");
        let overdue = cluster.proxy(&identity(), &key(), &state, Progress::Overdue).unwrap();
        assert_eq!((is_ready(&overdue.document), overdue.is_waiting), (false, expected));
    }
}

/// Derives the pod's proxy in each step from the one before, and returns its inbounds as `PORT SERVICE STATE`.
fn inbounds_after(steps: &[(&Cluster, Progress)]) -> Vec<String> {
    let mut state = snapshot([]);
    let mut inbounds = Vec::new();
    for (cluster, progress) in steps {
        let document = cluster.proxy(&identity(), &key(), &state, *progress).unwrap().document;
        let resource = stored(&document, Owner::zone("east"));
        inbounds = resource.decode::<higuma_model::spec::Dataplane>().unwrap().networking.inbound;
        state = snapshot([resource]);
    }

    let describe = |inbound: &higuma_model::spec::Inbound| {
        let state = if inbound.is_ready() { "ready" } else { "unready" };
        let state = if inbound.is_unused() { "unused" } else { state };
        format!("{} {} {state}", inbound.port, inbound.service())
    };
    inbounds.iter().map(describe).collect()
}

fn with_service(changes: &Value) -> Cluster {
    let mut service = service();
    json_patch::merge(&mut service["spec"], changes);
    let pods = table(&[ready_pod("api-5f-x")]);
    Cluster { services: table(&[service]), slices: table(&[]), pods, ..cluster() }
}

#[test]
fn new_port_is_published_once_the_proxy_has_acknowledged_it() {
    let before = with_service(&json!({}));
    let after = with_service(&json!({"ports": [{"port": 80, "targetPort": 9090}]}));

    let mut steps = vec![(&before, Progress::Acknowledged), (&after, Progress::Acknowledged)];
    let waiting = ["8080 api_shop_svc_80 ready", "9090 api_shop_svc_80 unused"];
    assert_eq!(inbounds_after(&steps), waiting);
    steps.push((&after, Progress::Stored));
    assert_eq!(inbounds_after(&steps), waiting);

    let moved = ["8080 api_shop_svc_80 unused", "9090 api_shop_svc_80 ready"];
    for progress in [Progress::Acknowledged, Progress::Overdue] {
        let finished = [&steps[..], &[(&after, progress), (&after, Progress::Stored)]].concat();
        assert_eq!(inbounds_after(&finished), moved);
    }
}

#[test]
fn former_port_expires_only_after_it_was_stored_as_such() {
    let selected = with_service(&json!({}));
    let deselected = with_service(&json!({"selector": {"app": "green"}}));

    let mut steps = vec![(&selected, Progress::Settled), (&deselected, Progress::Settled)];
    assert_eq!(inbounds_after(&steps), ["8080 api_shop_svc_80 unused"]);
    steps.push((&deselected, Progress::Settled));
    assert_eq!(inbounds_after(&steps), ["49151 api_shop_svc unused"]);
}

#[test]
fn shared_port_keeps_its_order_and_soon_loses_a_former_service() {
    let mut other = service();
    other["metadata"]["name"] = "all".into();
    other["spec"]["ports"] = json!([{"port": 80, "targetPort": 8080}]);
    let mut switched = service();
    switched["spec"]["selector"] = json!({"app": "green"});

    let alone = with_service(&json!({}));
    let both = Cluster { services: table(&[service(), other.clone()]), ..alone.clone() };
    let deselected = Cluster { services: table(&[switched, other]), ..alone.clone() };

    let steps =
        [&alone, &both, &both, &deselected, &deselected].map(|it| (it, Progress::Acknowledged));
    let other = "8080 all_shop_svc_80 ready";
    assert_eq!(inbounds_after(&steps[..3]), ["8080 api_shop_svc_80 ready", other]);
    assert_eq!(inbounds_after(&steps[..4]), ["8080 api_shop_svc_80 unused", other]);
    assert_eq!(inbounds_after(&steps), [other]);
}

#[test]
fn deselected_pod_keeps_its_inbound_unless_its_own_labels_change() {
    let selected = with_service(&json!({}));
    let deselected = with_service(&json!({"selector": {"app": "green"}}));
    let deleted = Cluster { services: table(&[]), ..selected.clone() };

    let mut pod = ready_pod("api-5f-x");
    pod["metadata"]["labels"]["app"] = "quarantined".into();
    let relabeled = Cluster { pods: table(&[pod.clone()]), ..selected.clone() };
    let replaced = Cluster { pods: table(&[pod, ready_pod("new")]), ..selected.clone() };

    let without_service = "49151 api_shop_svc unused";
    for (clusters, expected) in [
        (vec![&deselected, &deselected], "8080 api_shop_svc_80 unused"),
        (vec![&deselected, &selected], "8080 api_shop_svc_80 ready"),
        (vec![&deselected, &deleted], without_service),
        (vec![&relabeled], without_service),
        (vec![&replaced, &replaced], "8080 api_shop_svc_80 ready"),
        (vec![&replaced, &replaced, &relabeled], without_service),
    ] {
        let all = [&selected].into_iter().chain(clusters);
        let steps = Vec::from_iter(all.map(|cluster| (cluster, Progress::Acknowledged)));
        assert_eq!(inbounds_after(&steps), [expected]);
    }
}

#[test]
fn omitted_pod_or_service_keeps_its_stored_inbounds() {
    let document = cluster()
        .proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged)
        .unwrap()
        .document;
    let resource = stored(&document, Owner::zone("east"));
    let state = snapshot([resource.clone()]);
    let tags = |document: &Document| document.spec["networking"]["inbound"][0]["tags"].clone();

    let mut without_pod = cluster();
    without_pod.pods.set(
        ("shop".into(), "api-5f-x".into()),
        Entry::Omitted { addresses: vec![[10, 0, 0, 7].into()] },
    );
    let mut without_service = cluster();
    without_service
        .services
        .set(("shop".into(), "api".into()), Entry::Omitted { addresses: Vec::new() });

    for cluster in [without_pod, without_service] {
        let proxy = cluster.proxy(&identity(), &key(), &state, Progress::Acknowledged).unwrap();
        assert_eq!(tags(&proxy.document), tags(&document));
        assert!(proxy.problems[0].contains("--quota namespace/shop."));
        assert!(!cluster.is_deleted(&resource));
    }
}

#[test]
fn stored_proxy_loses_a_name_with_its_namespace() {
    let mut named = service();
    named["metadata"]["annotations"] = json!({"higuma.io/service": "billing"});
    let namespace = json!({"metadata": {"name": "shop", "annotations": {"higuma.io/allowed-services": "billing"}}});
    let allowed =
        Cluster { namespaces: table(&[namespace]), services: table(&[named]), ..cluster() };
    let stored_in = |cluster: &Cluster| {
        let proxy =
            cluster.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
        stored(&proxy.document, Owner::zone("east"))
    };

    assert!(cluster().has_withdrawn_name(&stored_in(&allowed)));
    assert!(!cluster().has_withdrawn_name(&stored_in(&cluster())));
    assert!(!allowed.has_withdrawn_name(&stored_in(&allowed)));
    assert!(!Cluster::default().has_withdrawn_name(&stored_in(&allowed)));
}

#[test]
fn omitted_pod_does_not_keep_a_released_address() {
    let document = cluster()
        .proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged)
        .unwrap()
        .document;
    let resource = stored(&document, Owner::zone("east"));
    let omitted_at = |address: &str| {
        let mut cluster = cluster();
        let entry = Entry::Omitted { addresses: vec![address.parse().unwrap()] };
        cluster.pods.set(("shop".into(), "api-5f-x".into()), entry);
        cluster
    };
    let before = omitted_at("10.0.0.7");
    let moved = omitted_at("10.0.0.8");

    assert!(!before.has_released_address(&resource));
    assert!(moved.has_released_address(&resource));
    assert!(moved.changed_omitted_proxies(&before).contains(key().name()));

    let proxy =
        moved.proxy(&identity(), &key(), &snapshot([resource]), Progress::Acknowledged).unwrap();
    assert_eq!(proxy.document.spec["networking"]["address"], "10.0.0.8");
}

#[test]
fn longest_service_account_stays_part_of_the_identity() {
    let identity = PodIdentity { service_account: "a".repeat(253), ..identity() };
    let document =
        cluster().proxy(&identity, &key(), &snapshot([]), Progress::Acknowledged).unwrap().document;
    higuma_model::check(&document, true).unwrap();
    assert_eq!(document.labels["higuma.io/service-account"], identity.service_account);
}

#[test]
fn pod_on_the_host_network_has_no_dataplane() {
    let mut pod = pod();
    pod["spec"]["hostNetwork"] = json!(true);
    let cluster = Cluster { pods: table(&[pod]), ..cluster() };
    let proxy = cluster.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged);
    assert!(matches!(proxy, Err(PodError::Unknown(_))));
}

#[test]
fn pod_without_a_sandbox_loses_its_proxy() {
    let document = cluster()
        .proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged)
        .unwrap()
        .document;
    let resource = stored(&document, Owner::zone("east"));
    let mut stopped = pod();
    stopped["status"]["conditions"] =
        json!([{"type": "PodReadyToStartContainers", "status": "False"}]);
    let cluster = Cluster { pods: table(&[stopped]), ..cluster() };

    assert!(cluster.has_released_address(&resource));
    let proxy = cluster.proxy(&identity(), &key(), &snapshot([resource]), Progress::Acknowledged);
    assert!(matches!(proxy, Err(PodError::Unknown(_))));
}
