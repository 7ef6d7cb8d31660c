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
    let backends = [
        file("/etc/profile", "a"),
        file("/dev/stdout", "%ENVIRONMENT(KEY)%"),
        "{type: Tcp, tcp: {address: '127.0.0.1:6379'}}".to_owned(),
        file("/dev/stdout", "b"),
    ];
    let policy = format!(
        "MeshAccessLog a zone=east namespace=backend: {{to: [{{targetRef: {{kind: MeshService, name: \
         backend}}, default: {{backends: [{}]}}}}]}}",
        backends.join(",")
    );
    let (plan, report) = client(&[&policy], "west", "shop").outbound("backend");
    assert_eq!((plan.logs.len(), report.notes.len()), (1, 1));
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
