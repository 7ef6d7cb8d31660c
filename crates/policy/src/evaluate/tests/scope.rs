//! The proxies that the policies of a zone or namespace reach.

use super::*;

fn timeout(head: &str, to: &str, seconds: u8) -> String {
    format!(
        "MeshTimeout {head}: {{to: [{{targetRef: {to}, default: {{http: {{requestTimeout: {seconds}s}}}}}}]}}"
    )
}

fn client(policies: &[&str], zone: &'static str, namespace: &str) -> Fixture {
    Fixture { zone, ..Fixture::new(policies) }.label(NAMESPACE_LABEL, namespace)
}

#[test]
fn consumer_overrides_producer_only_in_its_namespace() {
    let policies = [
        &*timeout("defaults zone=east namespace=kuma-system", "{kind: Mesh}", 15),
        &timeout("promise zone=east namespace=backend", "{kind: MeshService, name: backend}", 2),
        &timeout(
            "hurry zone=east namespace=shop",
            "{kind: MeshService, name: backend, namespace: backend}",
            1,
        ),
    ];
    for service in ["backend", "backend_backend_svc_80"] {
        for (zone, namespace, expected) in
            [("east", "shop", 1), ("east", "bank", 2), ("west", "shop", 2)]
        {
            let timeout = client(&policies, zone, namespace).request_timeout(service);
            assert_eq!(timeout, Some(expected), "{service} from {namespace} in {zone}");
        }
    }
    assert_eq!(client(&policies, "east", "shop").request_timeout("cache"), Some(15));
    assert_eq!(client(&policies, "west", "shop").request_timeout("cache"), None);
}

#[test]
fn producer_cannot_configure_foreign_service() {
    for (head, name, service) in [
        ("a zone=east namespace=evil", "backend", "backend"),
        ("a zone=east namespace=evil", "backend", "backend_backend_svc_80"),
        ("a zone=east namespace=evil", "ghost", "ghost"),
        ("a zone=west namespace=backend", "backend", "backend"),
        ("a zone=west namespace=backend", "backend_backend_svc_80", "backend_backend_svc_80"),
    ] {
        let policy = timeout(head, &format!("{{kind: MeshService, name: {name}}}"), 1);
        assert_eq!(client(&[&policy], "east", "shop").request_timeout(service), None, "{policy}");
    }
}

#[test]
fn producer_does_not_reach_the_instances_of_another_zone() {
    const TWIN: &str = "{kind: MeshService, name: twin}";
    let north = timeout("a zone=north namespace=twin", TWIN, 1);
    let from_west = |policies: &[&str]| client(policies, "west", "shop").request_timeout("twin");

    assert_eq!(from_west(&[&north]), None);
    assert_eq!(from_west(&[&north, &timeout("a zone=east namespace=twin", TWIN, 2)]), None);
    assert_eq!(from_west(&[&north, &timeout("a zone=east namespace=twin", TWIN, 1)]), Some(1));

    let (_, report) = client(&[&north], "west", "shop").outbound("twin");
    assert!(report.notes[0].message.contains("also runs in zone east"), "{:?}", report.notes);
}

#[test]
fn zone_policy_overrides_global_one_in_its_zone() {
    let policies = [&*timeout("a", "{kind: Mesh}", 1), &timeout("b zone=east", "{kind: Mesh}", 2)];
    let timeouts =
        ["east", "west"].map(|zone| client(&policies, zone, "shop").request_timeout("x"));
    assert_eq!(timeouts, [Some(2), Some(1)]);
}

#[test]
fn workload_owner_reaches_only_its_namespace() {
    let policy = [
        "MeshTrafficPermission a namespace=shop: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}",
    ];
    let is_open = |fixture: Fixture| !fixture.inbound(0).0.access.allowed().is_empty();
    assert!(is_open(client(&policy, "east", "shop")));
    assert!(!is_open(client(&policy, "east", "bank")) && !is_open(Fixture::new(&policy)));
}

#[test]
fn producer_cannot_access_client_hosts() {
    let file = |path, text| {
        format!("{{type: File, file: {{path: {path}, format: {{type: Plain, plain: '{text}'}}}}}}")
    };
    let policy = |head, backend: &str| {
        format!(
            "MeshAccessLog {head}: {{to: [{{targetRef: {{kind: MeshService, name: backend}}, \
             default: {{backends: [{backend}]}}}}]}}"
        )
    };
    let audit = policy("audit", &file("/var/log/audit", "a"));
    for (backend, expected) in [
        (file("/etc/profile", "a"), "/var/log/audit"),
        (file("/dev/stdout", "%ENVIRONMENT(KEY)%"), "/var/log/audit"),
        (file("/dev/stdout", "a\n\n  b"), "/var/log/audit"),
        ("{type: Tcp, tcp: {address: '127.0.0.1:6379'}}".to_owned(), "/var/log/audit"),
        (file("/dev/stdout", "b"), "/dev/stdout"),
    ] {
        let producer = policy("a zone=east namespace=backend", &backend);
        let (plan, _) = client(&[&audit, &producer], "west", "shop").outbound("backend");
        let [log] = &plan.logs[..] else { panic!("{plan:?}") };
        assert!(
            matches!(&log.sink, crate::plan::LogSink::File(path, _) if path == expected),
            "{backend}"
        );
    }
}

#[test]
fn producer_cannot_rewrite_requests_for_foreign_backend() {
    let route = |head, conf| {
        format!(
            "MeshHTTPRoute {head}: {{to: [{{targetRef: {{kind: MeshService, name: evil}}, \
             rules: [{{matches: [{{}}], default: {{{conf}}}}}]}}]}}"
        )
    };
    let moved = route("moved", "backendRefs: [{kind: MeshService, name: billing}]");
    let rewrite = route(
        "a zone=east namespace=evil",
        "filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /admin}}}]",
    );
    let routes = |policies: &[&str]| client(policies, "east", "shop").outbound("evil").0.routes;
    let action = |policies: &[&str]| routes(policies).pop().unwrap().action;
    assert_ne!(action(&[&rewrite]), action(&[]));
    assert_eq!(action(&[&moved, &rewrite]), action(&[&moved]));
}

#[test]
fn large_retry_is_not_repeated_on_many_routes() {
    let to = "targetRef: {kind: MeshService, name: backend}";
    let header = format!("{{name: a, type: Exact, value: {}}}", "x".repeat(4000));
    let retry = format!(
        "MeshRetry a: {{to: [{{{to}, default: {{http: {{retriableRequestHeaders: [{}]}}}}}}]}}",
        vec![header; 8].join(",")
    );
    for (count, is_applied) in [(4, true), (128, false)] {
        let rule =
            |n| format!("{{matches: [{{path: {{type: Exact, value: /{n}}}}}], default: {{}}}}");
        let rules: Vec<_> = (0..count).map(rule).collect();
        let route = format!("MeshHTTPRoute a: {{to: [{{{to}, rules: [{}]}}]}}", rules.join(","));
        let (plan, report) = Fixture::new(&[&route, &retry]).outbound("backend");
        assert_eq!(plan.routes[1].retries[0].is_from_policy, is_applied);
        assert_eq!(report.notes.len(), usize::from(!is_applied));
    }
}

#[test]
fn producer_cannot_send_clients_to_foreign_service() {
    let backends =
        "backendRefs: [{kind: MeshService, name: billing}, {kind: MeshService, name: evil}]";
    let mirror =
        "{type: RequestMirror, requestMirror: {backendRef: {kind: MeshService, name: billing}}}";
    for (kind, rule) in [
        ("MeshTCPRoute", format!("default: {{{backends}}}")),
        ("MeshHTTPRoute", format!("matches: [{{}}], default: {{{backends}, filters: [{mirror}]}}")),
    ] {
        let policy = format!(
            "{kind} a zone=east namespace=evil: {{to: [{{targetRef: {{kind: MeshService, name: evil}}, \
             rules: [{{{rule}}}]}}]}}"
        );
        let (plan, report) = client(&[&policy], "east", "shop").outbound("evil");
        assert!(plan.destinations().map(|to| &*to.service).eq(["evil"]), "{plan:?}");
        assert!(notes(&report)[0].contains("does not run in the namespace"));
    }
}

#[test]
fn reference_to_system_namespace_finds_route_without_namespace() {
    let route = "MeshHTTPRoute api: {to: [{targetRef: {kind: MeshService, name: backend}, \
                 rules: [{matches: [{}], default: {}}]}]}";
    for (namespace, expected) in [("kuma-system", Some(1)), ("shop", None)] {
        let to = format!("{{kind: MeshHTTPRoute, name: api, namespace: {namespace}}}");
        let fixture = Fixture::new(&[route, &timeout("a", &to, 1)]);
        assert_eq!(fixture.request_timeout("backend"), expected, "{namespace}");
    }
}

#[test]
fn producer_cannot_take_over_local_service_of_another_namespace() {
    let policy = timeout("a zone=east namespace=shared", "{kind: MeshService, name: shared}", 1);
    let timeout = |zone| client(&[&policy], zone, "shop").request_timeout("shared");
    assert_eq!(["east", "west", "north"].map(timeout), [Some(1), None, Some(1)]);
}

#[test]
fn producer_cannot_displace_consumer_by_exceeding_limit() {
    let route = |head: &str, count: usize| {
        let path = |n| format!("{{path: {{type: Exact, value: /{}{n}}}}}", &head[..1]);
        let rule =
            |n| format!("{{matches: [{}, {}], default: {{}}}}", path(2 * n), path(2 * n + 1));
        format!(
            "MeshHTTPRoute {head}: {{to: [{{targetRef: {{kind: MeshService, name: evil, namespace: \
             evil}}, rules: [{}]}}]}}",
            (0..count).map(rule).collect::<Vec<_>>().join(",")
        )
    };
    let policies =
        [&*route("p zone=east namespace=evil", 256), &route("c zone=east namespace=shop", 1)];
    let (plan, report) = client(&policies, "east", "shop").outbound("evil");
    assert_eq!(&*plan.routes[1].rule.as_ref().unwrap().policy.name, "c");
    assert_eq!(&*report.notes[0].policy.name, "p");
}

#[test]
fn producer_cannot_exhaust_client_memory_with_retries() {
    let kind = KINDS.into_iter().find(|kind| kind.name == "MeshRetry").unwrap();
    for (protocol, count) in [("http", 1000), ("http", 1001), ("grpc", u32::MAX)] {
        let conf = format!("{{{protocol}: {{numRetries: {count}}}}}");
        let spec = yaml(&format!("{{to: [{{targetRef: {{kind: Mesh}}, default: {conf}}}]}}"));
        let (name, labels) = ("a", &Labels::new());
        let meta = Metadata { name, stored_name: name, origin: Origin::Global, labels, created: 0 };
        assert_eq!(Policy::new(kind, meta, &spec.to_string().into()).is_ok(), count == 1000);
    }
}

#[test]
fn route_redirects_each_service_only_to_the_backends_of_its_item() {
    let item = |name: &str| {
        let rule =
            format!("{{default: {{backendRefs: [{{kind: MeshService, name: new-{name}}}]}}}}");
        format!("{{targetRef: {{kind: MeshService, name: {name}}}, rules: [{rule}]}}")
    };
    let route = format!("MeshTCPRoute a: {{to: [{}, {}]}}", item("db"), item("cache"));

    let fixture = Fixture::new(&[&route]);
    assert_eq!(fixture.policies.values().next().unwrap().redirections().count(), 2);
}
