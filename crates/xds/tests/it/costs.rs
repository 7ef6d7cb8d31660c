//! Small documents that would expand to a lot of work or memory.

use std::collections::BTreeSet;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;
use envoy_types::pb::google::rpc::Status;
use higuma_meter::{Limits, Steps};
use higuma_model::{Account, Delta, Key, Kind, Loopback, Owner, QuotaScope, Quotas, message};
use higuma_xds::{
    Footprint, Impact, Proxy, ProxyConfig, Reduction, ResourceType, Session, Versions, World,
    ZoneIndex,
};
use prost::Message as _;
use serde_json::{Value, json};

use crate::cases;

const SERVICE: &str = "api_evil_svc_80";

const MESH: &str = "
type: Mesh
name: default
---
type: Dataplane
mesh: default
name: web
labels: {k8s.kuma.io/namespace: shop}
networking:
  address: 10.0.0.1
  inbound: [{port: 80, tags: {kuma.io/service: web, kuma.io/protocol: http}}]
  outbound: [{port: 9000, tags: {kuma.io/service: api_evil_svc_80}}]
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
";

/// Configures `web`, which calls a service of the namespace `evil`.
fn configure(documents: impl IntoIterator<Item = Value>) -> ProxyConfig {
    configure_within(Limits::UNLIMITED, documents)
}

/// The same, but reduces the plan until it fits in `limits`.
fn configure_within(limits: Limits, documents: impl IntoIterator<Item = Value>) -> ProxyConfig {
    let world = world(documents);
    let mut proxy = web();
    let identity = cases::identity();
    loop {
        match limits.run(|| higuma_xds::configure(&world, &proxy, identity)) {
            Ok(configured) => return configured,
            Err(error) => {
                let next = Reduction::next(proxy.reduction.as_ref(), error.to_string(), None);
                proxy.reduction = Some(next.expect("a reduced plan fits"));
            }
        }
    }
}

fn world(documents: impl IntoIterator<Item = Value>) -> World {
    let mut manifests = vec![MESH.to_owned(), pod(0).to_string()];
    manifests.extend(documents.into_iter().map(|document| document.to_string()));
    let snapshot =
        cases::snapshot(&Vec::from_iter(manifests.iter().flat_map(|it| cases::resources(it))));

    let world = World::new(cases::ZONE, Loopback::Denied, &snapshot);
    assert_eq!(world.problems().next(), None);
    world
}

fn web() -> Proxy {
    Proxy::new(Key::new(Kind::Dataplane, "default", "web"), cases::ZONE.into())
}

fn skipped(configured: &ProxyConfig) -> Vec<&str> {
    let skipped = configured.problems.iter().filter(|problem| problem.impact == Impact::Skipped);
    Vec::from_iter(BTreeSet::from_iter(skipped.map(|problem| problem.key.name())))
}

fn cluster_bytes(configured: &ProxyConfig) -> usize {
    let clusters = configured.config.resources(ResourceType::Cluster).values();
    clusters.map(|cluster| cluster.any().value.len()).sum()
}

fn pod(number: usize) -> Value {
    let tags = json!({"kuma.io/service": SERVICE, "kuma.io/protocol": "http"});
    let address = format!("10.1.{}.{}", number / 250, 1 + number % 250);
    let networking = json!({"address": address, "inbound": [{"port": 80, "tags": tags}]});
    json!({"type": "Dataplane", "mesh": "default", "name": format!("api-{number}"), "networking": networking})
}

fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

fn in_namespace(namespace: &str, mut policy: Value) -> Value {
    policy["labels"] = json!({"k8s.kuma.io/namespace": namespace});
    policy
}

fn producer_route(rules: impl IntoIterator<Item = Value>) -> Value {
    let target = json!({"kind": "MeshService", "name": SERVICE});
    let spec = json!({"to": [{"targetRef": target, "rules": Value::from_iter(rules)}]});
    in_namespace("evil", policy("MeshHTTPRoute", "route", spec))
}

fn rule(match_type: &str, path: &str) -> Value {
    json!({"matches": [{"path": {"type": match_type, "value": path}}], "default": {}})
}

#[test]
fn producer_pays_for_its_compiled_patterns() {
    let route = |pattern: &str| {
        producer_route(
            (0..100).map(|number| rule("RegularExpression", &format!("/{number}/{pattern}"))),
        )
    };
    assert_eq!(skipped(&configure([route("[0-9a-f]{32}")])), [""; 0]);
    assert_eq!(skipped(&configure([route(r"\w{1,1000}")])), ["route"]);
}

#[test]
fn patterns_are_not_measured_for_each_route_to_their_service() {
    let backends = Vec::from_iter(
        (1..=40).map(|port| json!({"kind": "MeshService", "name": format!("db_evil_svc_{port}")})),
    );
    let mut split = rule("PathPrefix", "/");
    split["default"]["backendRefs"] = json!(backends);

    let slow = rule("RegularExpression", "/[ab]*a[ab]{20}");
    let to = backends.iter().map(|backend| json!({"targetRef": backend, "rules": [slow]}));
    let patterns = in_namespace(
        "evil",
        policy("MeshHTTPRoute", "patterns", json!({"to": Value::from_iter(to)})),
    );

    let inbound = |port| json!({"port": port, "tags": {"kuma.io/service": format!("db_evil_svc_{port}"), "kuma.io/protocol": "http"}});
    let mut db = pod(1);
    db["networking"]["inbound"] = Value::from_iter((1..=40).map(inbound));

    let world = world([db, producer_route([split]), patterns]);
    let identity = cases::identity();
    let configured =
        Steps(8 << 20).run(|| higuma_xds::configure(&world, &web(), identity)).unwrap();
    assert!(configured.config.clusters.contains_key("db_evil_svc_40"), "{:?}", configured.problems);
}

#[test]
fn canary_route_fits_beside_a_default_hash_ring() {
    let backend = |version: &str| json!({"kind": "MeshServiceSubset", "name": SERVICE, "tags": {"version": version}});
    let mut canary = rule("PathPrefix", "/");
    canary["default"]["backendRefs"] = json!([backend("v1"), backend("v2")]);

    let to =
        json!({"targetRef": {"kind": "Mesh"}, "default": {"loadBalancer": {"type": "RingHash"}}});
    let ring = policy("MeshLoadBalancingStrategy", "ring", json!({"to": [to]}));
    assert_eq!(skipped(&configure([ring, producer_route([canary])])), [""; 0]);
}

#[test]
fn items_cannot_be_multiplied_by_routes() {
    let route = producer_route((0..256).map(|number| rule("Exact", &format!("/{number}"))));
    let timeouts = |name: &str, items: usize| {
        let to =
            json!({"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "1s"}}});
        policy("MeshTimeout", name, json!({"to": vec![to; items]}))
    };

    let large = in_namespace("shop", timeouts("large", 2000));
    assert_eq!(skipped(&configure([route, large, timeouts("small", 1)])), ["large"]);
}

#[test]
fn clients_cannot_be_multiplied_by_each_other() {
    let timeouts = (0..8).map(|file| {
        let rules = (0..32).map(|rule| {
            let id = |client| format!("spiffe://default/{file}-{rule}-{client}");
            let matches = (0..32).map(|client| json!({"spiffeID": {"type": "Exact", "value": id(client)}}));
            json!({"matches": Value::from_iter(matches), "default": {"http": {"requestTimeout": "1s"}}})
        });
        let spec = json!({"rules": Value::from_iter(rules)});
        in_namespace("shop", policy("MeshTimeout", &format!("clients-{file}"), spec))
    });

    let problems = configure(timeouts).problems;
    assert!(problems.iter().any(|problem| problem.message.contains("steps to evaluate")));
}

#[test]
fn namespace_pays_for_the_pods_of_its_headless_services() {
    let headless = |pods: usize| {
        let ports = json!([{"port": 80, "service": SERVICE}]);
        let service = json!({"type": "ClusterService", "name": "api.evil", "ports": ports});
        configure((1..pods).map(pod).chain([service]))
    };
    let listeners =
        |configured: &ProxyConfig| configured.config.resources(ResourceType::Listener).len();
    assert!(listeners(&headless(400)) > 400);

    let large = headless(500);
    assert!(listeners(&large) < 10);
    assert_eq!(skipped(&large), ["api-0"]);
}

#[test]
fn namespace_pays_for_a_headless_service_with_any_name() {
    let pods = (1..1000).map(|number| {
        let mut pod = in_namespace("evil", pod(number));
        pod["networking"]["inbound"][0]["tags"] =
            json!({"kuma.io/service": "billing", "k8s.kuma.io/namespace": "evil"});
        pod
    });
    let service = json!({"type": "ClusterService", "name": "api.evil", "ports": [{"port": 80, "service": "billing"}]});

    let configured = configure(pods.chain([service]));
    assert!(configured.config.resources(ResourceType::Listener).len() < 10);
}

fn pod_with_id(number: usize) -> Value {
    let mut pod = pod(number);
    pod["networking"]["inbound"][0]["tags"]["id"] = json!(format!("{number:0>60}"));
    pod
}

#[test]
fn ingress_does_not_compare_all_tag_sets_with_each_other() {
    let steps = |pods: usize| {
        let mut remaining = Steps(1 << 40);
        remaining
            .run(|| configure_zone_proxy(Kind::ZoneIngress, (1..pods).map(pod_with_id)))
            .unwrap();
        (1 << 40) - remaining.0
    };
    assert!(steps(1000) < 5 * steps(250));
}

/// Returns a Dataplane of `evil` with 64 inbounds, each of which has the tags that `tags` returns for its port.
fn pod_with_inbounds(number: usize, tags: impl Fn(usize) -> Vec<(String, String)>) -> Value {
    let mut inbounds = Vec::new();
    for port in 1..=64 {
        let mut tags = serde_json::Map::from_iter(
            tags(port).into_iter().map(|(key, value)| (key, value.into())),
        );
        tags.insert("kuma.io/service".to_owned(), SERVICE.into());
        inbounds.push(json!({"port": port, "servicePort": 8000, "tags": tags}));
    }

    let mut pod = pod(2 + number);
    pod["networking"]["inbound"] = inbounds.into();
    pod
}

#[test]
fn owner_of_many_tags_loses_only_its_own_subsets_at_the_ingress() {
    let many_sets = (0..100).map(|number| {
        pod_with_inbounds(number, |port| {
            Vec::from(["a", "b", "c"].map(|key| (key.to_owned(), format!("{number}-{port:0>40}"))))
        })
    });
    let many_endpoints = (0..50).map(|number| {
        pod_with_inbounds(number, |_| {
            Vec::from_iter((0..150).map(|key| (format!("k{key}"), "v".to_owned())))
        })
    });

    for pods in [Vec::from_iter(many_sets), Vec::from_iter(many_endpoints)] {
        let configured = configure_zone_proxy(Kind::ZoneIngress, pods);
        assert_eq!(skipped(&configured), ["default"]);

        let clusters = &configured.config.clusters;
        // Envoy was measured to take 44 KiB for each.
        assert!(clusters.len() * (44 << 10) < 512 << 20, "{} clusters", clusters.len());
        assert!(clusters.contains_key("api_evil_svc_80{mesh=default}"));
        assert!(clusters.contains_key("web{kuma.io/protocol=http,mesh=default}"));

        let bytes = |kind| {
            configured.config.resources(kind).values().map(|it| it.any().value.len()).sum::<usize>()
        };
        assert!(bytes(ResourceType::Listener) < 16 << 20);
        assert!(bytes(ResourceType::Endpoints) < 8 << 20);
    }
}

#[test]
fn omitted_host_names_are_reported() {
    let skipped = |pods: usize| {
        let parameters = json!([{"name": "id"}, {"name": "s", "tagKey": "kuma.io/service"}]);
        let outbound = json!({
            "type": "VirtualOutbound", "mesh": "default", "name": "by-id",
            "selectors": [{"match": {"kuma.io/service": SERVICE}}],
            "conf": {"host": "{{.id}}.mesh", "port": "80", "parameters": parameters},
        });
        let world = world((1..=pods).map(pod_with_id).chain([outbound]));
        Vec::from_iter(world.skipped().map(|problem| problem.key.name().to_owned()))
    };
    assert_eq!(skipped(256), [""; 0]);
    assert_eq!(skipped(257), ["by-id"]);
}

#[test]
fn host_name_templates_are_not_multiplied_by_tag_sets() {
    let steps = |outbounds: usize| {
        let pods = (1..500).map(pod_with_id);
        // The labels of these names are too long.
        let parameters = json!([{"name": "id"}, {"name": "s", "tagKey": "kuma.io/service"}]);
        let outbounds = (0..outbounds).map(|number| {
            json!({
                "type": "VirtualOutbound", "mesh": "default", "name": format!("v{number}"),
                "selectors": [{"match": {"kuma.io/service": SERVICE}}],
                "conf": {"host": "{{.id}}".repeat(8), "port": "80", "parameters": parameters},
            })
        });

        let mut remaining = Steps(1 << 40);
        remaining.run(|| world(pods.chain(outbounds))).unwrap();
        (1 << 40) - remaining.0
    };
    assert!(steps(256) < 3 * steps(32));
}

#[test]
fn headless_service_does_not_evaluate_skipped_policies() {
    let service = json!({"type": "ClusterService", "name": "api.evil", "ports": [{"port": 80, "service": SERVICE}]});
    let connect_timeout = |policies: usize| {
        let to = json!({"targetRef": {"kind": "MeshService", "name": SERVICE}, "default": {"connectionTimeout": "7s"}});
        let timeout = |number| {
            in_namespace("evil", policy("MeshTimeout", &format!("t{number}"), json!({"to": [to]})))
        };
        let config = configure((0..policies).map(timeout).chain([service.clone()])).config;
        let cluster =
            config.resources(ResourceType::Cluster)[&*format!("direct_access:{SERVICE}")].any();
        Cluster::decode(&*cluster.value).unwrap().connect_timeout.unwrap().seconds
    };

    assert_eq!(connect_timeout(1), 7);
    assert_eq!(connect_timeout(400), connect_timeout(0));
}

#[test]
fn service_without_instances_gets_endpoints_before_the_next_plan() {
    let service = json!({"type": "ClusterService", "name": "api.evil", "ports": [{"port": 80, "service": SERVICE}]});
    let without_pods = cases::snapshot(&cases::resources(&format!("{MESH}---\n{service}")));
    let before = World::new(cases::ZONE, Loopback::Denied, &without_pods);
    let state = higuma_xds::configure(&before, &web(), cases::identity()).dependencies.state;

    let after = world([service]);
    assert_eq!(after.all_endpoints(&web(), &state).len(), 1);
}

#[test]
fn patches_cannot_be_multiplied_by_resources() {
    let patch = |name: &str, changes: Vec<Value>| {
        let changes =
            Value::from_iter(changes.into_iter().map(|change| json!({"cluster": change})));
        policy("MeshProxyPatch", name, json!({"default": {"appendModifications": changes}}))
    };

    let metadata = json!({"filterMetadata": {"a": {"text": "a".repeat(1000)}}});
    let mut operations = vec![json!({"op": "add", "path": "/metadata", "value": metadata})];
    for number in 0..11 {
        let from = "/metadata/filterMetadata/a";
        operations.push(json!({"op": "copy", "from": from, "path": format!("{from}/{number}")}));
    }
    let add = |number| json!({"operation": "Add", "value": format!("name: added-{number}")});
    let mut changes = Vec::from_iter((0..50).map(add));
    changes.push(json!({"operation": "Patch", "jsonPatches": operations}));

    let small = json!({"operation": "Patch", "match": {"origin": "outbound"}, "value": "connectTimeout: 1s"});
    let configured = configure([patch("large", changes), patch("small", vec![small])]);

    assert!(cluster_bytes(&configured) < 40 << 20);
    assert_eq!(skipped(&configured), ["large"]);
}

#[test]
fn large_policy_cannot_be_multiplied_by_destinations() {
    let conf = json!({"tcp": {"receive": vec!["a".repeat(60_000); 8]}});
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": conf});
    let mut documents =
        vec![in_namespace("shop", policy("MeshHealthCheck", "large", json!({"to": [to]})))];

    for number in 1..200 {
        let service = format!("api-{number}_evil_svc_80");
        let mut pod = pod(number);
        pod["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": service});
        documents.push(pod);
        documents.push(json!({
            "type": "ClusterService",
            "name": format!("api-{number}.evil"),
            "addresses": [format!("10.96.0.{number}")],
            "ports": [{"port": 80, "service": service}],
        }));
    }

    let configured = configure(documents);
    assert!(cluster_bytes(&configured) < 40 << 20);
    assert_eq!(skipped(&configured), ["large"]);
}

#[test]
fn route_of_a_namespace_adds_no_services_to_other_proxies() {
    let mut private = pod(1);
    private["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": "db_bank_svc_80"});
    let address = json!({
        "type": "ClusterService", "name": "db.bank", "addresses": ["10.96.0.1"],
        "ports": [{"port": 80, "service": "db_bank_svc_80"}],
    });
    let mesh = mtls_mesh();

    let open = json!({"kind": "MeshService", "name": SERVICE});
    let allow = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}});
    let permission =
        policy("MeshTrafficPermission", "open", json!({"targetRef": open, "from": [allow]}));
    let by_labels = json!({"kind": "MeshService", "labels": {"a": "b"}});
    let to = json!({"targetRef": by_labels, "rules": [{"default": {"backendRefs": [open]}}]});
    let route = policy("MeshTCPRoute", "route", json!({"to": [to]}));

    for (namespace, expected) in [("evil", false), ("shop", true)] {
        let route = in_namespace(namespace, route.clone());
        let config =
            configure([&mesh, &private, &address, &permission, &route].map(Value::clone)).config;
        assert_eq!(config.listeners.contains_key("outbound:10.96.0.1:80"), expected, "{namespace}");
    }
}

#[test]
fn owner_pays_once_for_a_shared_resource_until_it_is_dropped() {
    let quotas = Quotas::new(u64::MAX, vec!["namespace.configuration=60KiB".parse().unwrap()]);
    let world =
        World::new(cases::ZONE, Loopback::Denied, &cases::snapshot(&[])).with_quotas(quotas.into());
    let footprint = |namespace: &str| {
        let account =
            Account { owner: Owner::Global, scope: QuotaScope::Namespace, name: namespace.into() };
        Footprint::new(&world, &[account])
    };
    let large = || {
        configure([producer_route((0..20).map(|number| rule("Exact", &format!("/{number:0700}"))))])
            .config
    };
    let shared = large();
    let other = large();

    let mut first = footprint("shop");
    let mut second = footprint("shop");
    first.charge_config(&shared, None).unwrap();
    second.charge_config(&shared, None).unwrap();
    second.charge_config(&other, None).unwrap_err();
    footprint("bank").charge_config(&other, None).unwrap();

    drop(first);
    second.charge_config(&other, None).unwrap();
}

#[test]
fn owner_pays_for_many_small_resources() {
    let quotas = Quotas::new(u64::MAX, vec!["namespace.configuration=1500KiB".parse().unwrap()]);
    let world =
        World::new(cases::ZONE, Loopback::Denied, &cases::snapshot(&[])).with_quotas(quotas.into());
    let accounts =
        [Account { owner: Owner::Global, scope: QuotaScope::Namespace, name: "shop".into() }];

    let mut web = pod(1);
    web["name"] = "web".into();
    let outbound =
        |port| json!({"port": port, "tags": {"kuma.io/service": format!("absent-{port}")}});
    web["networking"]["outbound"] = (1000..2000).map(outbound).collect();
    let shared = configure([web.clone()]).config;
    let other = configure([web]).config;

    let mut first = Footprint::new(&world, &accounts);
    let mut second = Footprint::new(&world, &accounts);
    first.charge_config(&shared, None).unwrap();
    second.charge_config(&shared, None).unwrap();
    second.charge_config(&other, None).unwrap_err();

    drop(first);
    second.charge_config(&other, None).unwrap();
}

#[test]
fn producers_cannot_be_multiplied_by_each_other() {
    let timeout = |number| {
        let to = json!({"targetRef": {"kind": "MeshService", "name": SERVICE}, "default": {"idleTimeout": "1s"}});
        in_namespace("evil", policy("MeshTimeout", &format!("t{number}"), json!({"to": [to]})))
    };
    assert_eq!(skipped(&configure((0..100).map(timeout))).len(), 0);
    assert_eq!(skipped(&configure((0..500).map(timeout))).len(), 500);
}

#[test]
fn clients_do_not_repeat_an_outbound_that_exceeds_a_quota() {
    let route = producer_route((0..256).map(|number| rule("Exact", &format!("/{number:01000}"))));
    let manifests = [MESH.to_owned(), pod(0).to_string(), route.to_string()].join("\n---\n");
    let world =
        World::new(cases::ZONE, Loopback::Denied, &cases::snapshot(&cases::resources(&manifests)));
    let proxy = Proxy::new(Key::new(Kind::Dataplane, "default", "web"), cases::ZONE.into());
    let identity = cases::identity();
    let configure = || higuma_xds::configure(&world, &proxy, identity);

    let mut remaining = Steps(1 << 30);
    let first = remaining.run(configure).unwrap();
    assert_eq!(skipped(&first), ["route"]);
    assert!(first.problems[0].message.contains("proxy-memory"), "{:?}", first.problems);

    let first_steps = (1 << 30) - remaining.0;
    assert_eq!(Steps(first_steps / 4).run(configure).unwrap().config, first.config);
}

#[test]
fn namespace_makes_only_its_own_clients_send_their_tags() {
    let abort = json!({"http": [{"abort": {"httpStatus": 500, "percentage": 1}}]});
    let from = json!({"targetRef": {"kind": "MeshService", "name": "web"}, "default": abort});
    let fault = policy("MeshFaultInjection", "fault", json!({"from": [from]}));

    let unchanged = configure([]).config;
    assert_eq!(configure([in_namespace("bank", fault.clone())]).config, unchanged);
    assert_ne!(configure([in_namespace("evil", fault)]).config, unchanged);
}

#[test]
fn client_of_many_services_skips_their_logs_instead_of_freezing() {
    let mut web = pod(1);
    web["name"] = "web".into();
    web["networking"]["outbound"] = (1000..1500)
        .map(|port| json!({"port": port, "tags": {"kuma.io/service": SERVICE}}))
        .collect();

    let file =
        json!({"path": "/dev/stdout", "format": {"type": "Plain", "plain": "x".repeat(7000)}});
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"backends": [{"type": "File", "file": file}]}});
    let log = policy("MeshAccessLog", "calls", json!({"to": [to]}));

    let limits = Limits { memory: 3 << 20, ..Limits::UNLIMITED };
    let configured = configure_within(limits, [web.clone(), log]);
    assert_eq!(skipped(&configured), ["calls"]);
    assert_eq!(configured.config, configure([web]).config);
}

#[test]
fn subsets_of_any_service_cannot_be_multiplied_by_services() {
    let tags = |bits: usize| {
        Value::from_iter(
            (0..8).filter(|bit| bits >> bit & 1 == 1).map(|bit| (format!("t{bit}"), "x")),
        )
    };
    let mut documents = vec![mtls_mesh()];
    for number in 1..256 {
        let mut instance = pod(number);
        instance["networking"]["inbound"][0]["tags"] = tags(255);
        instance["networking"]["inbound"][0]["tags"]["kuma.io/service"] =
            format!("s{number}").into();

        let backend = json!({"kind": "MeshServiceSubset", "name": "*", "tags": tags(number)});
        let to = json!({"targetRef": {"kind": "MeshService", "name": "nobody"}, "rules": [{"default": {"backendRefs": [backend]}}]});
        documents
            .extend([instance, policy("MeshTCPRoute", &format!("r{number}"), json!({"to": [to]}))]);
    }
    let resources =
        Vec::from_iter(documents.iter().flat_map(|it| cases::resources(&it.to_string())));
    let snapshot = cases::snapshot(&resources);

    let limits = Limits { memory: 12 << 20, ..Limits::UNLIMITED };
    let world = limits.run(|| World::new(cases::ZONE, Loopback::Denied, &snapshot)).unwrap();
    assert_eq!(world.problems().next(), None);
}

#[test]
fn instances_cannot_be_multiplied_by_ports() {
    let ports = Value::from_iter((1..=116).map(|port| json!({"port": port, "targetPort": 80})));
    let spec = json!({"selector": {"dataplaneTags": {"kuma.io/service": SERVICE}}, "ports": ports});
    let mut service = policy("MeshService", "wide", spec);
    service["labels"] = json!({"kuma.io/zone": cases::ZONE});

    let manifests = Vec::from_iter((0..323).map(pod).chain([service]).map(|it| it.to_string()));
    let resources = Vec::from_iter(manifests.iter().flat_map(|it| cases::resources(it)));
    let world = World::new(cases::ZONE, Loopback::Denied, &cases::snapshot(&resources));
    assert_eq!(world.problems().count(), 3);
}

/// Returns the steps that it takes to index a new MeshService of the namespace `evil`, which has one pod.
fn steps_to_index_service(selector: &Value, other_pods: usize) -> u64 {
    let own_pod = in_namespace("evil", pod(0));
    let others = (1..=other_pods).map(|number| in_namespace("shop", pod(number)));

    let mut resources = cases::resources(MESH);
    for document in others.chain([own_pod]) {
        resources.extend(cases::resources(&document.to_string()));
    }
    let before = cases::snapshot(&resources);
    let mut world = World::new(cases::ZONE, Loopback::Denied, &before);

    let spec = json!({"selector": selector, "ports": [{"port": 80}]});
    let mut service = policy("MeshService", "own", spec);
    service["labels"] = json!({"kuma.io/zone": cases::ZONE});
    let mut after = before.clone();
    after.put(cases::resources(&service.to_string()).remove(0).into());

    let mut steps = Steps(u64::from(u32::MAX));
    steps.run(|| world.update(&after, &after.since(&before))).unwrap();
    u64::from(u32::MAX) - steps.0
}

#[test]
fn services_of_a_namespace_do_not_search_the_pods_of_others() {
    let selectors = [
        json!({"dataplaneTags": {"k8s.kuma.io/namespace": "evil"}}),
        json!({"dataplaneTags": {"k8s.kuma.io/namespace": "evil", "kuma.io/service": SERVICE}}),
        json!({"dataplaneLabels": {"matchLabels": {"k8s.kuma.io/namespace": "evil"}}}),
        json!({"dataplaneRef": {"name": "api-0"}}),
    ];
    for selector in selectors {
        let in_small_mesh = steps_to_index_service(&selector, 1);
        let in_large_mesh = steps_to_index_service(&selector, 200);
        assert!(in_small_mesh > 0, "{selector}");
        assert_eq!(in_large_mesh, in_small_mesh, "{selector}");
    }
}

#[test]
fn service_keeps_its_guaranteed_ports_while_another_has_all_further_ones() {
    let service = |name: &str, tag: &str, ports: u16| {
        let ports =
            Value::from_iter((1..=ports).map(|port| json!({"port": port, "targetPort": 80})));
        let spec = json!({"selector": {"dataplaneTags": {"kuma.io/service": tag}}, "ports": ports});
        let mut service = policy("MeshService", name, spec);
        service["labels"] = json!({"kuma.io/zone": cases::ZONE});
        service
    };

    for (ports, expected_problems) in [(16, 0), (17, 1)] {
        let services = [service("wide", SERVICE, 116), service("web", "web", ports)];
        let mut resources = cases::resources(MESH);
        for document in (0..323).map(pod).chain(services) {
            resources.extend(cases::resources(&document.to_string()));
        }

        let world = World::new(cases::ZONE, Loopback::Denied, &cases::snapshot(&resources));
        assert_eq!(world.problems_for(&web().key).len(), expected_problems, "{ports} ports");
    }
}

#[test]
fn large_policy_cannot_be_multiplied_by_inbounds() {
    let log = |name: &str, bytes: usize| {
        let file = |number| json!({"path": "/dev/stdout", "format": {"type": "Plain", "plain": format!("{number:0bytes$}")}});
        let backends =
            Value::from_iter((0..4).map(|number| json!({"type": "File", "file": file(number)})));
        policy("MeshAccessLog", name, json!({"rules": [{"default": {"backends": backends}}]}))
    };
    let limits = Limits { memory: 4 << 20, ..Limits::UNLIMITED };
    assert_eq!(skipped(&configure_within(limits, [log("large", 8000)])), [""; 0]);

    // A namespace cannot use its own policies to shed those of the mesh.
    let own = in_namespace("shop", log("large", 8000));
    let configured = configure_within(limits, [wide_web(), own, log("audit", 2100)]);
    assert_eq!(skipped(&configured), ["large"]);

    let configured = configure_within(
        limits,
        [wide_web(), log("large", 8000), log("larger", 8001), log("small", 10)],
    );
    assert_eq!(skipped(&configured), ["large", "larger"]);
}

/// Returns `web` with 128 inbounds.
fn wide_web() -> Value {
    let mut web = in_namespace("shop", pod(1));
    web["name"] = "web".into();
    web["networking"]["inbound"] =
        (1..=128).map(|port| json!({"port": port, "tags": {"kuma.io/service": "web"}})).collect();
    web
}

fn mtls_mesh() -> Value {
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    json!({"type": "Mesh", "name": "default", "mtls": mtls})
}

#[test]
fn inbound_denies_all_calls_if_a_permission_is_skipped() {
    let deny = |number| json!({"targetRef": {"kind": "MeshService", "name": format!("c{number:0200}")}, "default": {"action": "Deny"}});
    let large = policy(
        "MeshTrafficPermission",
        "large",
        json!({"from": Value::from_iter((0..500).map(deny))}),
    );
    let allow = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}});
    let open = policy("MeshTrafficPermission", "open", json!({"from": [allow]}));

    let limits = Limits { memory: 8 << 20, ..Limits::UNLIMITED };
    let configured =
        configure_within(limits, [mtls_mesh(), wide_web(), open, in_namespace("shop", large)]);
    assert_eq!(skipped(&configured), ["large"]);
    assert_eq!(configured.config, configure([mtls_mesh(), wide_web()]).config);
}

#[test]
fn namespace_cannot_displace_the_rate_limits_of_its_mesh() {
    let limits = |name: &str, rules: usize| {
        let conf = json!({"local": {"http": {"requestRate": {"num": 1, "interval": "1s"}}}});
        let rule = |rule| {
            let id = |client| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default/{name}-{rule}-{client}")}});
            json!({"matches": Value::from_iter((0..30).map(id)), "default": conf})
        };
        policy("MeshRateLimit", name, json!({"rules": Value::from_iter((0..rules).map(rule))}))
    };

    let configured = configure([limits("system", 1), in_namespace("shop", limits("own", 20))]);
    assert_eq!(skipped(&configured), ["own"]);
    assert_eq!(configured.config, configure([limits("system", 1)]).config);
}

#[test]
fn permission_for_each_service_keeps_a_large_mesh_scoped() {
    let mut documents = vec![mtls_mesh()];
    for number in 1..=4000 {
        let service = format!("s{number}_bank_svc_80");
        for replica in 0..2 {
            let mut instance = pod(2 * number + replica);
            instance["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": service});
            documents.push(instance);
        }

        let caller =
            json!({"kind": "MeshService", "name": if number == 998 { "web" } else { "other" }});
        let allow = json!({"targetRef": caller, "default": {"action": "Allow"}});
        let spec = json!({"targetRef": {"kind": "MeshService", "name": service}, "from": [allow]});
        documents.push(policy("MeshTrafficPermission", &format!("s{number}"), spec));
    }
    // The index reaches these names last.
    for number in [8, 9] {
        documents.push(json!({
            "type": "ClusterService", "name": format!("s99{number}.bank"), "addresses": [format!("10.96.0.{number}")],
            "ports": [{"port": 80, "service": format!("s99{number}_bank_svc_80")}],
        }));
    }

    let listeners = configure(documents).config.listeners;
    assert!(listeners.contains_key("outbound:10.96.0.8:80"));
    assert!(!listeners.contains_key("outbound:10.96.0.9:80"));
}

#[test]
fn index_stops_matching_an_expensive_policy() {
    let snapshot = |documents: &[Value]| {
        let resources = documents.iter().flat_map(|it| cases::resources(&it.to_string()));
        cases::snapshot(&Vec::from_iter(resources))
    };
    let before = snapshot(&Vec::from_iter((0..2000).map(pod).chain([mtls_mesh()])));

    for (selectors, affects_all) in [(1, false), (3000, true)] {
        let selector = |number| json!({"match": {"kuma.io/service": SERVICE, "version": format!("v{number}")}});
        let added = snapshot(&[json!({
            "type": "TrafficPermission", "mesh": "default", "name": "unmatched",
            "sources": [selector(0)],
            "destinations": Value::from_iter((0..selectors).map(selector)),
        })]);
        let mut after = before.clone();
        for resource in added.iter() {
            after.put(resource.clone());
        }

        let mut world = World::new(cases::ZONE, Loopback::Denied, &before);
        let delta = Delta { upserts: added.iter().cloned().collect(), removed: Vec::new() };
        assert_eq!(world.update(&after, &delta).meshes.contains("default"), affects_all);
    }
}

#[test]
fn faults_cannot_be_multiplied_by_timeouts() {
    let abort = json!({"http": [{"abort": {"httpStatus": 500, "percentage": 1}}]});
    let fault = |number| json!({"targetRef": {"kind": "MeshService", "name": format!("c{number}")}, "default": abort});
    let faults = policy(
        "MeshFaultInjection",
        "faults",
        json!({"from": Value::from_iter((0..400).map(fault))}),
    );

    let id = |number| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://default/t{number}")}});
    let rule = json!({"matches": Value::from_iter((0..32).map(id)), "default": {"http": {"requestTimeout": "1s"}}});
    let timeouts = policy("MeshTimeout", "timeouts", json!({"rules": [rule]}));

    assert_eq!(skipped(&configure([faults.clone()])), [""; 0]);
    assert_eq!(skipped(&configure([faults, timeouts])), ["faults"]);
}

#[test]
fn each_tag_of_a_permission_counts() {
    let permission = |tags: usize| {
        let item = |number: usize| {
            let tags =
                Value::from_iter((0..tags).map(|tag| (format!("t{tag}"), number.to_string())));
            let action = ["Allow", "Deny"][number % 2];
            json!({"targetRef": {"kind": "MeshSubset", "tags": tags}, "default": {"action": action}})
        };
        policy(
            "MeshTrafficPermission",
            "mixed",
            json!({"from": Value::from_iter((0..100).map(item))}),
        )
    };
    assert_eq!(skipped(&configure([permission(2)])), [""; 0]);
    assert_eq!(skipped(&configure([permission(60)])), ["mixed"]);
}

#[test]
fn index_of_a_mesh_omits_what_a_zone_offers_in_others() {
    let offer = |number| json!({"mesh": "evil", "instances": 1, "tags": {"kuma.io/service": format!("s{number}")}});
    let ingress = json!({
        "type": "ZoneIngress",
        "name": "north-1",
        "zone": "north",
        "networking": {"address": "10.2.0.1", "port": 1, "advertisedAddress": "10.2.0.1", "advertisedPort": 1},
        "availableServices": Value::from_iter((0..2000).map(offer)),
    });
    let before = cases::state(1, cases::ZONE, &[MESH]);
    let after = cases::state(2, cases::ZONE, &[MESH, &ingress.to_string()]);

    let limits = Limits { memory: 1 << 20, ..Limits::UNLIMITED };
    for (mesh, fits) in [("default", true), ("evil", false)] {
        let new = limits.run(|| ZoneIndex::new(&after, cases::ZONE, mesh));
        assert_eq!(new.is_ok(), fits, "{mesh}");

        let advanced = limits.run(|| ZoneIndex::new(&before, cases::ZONE, mesh).advance(&after));
        assert_eq!(advanced.is_ok(), fits, "{mesh}");
    }
}

#[test]
fn constraints_are_not_in_effect_while_an_excluded_proxy_runs() {
    for (service, expected) in [("web", vec!["default"]), ("other", Vec::new())] {
        let restrictions = json!([{"tags": {"kuma.io/service": service}}]);
        let mesh = json!({"type": "Mesh", "name": "default", "constraints": {"dataplaneProxy": {"restrictions": restrictions}}});
        assert_eq!(skipped(&configure([mesh])), expected);
    }
}

#[test]
fn backend_cannot_replace_another_cluster() {
    let original = configure([]).config.clusters;
    assert!(original.keys().any(|name| name.starts_with("application|")));
    assert!(original.contains_key("outbound:passthrough:ipv4"));

    for (name, cluster) in &original {
        let mut rule = rule("Exact", "/a");
        rule["default"] = json!({"backendRefs": [{"kind": "MeshService", "name": &**name}]});
        let to = json!({"targetRef": {"kind": "MeshService", "name": SERVICE}, "rules": [rule]});
        let balancer = json!({"targetRef": {"kind": "MeshService", "name": &**name},
            "default": {"loadBalancer": {"type": "Random"}}});

        let configured = configure([
            policy("MeshHTTPRoute", "route", json!({"to": [to]})),
            policy("MeshLoadBalancingStrategy", "random", json!({"to": [balancer]})),
        ]);
        assert_eq!(configured.config.clusters[name] != *cluster, **name == *SERVICE, "{name}");
    }
}

#[test]
fn permissions_apply_to_an_outdated_configuration() {
    let external = json!({"type": "ExternalService", "mesh": "default", "name": "bank",
        "tags": {"kuma.io/service": "bank"}, "networking": {"address": "192.0.2.9:80"}});
    let allow = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}});
    let open = policy("MeshTrafficPermission", "open", json!({"from": [allow]}));
    let backend =
        json!({"type": "Zipkin", "zipkin": {"url": "http://192.0.2.1:9411/api/v2/spans"}});
    let trace = policy("MeshTrace", "trace", json!({"default": {"backends": [backend]}}));

    let mut client = pod(1);
    client["name"] = "web".into();
    client["networking"]["address"] = "10.0.0.1".into();
    client["networking"]["outbound"] = json!([{"port": 9000, "tags": {"kuma.io/service": "bank"}}]);

    let allowed = configure([mtls_mesh(), client.clone(), external.clone(), open]);
    let denied = configure([mtls_mesh(), client.clone(), external.clone()]).config;
    let updates = world([mtls_mesh(), client, external, trace])
        .permissions(&web(), &allowed.dependencies.state);

    for (kind, name) in [
        (ResourceType::Route, "inbound:10.0.0.1:80"),
        (ResourceType::Listener, "inbound:10.0.0.1:80"),
        (ResourceType::Cluster, "bank"),
    ] {
        let expected = &denied.resources(kind)[name];
        assert_ne!(allowed.config.resources(kind)[name], *expected, "{kind:?}");
        assert!(updates.contains(&(kind, (name.into(), expected.clone()))), "{kind:?}");
    }
}

fn producer_policy(kind: &str, name: &str, conf: Value) -> Value {
    let to = json!({"targetRef": {"kind": "MeshService", "name": SERVICE}, "default": conf});
    in_namespace("evil", policy(kind, name, json!({"to": [to]})))
}

#[test]
fn producer_pays_for_the_endpoints_that_its_clients_check() {
    let check = producer_policy("MeshHealthCheck", "check", json!({"http": {}}));
    let checked = |pods| (1..pods).map(pod).chain([check.clone()]);
    assert_eq!(skipped(&configure(checked(32))), [""; 0]);
    assert_eq!(
        skipped(&configure(checked(33).chain([producer_route([rule("Exact", "/")])]))),
        ["check"]
    );

    let mut mesh_wide = check.clone();
    mesh_wide["labels"] = json!({});
    assert_eq!(skipped(&configure((1..128).map(pod).chain([mesh_wide.clone()]))), [""; 0]);
    assert_eq!(skipped(&configure((1..129).map(pod).chain([mesh_wide]))), ["check"]);

    let subset = |number| json!({"kind": "MeshServiceSubset", "name": SERVICE, "tags": {format!("t{number}"): "a"}});
    let mut rule = rule("PathPrefix", "/");
    rule["default"] = json!({"backendRefs": Value::from_iter((0..20).map(subset))});
    assert_eq!(
        skipped(&configure(checked(30).chain([producer_route([rule])]))),
        ["check", "route"]
    );
}

#[test]
fn producer_pays_for_the_expanded_requests_of_its_checks() {
    let checked = |value: String| {
        let headers = json!({"add": [{"name": "x-time", "value": value}]});
        let check = producer_policy(
            "MeshHealthCheck",
            "check",
            json!({"http": {"requestHeadersToAdd": headers}}),
        );
        configure((1..20).map(pod).chain([check]))
    };
    assert_eq!(skipped(&checked("cc".repeat(2000))), [""; 0]);
    assert_eq!(skipped(&checked(format!("%START_TIME({})%", "%c".repeat(2000)))), ["check"]);
}

#[test]
fn checks_of_a_producer_have_small_buffers_and_their_own_connections() {
    let cluster = |check: &Value| {
        let config = configure([check.clone()]).config;
        Cluster::decode(&*config.clusters[SERVICE].any().value).unwrap()
    };

    let mut check =
        producer_policy("MeshHealthCheck", "check", json!({"http": {}, "reuseConnection": true}));
    let checked = cluster(&check);
    assert_eq!(checked.per_connection_buffer_limit_bytes.unwrap().value, 16 << 10);
    assert!(!checked.health_checks[0].reuse_connection.unwrap().value);

    check["labels"] = json!({});
    assert!(cluster(&check).health_checks[0].reuse_connection.unwrap().value);
}

#[test]
fn expected_response_of_a_check_does_not_enlarge_an_http2_buffer() {
    let conf =
        json!({"http": {"disabled": true}, "tcp": {"send": "a", "receive": ["a".repeat(4000)]}});
    let check = producer_policy("MeshHealthCheck", "check", conf);
    let config = configure([mtls_mesh(), check]).config;
    let cluster = Cluster::decode(&*config.clusters[SERVICE].any().value).unwrap();
    assert_eq!(cluster.health_checks.len(), 1);
    assert_eq!(cluster.per_connection_buffer_limit_bytes.unwrap().value, 32 << 10);
}

/// A sidecar whose Envoy rejects the clusters that have both a health check and the name `patched` in statistics,
/// and all with metadata.
struct StrictSidecar {
    proxy: Proxy,
    session: Session,
    /// Each version that Envoy has accepted.
    clusters: Vec<Cluster>,
}

impl StrictSidecar {
    fn connect() -> Self {
        let config = configure([]).config;
        let mut session = Session::new();
        for kind in ResourceType::ALL {
            let subscription = message!(DeltaDiscoveryRequest {
                type_url: kind.url(),
                resource_names_subscribe: config
                    .resources(kind)
                    .keys()
                    .map(ToString::to_string)
                    .collect(),
            });
            session.on_request(&subscription).unwrap();
        }
        Self { proxy: web(), session, clusters: Vec::new() }
    }

    /// Returns the configuration that Envoy accepts in the end.
    fn load(&mut self, world: &World) -> ProxyConfig {
        let is_invalid = |cluster: &Cluster| {
            let has_conflict =
                cluster.alt_stat_name == "patched" && !cluster.health_checks.is_empty();
            has_conflict || cluster.metadata.is_some()
        };

        for _ in 0..200 {
            let configured = higuma_xds::configure(world, &self.proxy, cases::identity());
            let mut responses = self.session.on_config(configured.config.clone(), world.versions());
            while let Some(response) = responses.pop() {
                let mut is_rejected = false;
                let bodies =
                    response.resources.into_iter().filter_map(|resource| resource.resource);
                for body in bodies.filter(|body| body.type_url == ResourceType::Cluster.url()) {
                    let cluster = Cluster::decode(&*body.value).unwrap();
                    if is_invalid(&cluster) {
                        is_rejected = true;
                    } else {
                        self.clusters.push(cluster);
                    }
                }

                let error = message!(Status { message: "invalid cluster".to_owned() });
                let answer = message!(DeltaDiscoveryRequest {
                    type_url: response.type_url,
                    response_nonce: response.nonce,
                    error_detail: is_rejected.then_some(error),
                });
                responses.extend(self.session.on_request(&answer).unwrap());
            }

            if !self.proxy.update(&configured.dependencies.state, &self.session) {
                assert!(self.proxy.patches.is_settled(&configured.dependencies.state));
                return configured;
            }
        }
        panic!("the patches do not settle");
    }
}

fn cluster_patch(name: &str, value: &str) -> Value {
    let change = json!({"cluster": {"operation": "Patch", "value": value}});
    policy("MeshProxyPatch", name, json!({"default": {"appendModifications": [change]}}))
}

/// Connects a sidecar with `count` invalid patches, and one with this `name` that sets a timeout of 9 seconds.
fn load_among_invalid_patches(name: &str, count: usize) -> (StrictSidecar, ProxyConfig) {
    let mut patches = vec![cluster_patch(name, "connectTimeout: 9s")];
    for number in 0..count {
        let value = json!({"metadata": {"filterMetadata": {format!("key{number}"): {"a": 1}}}});
        patches.push(cluster_patch(&format!("invalid-{number}"), &value.to_string()));
    }

    let mut sidecar = StrictSidecar::connect();
    let configured = sidecar.load(&world(patches));
    (sidecar, configured)
}

#[test]
fn search_for_invalid_patches_never_removes_a_valid_one() {
    for name in ["first", "last"] {
        for count in 1..=5 {
            let (sidecar, configured) = load_among_invalid_patches(name, count);
            assert_eq!(skipped(&configured).len(), count);
            assert!(!sidecar.clusters.is_empty());
            assert!(
                sidecar
                    .clusters
                    .iter()
                    .all(|cluster| cluster.connect_timeout.unwrap().seconds == 9)
            );
        }
    }
}

#[test]
fn envoy_gets_no_hash_table_that_it_cannot_create() {
    let ring = json!({"type": "RingHash", "ringHash": {"minRingSize": 16, "maxRingSize": 100}});
    let small_ring =
        producer_policy("MeshLoadBalancingStrategy", "ring", json!({"loadBalancer": ring}));
    let large_ring = cluster_patch("patch", "ringHashLbConfig: {minimumRingSize: 4096}");
    assert_eq!(skipped(&configure([large_ring.clone()])), [""; 0]);
    assert_eq!(skipped(&configure([large_ring, small_ring])), ["patch"]);

    for (operation, name) in [("Patch", ""), ("Add", "name: added, ")] {
        for (size, expected) in [(101, &[][..]), (121, &["patch"])] {
            let value =
                format!("{{{name}lb_policy: MAGLEV, maglev_lb_config: {{table_size: {size}}}}}");
            let mut patch = cluster_patch("patch", &value);
            patch["spec"]["default"]["appendModifications"][0]["cluster"]["operation"] =
                operation.into();
            assert_eq!(skipped(&configure([patch])), expected, "{operation}");
        }
    }
}

#[test]
fn namespace_uses_up_the_patches_of_only_its_own_services() {
    let mut client = pod(1);
    client["name"] = "web".into();
    let mut services = Vec::from_iter((0..90).map(|number| format!("a{number}_evil_svc_80")));
    services.push("pay_shop_svc_80".to_owned());

    let mut documents = Vec::new();
    let mut outbounds = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let mut server = pod(2 + index);
        server["networking"]["inbound"][0]["tags"]["kuma.io/service"] = json!(service);
        documents.push(server);
        outbounds.push(json!({"port": 9000 + index, "tags": {"kuma.io/service": service}}));
    }
    client["networking"]["outbound"] = outbounds.into();

    let large = json!({"cluster": {"operation": "Patch", "value": format!("altStatName: {}", "a".repeat(30_000))}});
    let patch = json!({"default": {"appendModifications": vec![large; 10]}});
    documents.extend([client, policy("MeshProxyPatch", "large", patch)]);

    let configured = configure(documents);
    assert_eq!(skipped(&configured), ["large"]);
    assert!(configured.config.clusters.contains_key("pay_shop_svc_80"));
    for (name, cluster) in &configured.config.clusters {
        assert!(cluster.any().value.len() > 30_000 || name.contains("evil"), "{name}");
    }
}

#[test]
fn search_ends_with_too_many_invalid_patches_to_guess() {
    let (sidecar, configured) = load_among_invalid_patches("valid", 12);
    assert_eq!(skipped(&configured).len(), 12);
    assert_eq!(sidecar.clusters.last().unwrap().connect_timeout.unwrap().seconds, 9);
}

#[test]
fn producer_can_make_a_patch_fail_only_for_its_own_cluster() {
    let patches = [
        cluster_patch("rename", "altStatName: patched"),
        cluster_patch("other", "connectTimeout: 9s"),
    ];
    let check = producer_policy("MeshHealthCheck", "check", json!({"http": {}}));
    let with_check = world(patches.iter().cloned().chain([check]));
    let without_check = world(patches);

    // The first conflict is on a new stream, and the second after Envoy has accepted both patches.
    let mut sidecar = StrictSidecar::connect();
    for _ in 0..2 {
        let configured = sidecar.load(&with_check);
        assert_eq!(skipped(&configured), ["rename"]);
        assert!(configured.config.clusters.len() > 1);
        for cluster in configured.config.clusters.values() {
            let cluster = Cluster::decode(&*cluster.any().value).unwrap();
            assert_eq!(cluster.alt_stat_name == "patched", cluster.name != SERVICE);
            assert_eq!(cluster.connect_timeout.unwrap().seconds, 9);
        }

        assert_eq!(skipped(&sidecar.load(&without_check)), [""; 0]);
    }
}

#[test]
fn only_mirrored_requests_are_limited() {
    let mirror = json!({"backendRef": {"kind": "MeshService", "name": SERVICE}});
    let mut rule = rule("PathPrefix", "/");
    rule["default"] = json!({"filters": [{"type": "RequestMirror", "requestMirror": mirror}]});
    let config = configure([producer_route([rule])]).config;

    let max_requests = |name: &str| {
        assert!(config.endpoints.contains_key(name));
        let cluster = Cluster::decode(&*config.clusters[name].any().value).unwrap();
        cluster.circuit_breakers.unwrap().thresholds[0].max_requests.unwrap().value
    };
    assert_eq!(max_requests(&format!("{SERVICE}|mirror")), 8);
    assert!(max_requests(SERVICE) > 1_000_000);
}

/// The callers of an application share its connections, which too many queued frames would close.
#[test]
fn cancellations_fit_in_the_control_frames_of_a_cluster() {
    use envoy_types::pb::envoy::extensions::upstreams::http::v3 as http;
    use http::http_protocol_options::UpstreamProtocolOptions::ExplicitHttpConfig;
    use http::http_protocol_options::explicit_http_config::ProtocolConfig::Http2ProtocolOptions;

    struct ConnectionLimits {
        control_frames: u32,
        requests: Option<u32>,
    }

    let mut web = pod(1);
    web["name"] = "web".into();
    web["networking"]["inbound"][0]["tags"] =
        json!({"kuma.io/service": "web", "kuma.io/protocol": "grpc"});
    web["networking"]["outbound"] = json!([{"port": 9000, "tags": {"kuma.io/service": SERVICE}}]);
    let config = configure([web]).config;

    let limits = |prefix: &str| {
        let (_, encoded) =
            config.clusters.iter().find(|(name, _)| name.starts_with(prefix)).unwrap();
        let cluster = Cluster::decode(&*encoded.any().value).unwrap();
        let options = cluster.typed_extension_protocol_options.values().next().unwrap();
        let options = http::HttpProtocolOptions::decode(&*options.value).unwrap();
        let Some(ExplicitHttpConfig(explicit)) = options.upstream_protocol_options else {
            panic!()
        };
        let Some(Http2ProtocolOptions(http2)) = explicit.protocol_config else { panic!() };

        let common = options.common_http_protocol_options.unwrap();
        ConnectionLimits {
            control_frames: http2.max_outbound_control_frames.unwrap().value,
            requests: common.max_requests_per_connection.map(|count| count.value),
        }
    };

    let remote = limits(SERVICE);
    assert!(remote.requests.unwrap() < remote.control_frames);
    let application = limits("application");
    assert_eq!(application.control_frames, 100_000);
    assert_eq!(application.requests, None);
}

#[test]
fn producer_cannot_accumulate_filter_chains() {
    let mut versions = std::collections::HashMap::new();
    let mut most_chains = 0;
    for seconds in 1..8 {
        let timeout =
            producer_policy("MeshTimeout", "idle", json!({"idleTimeout": format!("{seconds}s")}));
        let mut config = configure([timeout]).config;
        config.listeners.retain(|name, _| name.ends_with(":9000"));

        let mut session = Session::new();
        session.on_config(config, Versions::default());
        let request = message!(DeltaDiscoveryRequest {
            type_url: ResourceType::Listener.url(),
            initial_resource_versions: versions.clone(),
        });
        let sent = session.on_request(&request).unwrap().remove(0).resources.remove(0);
        assert_eq!(session.take_drained_outbounds(), versions.len());

        let listener = Listener::decode(&*sent.resource.unwrap().value).unwrap();
        most_chains = most_chains.max(listener.filter_chains.len());
        versions.insert(sent.name, sent.version);
    }
    assert_eq!(most_chains, 3);
}

/// Configures an ingress or an egress at the address of the second [`pod`].
fn configure_zone_proxy(kind: Kind, documents: impl IntoIterator<Item = Value>) -> ProxyConfig {
    let mut networking = json!({"address": "10.1.0.2", "port": 80});
    if kind == Kind::ZoneIngress {
        networking["advertisedAddress"] = "192.0.2.2".into();
        networking["advertisedPort"] = 80.into();
    }

    let own = json!({"type": kind.name(), "name": "edge", "networking": networking});
    let world = world([mtls_mesh(), own].into_iter().chain(documents));
    let proxy = Proxy::new(Key::new(kind, "", "edge"), cases::ZONE.into());
    higuma_xds::configure(&world, &proxy, cases::identity())
}

#[test]
fn tag_of_an_external_service_gives_a_namespace_no_control() {
    let tags = json!({"kuma.io/service": "partner", "k8s.kuma.io/namespace": "shop"});
    let partner = json!({
        "type": "ExternalService", "mesh": "default", "name": "partner",
        "tags": tags, "networking": {"address": "192.0.2.1:80"},
    });
    let egress = json!({"type": "ZoneEgress", "name": "edge", "networking": {"address": "10.1.0.2", "port": 80}});
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]);
    let targets = [
        json!({"kind": "MeshService", "name": "partner"}),
        json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "partner"}}),
    ];

    for uses_egress in [false, true] {
        let mut mesh = mtls_mesh();
        mesh["routing"] = json!({"zoneEgress": uses_egress});
        for target in &targets {
            let deny =
                policy("MeshTrafficPermission", "deny", json!({"targetRef": target, "from": from}));
            let world =
                world([mesh.clone(), partner.clone(), egress.clone(), in_namespace("shop", deny)]);

            let skipped =
                Vec::from_iter(world.skipped().map(|problem| problem.key.name().to_owned()));
            assert_eq!(skipped, ["deny"], "{target} with {}", mesh["routing"]);
        }
    }
}

#[test]
fn egress_writes_no_file_for_a_mesh() {
    let logs_at = |path: &str| {
        let spec =
            json!({"match": {"port": 80}, "endpoints": [{"address": "192.0.2.1", "port": 80}]});
        let target = json!({"kind": "MeshExternalService", "name": "partner"});
        let to = json!({"targetRef": target, "default": {"tcp": {}, "eventLogPath": path}});
        let documents = [
            policy("MeshExternalService", "partner", spec),
            policy("MeshHealthCheck", "check", json!({"to": [to]})),
        ];

        let config = configure_zone_proxy(Kind::ZoneEgress, documents).config;
        let mut clusters = config.resources(ResourceType::Cluster).values();
        clusters.any(|cluster| String::from_utf8_lossy(&cluster.any().value).contains(path))
    };

    assert!(logs_at("/dev/stdout"));
    assert!(!logs_at("/etc/higuma/egress.token"));
}

#[test]
fn egress_takes_a_bounded_part_of_the_cas_of_a_mesh() {
    let mut identity = cases::identity().clone();
    assert_eq!(identity.for_egress().ca_pem, identity.ca_pem);
    identity.ca_pem = identity.ca_pem.repeat(1000).into();

    let egress = json!({"type": "ZoneEgress", "name": "edge", "networking": {"address": "10.1.0.2", "port": 80}});
    let spec = json!({"match": {"port": 80}, "endpoints": [{"address": "192.0.2.1", "port": 80}]});
    let world = world([mtls_mesh(), egress, policy("MeshExternalService", "partner", spec)]);
    let proxy = Proxy::new(Key::new(Kind::ZoneEgress, "", "edge"), cases::ZONE.into());

    let configured = higuma_xds::configure(&world, &proxy, &identity);
    assert_eq!(skipped(&configured), ["default"]);
    assert!(configured.config.secrets.values().all(|secret| secret.any().value.len() < 65 << 10));
}

/// Returns a mesh with TCP external services, each of which adds about 200 kB of permissions to an egress.
fn mesh_with_large_permissions(name: &str, services: usize) -> Vec<Value> {
    let caller = |number| {
        let id = format!("spiffe://{name}/{number}-{}", "a".repeat(1000));
        json!({"spiffeID": {"type": "Exact", "value": id}})
    };
    let rule = json!({"default": {"allow": Value::from_iter((0..200).map(caller))}});
    let target = json!({"kind": "MeshExternalService", "labels": {"team": "all"}});
    let permission = json!({"targetRef": target, "rules": [rule]});
    let mut documents = vec![policy("MeshTrafficPermission", "many", permission)];
    for number in 0..services {
        let endpoint = json!({"address": "192.0.2.1", "port": 80});
        let spec = json!({"match": {"port": 80, "protocol": "tcp"}, "endpoints": [endpoint]});
        documents.push(policy("MeshExternalService", &format!("partner-{number}"), spec));
    }
    for document in &mut documents {
        document["mesh"] = name.into();
        document["labels"] = json!({"team": "all"});
    }

    let mut mesh = mtls_mesh();
    mesh["name"] = name.into();
    documents.push(mesh);
    documents
}

#[test]
fn only_the_largest_meshes_lose_services_to_the_size_of_the_egress_listener() {
    for (large_meshes, max_bytes) in
        [(&["a"][..], 10 << 20), (&["a", "b", "c", "y", "z"], 32 << 20)]
    {
        let mut documents = mesh_with_large_permissions("small", 5);
        for name in large_meshes {
            documents.extend(mesh_with_large_permissions(name, 60));
        }

        let configured = configure_zone_proxy(Kind::ZoneEgress, documents);
        let affected =
            BTreeSet::from_iter(configured.problems.iter().map(|problem| problem.key.mesh()));
        assert_eq!(Vec::from_iter(affected), large_meshes);
        assert!(
            configured
                .config
                .listeners
                .values()
                .all(|listener| listener.any().value.len() < max_bytes)
        );
    }
}

#[test]
fn egress_charges_each_external_service_for_the_cas_of_its_mesh() {
    let ca = String::from_utf8_lossy(&cases::identity().ca_pem);
    let trust = |name: &str, bytes: usize| {
        let bundle = json!({"type": "Pem", "pem": {"value": ca.repeat(bytes / ca.len())}});
        policy(
            "MeshTrust",
            name,
            json!({"trustDomain": "partner.example.com", "caBundles": [bundle]}),
        )
    };
    let served = |trust: Value| {
        let spec =
            json!({"match": {"port": 80}, "endpoints": [{"address": "192.0.2.1", "port": 80}]});
        let services = (0..200)
            .map(|number| policy("MeshExternalService", &format!("s{number}"), spec.clone()));
        configure_zone_proxy(Kind::ZoneEgress, services.chain([trust])).config.clusters.len()
    };

    assert_eq!(served(trust("small", 4 << 10)), 200);
    assert!(served(trust("large", 60 << 10)) < 150);
}

#[test]
fn undoing_an_unconfirmed_move_keeps_the_permissions_of_both_servers() {
    let mut proxy = Proxy::new(Key::new(Kind::ZoneEgress, "", "edge"), cases::ZONE.into());
    let mut session = Session::new();
    let mut move_to = |address: &str, caller: &str| {
        let egress = json!({"type": "ZoneEgress", "name": "edge", "networking": {"address": "10.1.0.2", "port": 80}});
        let service =
            json!({"match": {"port": 80}, "endpoints": [{"address": address, "port": 80}]});
        let permission = json!({
            "targetRef": {"kind": "MeshExternalService", "name": "partner"},
            "from": [{"targetRef": {"kind": "MeshService", "name": caller}, "default": {"action": "Allow"}}],
        });
        let world = world([
            mtls_mesh(),
            egress,
            policy("MeshExternalService", "partner", service),
            policy("MeshTrafficPermission", "partner", permission),
        ]);

        let configured = higuma_xds::configure(&world, &proxy, cases::identity());
        let (_, listener) = configured.config.listeners.first_key_value().unwrap();
        let listener = String::from_utf8_lossy(&listener.any().value).into_owned();
        session.on_config(configured.config, world.versions());
        proxy.moves.update(&configured.dependencies.state, None, &session);
        Vec::from_iter(["alice", "carol"].into_iter().filter(|name| listener.contains(name)))
    };

    assert_eq!(move_to("192.0.2.1", "alice"), ["alice"]);
    assert_eq!(move_to("192.0.2.2", "carol"), ["alice", "carol"]);
    assert_eq!(move_to("192.0.2.1", "alice"), ["alice", "carol"]);
}

#[test]
fn long_tags_do_not_lengthen_the_cluster_names_of_an_egress() {
    let tags = json!({"kuma.io/service": "partner", "a": "a".repeat(250), "b": "b".repeat(250)});
    let service = json!({
        "type": "ExternalService", "mesh": "default", "name": "partner",
        "tags": tags, "networking": {"address": "192.0.2.1:80"},
    });
    let clusters = configure_zone_proxy(Kind::ZoneEgress, [service]).config.clusters;
    assert_eq!(clusters.len(), 2);
    assert!(clusters.keys().all(|name| name.len() < 255));
}

/// Configures an egress with TCP `services`, whose permission names 100 tags with this `value`.
fn egress_with_tagged_callers(services: usize, value: &str) -> ProxyConfig {
    let sources = (0..100).map(|number| json!({"match": {format!("t{number}"): value}}));
    let permission = json!({
        "type": "TrafficPermission", "mesh": "default", "name": "many",
        "sources": Value::from_iter(sources), "destinations": [{"match": {"kuma.io/service": "*"}}],
    });
    let services = (0..services).map(|number| json!({
        "type": "ExternalService", "mesh": "default", "name": format!("s{number}"),
        "tags": {"kuma.io/service": format!("s{number}")}, "networking": {"address": "192.0.2.1:80"},
    }));
    configure_zone_proxy(Kind::ZoneEgress, services.chain([permission]))
}

#[test]
fn egress_charges_more_for_wildcards_in_permissions() {
    assert_eq!(egress_with_tagged_callers(400, "a").config.clusters.len(), 400);
    assert!(egress_with_tagged_callers(400, "*").config.clusters.len() < 320);
}

#[test]
fn egress_limits_the_permissions_that_it_compiles_for_handshakes() {
    let compiled = |services: usize| {
        let configured = egress_with_tagged_callers(services, "a");
        assert_eq!(skipped(&configured), [""; 0]);
        let (_, listener) = configured.config.listeners.first_key_value().unwrap();
        let chains = Listener::decode(&*listener.any().value).unwrap().filter_chains;
        let awaiting_handshakes =
            chains.iter().filter(|chain| chain.transport_socket_connect_timeout.is_some());
        assert_eq!(awaiting_handshakes.count(), services);

        String::from_utf8_lossy(&listener.any().value).matches("%CEL(").count()
    };
    assert_eq!(compiled(10), 10);
    assert!(compiled(100) < 90);
}

#[test]
fn repeated_ciphers_add_nothing_to_an_egress() {
    let egress = |count| {
        let conf = json!({"tlsCiphers": vec!["ECDHE-ECDSA-AES128-GCM-SHA256"; count]});
        let tls = policy("MeshTLS", "tls", json!({"rules": [{"default": conf}]}));
        let spec =
            json!({"match": {"port": 80}, "endpoints": [{"address": "192.0.2.1", "port": 80}]});
        configure_zone_proxy(
            Kind::ZoneEgress,
            [tls, policy("MeshExternalService", "partner", spec)],
        )
        .config
    };
    assert_eq!(egress(100), egress(1));
}

#[test]
fn cluster_has_no_more_priorities_than_envoy_accepts() {
    let endpoints =
        (1..=200).map(|port| json!({"address": "192.0.2.1", "port": port, "priority": port}));
    let spec = json!({"match": {"port": 80}, "endpoints": Value::from_iter(endpoints)});
    let stored = policy("MeshExternalService", "partner", spec);

    let document = higuma_model::Document::parse(stored.clone()).unwrap();
    let rejection = higuma_model::check(&document, false).unwrap_err();
    assert!(format!("{rejection:?}").contains("129 distinct priorities"));

    let config = configure_zone_proxy(Kind::ZoneEgress, [stored]).config;
    let cluster = config.clusters.values().next().unwrap();
    let localities =
        Cluster::decode(&*cluster.any().value).unwrap().load_assignment.unwrap().endpoints;
    assert_eq!(localities.iter().map(|locality| locality.priority).max(), Some(128));
}

#[test]
fn ingress_forwards_to_no_ingress() {
    let other = json!({
        "type": "ZoneIngress",
        "name": "north-1",
        "zone": "north",
        "networking": {"address": "10.2.0.1", "port": 1, "advertisedAddress": "10.1.0.3", "advertisedPort": 80},
        "availableServices": [{"mesh": "default", "instances": 1, "tags": {"kuma.io/service": SERVICE}}],
    });
    let config = configure_zone_proxy(Kind::ZoneIngress, [pod(1), pod(2), other]).config;
    let forwards_to = |address: &str| {
        config
            .endpoints
            .values()
            .any(|endpoints| String::from_utf8_lossy(&endpoints.any().value).contains(address))
    };
    assert!(forwards_to("10.1.0.1"));
    assert!(!forwards_to("10.1.0.2"));
    assert!(!forwards_to("10.1.0.3"));
}

#[test]
fn egress_charges_for_checking_every_address_of_a_name() {
    let conf = json!({"interval": "1h", "noTrafficInterval": "1h", "tcp": {}});
    let check = policy(
        "MeshHealthCheck",
        "check",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
    );
    let egress = |address: &str| {
        let endpoints =
            Value::from_iter((1..200).map(|port| json!({"address": address, "port": port})));
        let spec = json!({"match": {"port": 80}, "endpoints": endpoints});
        configure_zone_proxy(
            Kind::ZoneEgress,
            [policy("MeshExternalService", "wide", spec), check.clone()],
        )
    };
    assert_eq!(skipped(&egress("192.0.2.1")), [""; 0]);
    assert_eq!(skipped(&egress("wide.example.com")), ["check"]);
}

#[test]
fn egress_charges_for_the_certificates_of_checked_servers() {
    let conf = json!({"interval": "1h", "noTrafficInterval": "1h", "tcp": {}});
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": conf}]);
    let check = policy("MeshHealthCheck", "check", json!({"to": to}));
    let egress = |tls: Value| {
        let endpoints = (1..300).map(|port| json!({"address": "192.0.2.1", "port": port}));
        let spec =
            json!({"match": {"port": 80}, "endpoints": Value::from_iter(endpoints), "tls": tls});
        let service = policy("MeshExternalService", "wide", spec);
        configure_zone_proxy(Kind::ZoneEgress, [service, check.clone()])
    };

    assert_eq!(skipped(&egress(json!({"enabled": false}))), [""; 0]);
    let tls = json!({"enabled": true, "verification": {"mode": "SkipAll"}});
    assert_eq!(skipped(&egress(tls)), ["check"]);
}

#[test]
fn producer_pays_for_the_listeners_whose_timeouts_it_sets() {
    let mut client = pod(1);
    client["name"] = "web".into();
    let outbound = |port| json!({"port": port, "tags": {"kuma.io/service": SERVICE}});
    client["networking"]["outbound"] = (9000..9100).map(outbound).collect();
    let with = |conf| configure([client.clone(), producer_policy("MeshTimeout", "timeout", conf)]);

    assert_eq!(skipped(&with(json!({"http": {"requestTimeout": "7s"}}))), [""; 0]);
    assert_eq!(skipped(&with(json!({"idleTimeout": "7s"}))), ["timeout"]);
}

#[test]
fn producer_pays_for_the_headers_of_each_match() {
    let headers =
        Value::from_iter((0..16).map(|number| json!({"name": format!("x{number}"), "value": "a"})));
    let filters = json!([
        {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": headers}},
        {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"set": headers}},
    ]);
    let route = |filters: Value| {
        producer_route((0..4).map(|rule| {
            let matches = (0..50).map(
                |number| json!({"path": {"type": "Exact", "value": format!("/{rule}/{number}")}}),
            );
            json!({"matches": Value::from_iter(matches), "default": {"filters": filters}})
        }))
    };
    assert_eq!(skipped(&configure([route(json!([]))])), [""; 0]);
    assert_eq!(skipped(&configure([route(filters)])), ["route"]);
}

#[test]
fn subsets_of_routes_displace_no_health_check_at_the_egress() {
    let external = |name: &str| {
        let mut tags = Value::from_iter((0..8).map(|bit| (format!("t{bit}"), "a")));
        tags["kuma.io/service"] = name.into();
        json!({"type": "ExternalService", "mesh": "default", "name": name, "tags": tags,
            "networking": {"address": "example.com:80"}})
    };
    let select = |bits: usize| {
        let tags = (0..8).filter(|bit| bits & (1 << bit) != 0).map(|bit| (format!("t{bit}"), "a"));
        let mut rule = rule("Exact", &format!("/{bits}"));
        let backend =
            json!({"kind": "MeshServiceSubset", "name": "bank", "tags": Value::from_iter(tags)});
        rule["default"] = json!({"backendRefs": [backend]});
        rule
    };
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"tcp": {}}});
    let check = policy("MeshHealthCheck", "check", json!({"to": [to]}));

    let documents =
        [external("bank"), external("pay"), check, producer_route((1..200).map(select))];
    let egress = configure_zone_proxy(Kind::ZoneEgress, documents);
    assert_eq!(skipped(&egress), ["check"]);

    let pay = egress.config.clusters["external|pay{mesh=default}|"].any();
    assert_eq!(Cluster::decode(&*pay.value).unwrap().health_checks.len(), 1);
}
