//! Resources that Kuma generates automatically. Skipping them loses no user configuration.

use higuma_model::ReservedSecret;
use serde_json::{Value, json};

use super::entry::Entry;

const HOSTNAME_GENERATORS: [&str; 7] = [
    "local-mesh-external-service",
    "local-universal-mesh-service",
    "synced-headless-kube-mesh-service",
    "synced-kube-mesh-service",
    "synced-mesh-external-service",
    "synced-mesh-multi-zone-service",
    "synced-universal-mesh-service",
];

const GLOBAL_SECRETS: [&str; 6] = [
    "admin-user-token",
    "envoy-admin-ca",
    "inter-cp-ca",
    "user-token-",
    "zone-ingress-token-",
    "zone-token-",
];

const TOKENS_REASON: &str = "Kuma's tokens and internal keys are not used here: issue new tokens";
const DEFAULT_REASON: &str = "Kuma default; Higuma's built-in behavior applies";

/// Returns the reason for skipping a resource, if any.
pub(super) fn skip_reason(entry: &Entry) -> Option<&'static str> {
    let (mesh, name, spec) = (entry.mesh(), entry.name(), &entry.body["spec"]);
    // Copies have a hash or a namespace after the name.
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    match entry.kind() {
        kind if kind.ends_with("Insight") => Some("status, not configuration"),
        "Dataplane" | "ZoneIngress" | "ZoneEgress" => Some("registered by the proxy"),
        "Zone" if entry.body["enabled"] != false => Some("created when the zone connects"),
        "GlobalSecret" if has_prefix(&GLOBAL_SECRETS) => Some(TOKENS_REASON),
        "Secret" => match ReservedSecret::from_name(mesh, name)? {
            ReservedSecret::Ca => {
                name.contains(".ca-builtin-").then_some("the mesh does not use this CA")
            }
            ReservedSecret::TokenKey | ReservedSecret::TokenRevocations => Some(TOKENS_REASON),
        },
        "MeshService" | "Workload" => {
            entry.label("kuma.io/managed-by").map(|_| "Kuma generates it from proxies")
        }
        "HostnameGenerator" if has_prefix(&HOSTNAME_GENERATORS) => Some(DEFAULT_REASON),
        "MeshRetry" if has_prefix(&["mesh-retry-all-"]) && *spec == default_retry() => {
            Some(DEFAULT_REASON)
        }
        "MeshCircuitBreaker"
            if has_prefix(&["mesh-circuit-breaker-all-"]) && *spec == default_limits() =>
        {
            Some(DEFAULT_REASON)
        }
        _ => None,
    }
}

fn default_retry() -> Value {
    let back_off = json!({"baseInterval": "25ms", "maxInterval": "250ms"});
    let requests = json!({"backOff": back_off, "numRetries": 5, "perTryTimeout": "16s"});
    mesh_wide(json!({"grpc": requests, "http": requests, "tcp": {"maxConnectAttempt": 5}}))
}

pub(super) fn default_limits() -> Value {
    mesh_wide(json!({"connectionLimits":
        {"maxConnections": 1024, "maxPendingRequests": 1024, "maxRequests": 1024, "maxRetries": 3}}))
}

fn mesh_wide(conf: Value) -> Value {
    json!({"targetRef": {"kind": "Mesh"}, "to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]})
}
