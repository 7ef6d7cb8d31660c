//! The policies of the benchmarked mesh.

use serde_json::{Value, json};

use super::{MESH, service};

/// Number of services that have their own route, retry policy and permission.
pub(super) const SERVICES: usize = 100;

fn policy(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": MESH, "name": name, "spec": spec})
}

fn target(index: usize) -> Value {
    json!({"kind": "MeshService", "name": service(index)})
}

/// Number of services that also have one policy of each other kind.
const FULLY_CONFIGURED: usize = 10;

/// Returns the policies of one service.
pub(super) fn for_service(index: usize) -> Vec<Value> {
    let others = (index < FULLY_CONFIGURED).then(|| other_kinds(index)).into_iter().flatten();
    [route(index, 0), retry(index), permission(index)].into_iter().chain(others).collect()
}

fn other_kinds(index: usize) -> [Value; 12] {
    let to = |conf: Value| json!({"to": [{"targetRef": target(index), "default": conf}]});
    let own = json!({"kind": "MeshSubset", "tags": {"kuma.io/service": service(index)}});
    let inbound = |conf: Value| json!({"targetRef": own, "rules": [{"default": conf}]});
    let whole = |conf: Value| json!({"targetRef": own, "default": conf});
    let patch = json!({"operation": "Patch", "match": {"origin": "inbound"}, "value": "perConnectionBufferLimitBytes: 65536"});
    let collector =
        json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": "192.0.2.1:4317"}});
    [
        ("MeshCircuitBreaker", to(json!({"connectionLimits": {"maxRequests": 500}}))),
        ("MeshHealthCheck", to(json!({"http": {"path": "/health"}}))),
        ("MeshLoadBalancingStrategy", to(json!({"loadBalancer": {"type": "LeastRequest"}}))),
        (
            "MeshRateLimit",
            inbound(json!({"local": {"http": {"requestRate": {"num": 100, "interval": "1s"}}}})),
        ),
        (
            "MeshFaultInjection",
            inbound(json!({"http": [{"abort": {"httpStatus": 503, "percentage": 1}}]})),
        ),
        (
            "MeshAccessLog",
            inbound(json!({"backends": [{"type": "File", "file": {"path": "/dev/stdout"}}]})),
        ),
        ("MeshTLS", inbound(json!({"mode": "Strict"}))),
        ("MeshTrace", whole(json!({"backends": [collector]}))),
        (
            "MeshMetric",
            whole(json!({"backends": [{"type": "Prometheus", "prometheus": {"port": 5670}}]})),
        ),
        ("MeshPassthrough", whole(json!({"passthroughMode": "None"}))),
        ("MeshProxyPatch", whole(json!({"appendModifications": [{"cluster": patch}]}))),
        (
            "MeshExternalService",
            json!({"match": {"port": 80}, "endpoints": [{"address": "192.0.2.1", "port": 80}]}),
        ),
    ]
    .map(|(kind, spec)| policy(kind, &service(index), spec))
}

/// Returns a route that sends `revision` in a header. Its backend is the service itself, so it
/// adds no cluster.
pub(super) fn route(index: usize, revision: u16) -> Value {
    let header = json!({"name": "x-revision", "value": revision.to_string()});
    let rules = json!([
        {
            "matches": [{"headers": [{"type": "Exact", "name": "x-canary", "value": "true"}]}],
            "default": {"backendRefs": [target(index)]},
        },
        {
            "matches": [{"path": {"type": "PathPrefix", "value": "/api"}}],
            "default": {
                "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [header]}}],
                "backendRefs": [target(index)],
            },
        },
    ]);
    let spec = json!({"to": [{"targetRef": target(index), "rules": rules}]});
    policy("MeshHTTPRoute", &service(index), spec)
}

fn retry(index: usize) -> Value {
    let http = json!({"numRetries": 3, "perTryTimeout": "2s", "retryOn": ["5xx"]});
    let spec = json!({"to": [{"targetRef": target(index), "default": {"http": http}}]});
    policy("MeshRetry", &service(index), spec)
}

fn permission(index: usize) -> Value {
    let from = json!([
        {"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}},
        {"targetRef": target(index + 1), "default": {"action": "Deny"}},
    ]);
    policy(
        "MeshTrafficPermission",
        &service(index),
        json!({"targetRef": target(index), "from": from}),
    )
}

/// Returns a policy that changes every route of every proxy.
pub(super) fn mesh_wide_timeout(minutes: u16) -> Value {
    let default = json!({"http": {"requestTimeout": format!("{minutes}m")}});
    policy(
        "MeshTimeout",
        "all",
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": default}]}),
    )
}
