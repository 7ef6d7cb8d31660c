//! Policies for mesh `default` that several tests apply.

use serde_json::json;

/// Returns a replacement for [`crate::ALLOW_ALL`] that allows traffic only to `destination`.
pub fn permission(destination: &str) -> String {
    let policy = json!({
        "type": "TrafficPermission", "mesh": "default", "name": "allow-all",
        "sources": [{"match": {"kuma.io/service": "*"}}],
        "destinations": [{"match": {"kuma.io/service": destination}}],
    });
    policy.to_string()
}

/// Returns a TrafficRoute named `service` that splits its traffic by weighted values of `tag`.
pub fn route(service: &str, tag: &str, weights: &[(&str, u32)]) -> String {
    let split = weights.iter().map(|(value, weight)| {
        json!({"weight": weight, "destination": {"kuma.io/service": service, tag: value}})
    });
    let policy = json!({
        "type": "TrafficRoute", "mesh": "default", "name": service,
        "sources": [{"match": {"kuma.io/service": "*"}}],
        "destinations": [{"match": {"kuma.io/service": service}}],
        "conf": {"split": split.collect::<Vec<_>>()},
    });
    policy.to_string()
}
