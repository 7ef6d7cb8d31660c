//! Resources that Kuma generates automatically. Skipping them loses no user configuration.

use higuma_model::ReservedSecret;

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

const INTERNAL_REASON: &str = "Higuma has its own user and zone tokens, and internal keys";
const TOKENS_REASON: &str = "only its public key or token IDs are imported, with --keep-tokens";
const DEFAULT_REASON: &str = "Kuma default; Higuma's built-in behavior applies";

/// Returns the reason for skipping a resource, if any.
pub(super) fn skip_reason(entry: &Entry) -> Option<&'static str> {
    let (mesh, name) = (entry.mesh(), entry.name());
    // Copies have a hash or a namespace after the name.
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    match entry.kind() {
        kind if kind.ends_with("Insight") => Some("status, not configuration"),
        "Dataplane" | "ZoneIngress" | "ZoneEgress" => Some("registered by the proxy"),
        "Zone" if entry.body["enabled"] != false => Some("created when the zone connects"),
        "GlobalSecret" if has_prefix(&GLOBAL_SECRETS) => Some(INTERNAL_REASON),
        "GlobalSecret" if has_prefix(&["dataplane-token-"]) => Some(TOKENS_REASON),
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
        _ => None,
    }
}
