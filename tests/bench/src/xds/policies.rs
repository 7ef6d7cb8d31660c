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

/// Returns the policies of one service.
pub(super) fn for_service(index: usize) -> [Value; 3] {
    [route(index, 0), retry(index), permission(index)]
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
