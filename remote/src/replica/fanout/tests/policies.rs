//! Policies of every kind, for the services `a`, `b` and `c_shop_svc_80`.

use higuma_model::{Document, Key, Kind, Labels, Owner, Resource, Spec};
use serde_json::{Value, json};

pub(super) const NAMESPACE_LABEL: &str = "k8s.kuma.io/namespace";
pub(super) const SHOP_SERVICE: &str = "c_shop_svc_80";

pub(super) fn policy(kind: Kind, name: &str, spec: Value) -> Resource {
    let Value::Object(spec) = spec else { panic!("a spec is an object") };
    let (mesh, labels) = ("default".to_owned(), Labels::new());
    let document = Document { kind, mesh, name: name.to_owned(), labels, spec };
    let spec: Spec = higuma_model::check(&document, true).expect("valid policy").spec;
    let base = higuma_model::testing::mesh("default").resource(Owner::Global, 1);
    Resource { key: Key::new(kind, "default", name), spec, ..base }
}

pub(super) fn in_shop(mut resource: Resource) -> Resource {
    resource.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
    resource
}

fn service(name: &str) -> Value {
    json!({"kind": "MeshService", "name": name})
}

/// Returns the spec of a route that sends the requests to `to` under `prefix` to `backend`.
pub(super) fn http_route(to: &str, prefix: &str, backend: &Value) -> Value {
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
        "default": {"backendRefs": [backend]}});
    json!({"to": [{"targetRef": service(to), "rules": [rule]}]})
}

fn routes() -> Vec<Resource> {
    let subset = json!({"kind": "MeshServiceSubset", "name": "a", "tags": {"version": "2"}});
    let mut all = Vec::new();
    for to in ["a", "b", "c", SHOP_SERVICE] {
        for backend in [service("a"), service("b"), service(SHOP_SERVICE), subset.clone()] {
            for (name, prefix) in [("route", "/x"), ("route", "/y"), ("other", "/x")] {
                all.push(policy(Kind::MeshHTTPRoute, name, http_route(to, prefix, &backend)));
            }
            let rules = json!([{"default": {"backendRefs": [backend]}}]);
            let spec = json!({"to": [{"targetRef": service(to), "rules": rules}]});
            all.push(policy(Kind::MeshTCPRoute, "route", spec));
        }
    }
    all
}

fn settings() -> Vec<Resource> {
    let omit = json!([{"predicate": "OmitHostsWithTags", "tags": {"version": "1"}}]);
    let file = json!({"type": "File", "file": {"path": "/dev/stdout"}});
    let otel = json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": "otel"}});
    let (mesh, route) =
        (json!({"kind": "Mesh"}), json!({"kind": "MeshHTTPRoute", "name": "route"}));
    let subset = json!({"kind": "MeshSubset", "tags": {"version": "1"}});
    let mut all = Vec::new();
    for (kind, conf, is_for_routes) in [
        (Kind::MeshRetry, json!({"http": {"numRetries": 3}}), true),
        (Kind::MeshRetry, json!({"http": {"hostSelection": omit}}), true),
        (Kind::MeshRetry, json!({"tcp": {"maxConnectAttempt": 2}}), false),
        (Kind::MeshTimeout, json!({"http": {"requestTimeout": "3s"}}), true),
        (Kind::MeshTimeout, json!({"connectionTimeout": "3s", "idleTimeout": "4s"}), false),
        (Kind::MeshAccessLog, json!({"backends": [file]}), true),
        (Kind::MeshAccessLog, json!({"backends": [otel]}), true),
    ] {
        let services = ["a", "b", "c", SHOP_SERVICE].map(service);
        let mut targets: Vec<_> = services.iter().map(|to| (&mesh, to)).collect();
        targets.extend([(&mesh, &mesh), (&subset, &services[0])]);
        targets.extend(is_for_routes.then_some((&mesh, &route)));
        targets.extend((is_for_routes && kind != Kind::MeshAccessLog).then_some((&route, &mesh)));
        for (top, to) in targets {
            let spec = json!({"targetRef": top, "to": [{"targetRef": to, "default": conf}]});
            all.push(policy(kind, "settings", spec));
        }
    }
    for top in [&mesh, &subset] {
        let from = json!([{"targetRef": service("a"), "default": {"action": "Allow"}}]);
        all.push(policy(
            Kind::MeshTrafficPermission,
            "in",
            json!({"targetRef": top, "from": from}),
        ));
        let rules = json!([{"default": {"backends": [otel]}}]);
        all.push(policy(Kind::MeshAccessLog, "in", json!({"targetRef": top, "rules": rules})));
    }
    all
}

fn legacy() -> Vec<Resource> {
    let tags = |service: &str| json!({"kuma.io/service": service});
    let rule = json!({"match": {"path": {"prefix": "/x"}}, "destination": tags("b")});
    let mut all = Vec::new();
    for (kind, conf) in [
        (Kind::Retry, json!({"http": {"numRetries": 2}, "tcp": {"maxConnectAttempts": 3}})),
        (Kind::Timeout, json!({"connectTimeout": "2s"})),
        (Kind::Timeout, json!({"http": {"requestTimeout": "2s"}})),
        (Kind::TrafficLog, json!({})),
        (Kind::TrafficRoute, json!({"destination": tags("*"), "http": [rule]})),
        (Kind::TrafficRoute, json!({"destination": tags("a"), "loadBalancer": {"random": {}}})),
    ] {
        for (from, to) in [("*", "*"), ("*", "a"), ("*", "b"), ("*", SHOP_SERVICE), ("a", "b")] {
            let spec = json!({"sources": [{"match": tags(from)}],
                "destinations": [{"match": tags(to)}], "conf": conf});
            all.push(policy(kind, "legacy", spec));
        }
    }
    all
}

/// Returns each policy as the global's and, unless it is a legacy one, as a zone's. In a namespace,
/// its targets make it a producer, consumer or workload owner.
pub(super) fn candidates() -> Vec<Resource> {
    let mut all = legacy();
    for policy in routes().into_iter().chain(settings()) {
        let [east, west] =
            ["east", "west"].map(|zone| Resource { owner: Owner::zone(zone), ..policy.clone() });
        all.extend([policy.clone(), policy, in_shop(east.clone()), east, in_shop(west)]);
    }
    all
}
