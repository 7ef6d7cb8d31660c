//! Resources that several tests use. They belong to mesh `default` unless stated otherwise.

use higuma_lab::{ALLOW_ALL, MTLS_MESH, Workload, port};
use serde_json::{Value, json};

/// Joins documents into one YAML stream.
pub fn yaml_stream(documents: &[Value]) -> String {
    documents.iter().map(|document| format!("---\n{document}\n")).collect()
}

/// Returns a replacement for [`ALLOW_ALL`] that allows traffic only to `destination`.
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

/// Returns a Mesh named `name` with built-in mTLS, and a permission that allows all its traffic.
pub fn open_mesh(name: &str) -> String {
    format!("{MTLS_MESH}---\n{ALLOW_ALL}").replace("default", name)
}

/// Returns a delegated gateway, which has no inbound, with an outbound to each of `upstreams`.
pub fn gateway(name: &str, upstreams: &[&str]) -> Workload {
    let outbounds = upstreams.iter().zip(port::OUTBOUND..).map(|(service, port)| {
        json!({"address": "$LOCAL", "port": port, "tags": {"kuma.io/service": service}})
    });
    let document = json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": {
        "address": "$ADDRESS", "outbound": outbounds.collect::<Vec<_>>(),
        "gateway": {"type": "DELEGATED", "tags": {"kuma.io/service": name}},
    }});
    let workload = Workload::new(name).dataplane(document).without_app();
    upstreams.iter().copied().fold(workload, Workload::upstream)
}
