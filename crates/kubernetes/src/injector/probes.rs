//! Redirection of the kubelet's requests to the agent. The kubelet has no workload certificate, so it
//! cannot reach an application under strict mTLS. The agent makes only the requests declared here.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::{Value, json};

use crate::api::{items, port, text};
use crate::dataplane::{EXCLUDE_INBOUND_PORTS, port_ranges};

/// The timeout for a lifecycle hook, which has none of its own.
const HOOK_TIMEOUT_SECONDS: u64 = 3600;
/// The default of `terminationGracePeriodSeconds`.
const DEFAULT_GRACE_SECONDS: u64 = 30;
/// The longest that the agent waits for callers.
pub(super) const MAX_HOOK_SECONDS: u64 = 17;

const ID_BYTES: usize = 18;

/// The places in a container that may hold a request to it.
pub(super) const HANDLERS: [&str; 5] = [
    "/startupProbe",
    "/readinessProbe",
    "/livenessProbe",
    "/lifecycle/postStart",
    "/lifecycle/preStop",
];

/// Points the pod's probes and hooks at the agent, and returns the requests to make for them. With
/// `waits_for_drain`, a server is not terminated until its callers have stopped sending requests, or
/// half of its grace period has passed. That time is added to the period, so the server keeps all of it.
/// The agent recognizes the kubelet by the paths, which are derived from `secret`.
///
/// # Errors
/// Fails if a port is unknown or is the agent's own.
pub(super) fn rewrite(
    pod: &mut Value,
    agent_port: u16,
    waits_for_drain: bool,
    secret: &str,
) -> Result<Vec<Value>> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let is_server = matches!(text(&pod["spec"]["restartPolicy"]), "" | "Always");
    let grace = pod["spec"]["terminationGracePeriodSeconds"].as_u64();
    let drain_seconds =
        u32::try_from(grace.unwrap_or(DEFAULT_GRACE_SECONDS) / 2).unwrap_or(u32::MAX);
    let waits_for_drain = waits_for_drain && is_server && drain_seconds > 0;
    let excluded = port_ranges(text(&pod["metadata"]["annotations"][EXCLUDE_INBOUND_PORTS]));
    let mut requests = Vec::new();
    let mut has_drain_hook = false;
    for list in ["initContainers", "containers"] {
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let ports = items(&container["ports"]).to_vec();
            ensure!(
                ports.iter().all(|it| it["containerPort"] != agent_port || it["protocol"] == "UDP"),
                "the sidecar needs port {agent_port}: choose another with the annotation \
                 kuma.io/application-probe-proxy-port"
            );
            let mut drain_path = format!("/drained?timeout={drain_seconds}");
            for pointer in HANDLERS {
                let Some(handler) = container.pointer_mut(pointer) else { continue };
                let request = take_request(handler, &ports, &excluded).context(pointer)?;
                let Some(mut request) = request else { continue };
                ensure!(
                    request["port"] != agent_port,
                    "{pointer}: the sidecar needs port {agent_port}"
                );
                if pointer == "/livenessProbe" {
                    drain_path += &format!("&liveness={}", requests.len());
                }
                let id = request_id(&key, requests.len());
                handler["httpGet"] = json!({"path": format!("/probes/{id}"), "port": agent_port});
                request["id"] = id.into();
                requests.push(request);
            }
            let has_hook = container.pointer("/lifecycle/preStop").is_some_and(|it| !it.is_null());
            if waits_for_drain && list == "containers" && !has_hook {
                container["lifecycle"]["preStop"] =
                    json!({"httpGet": {"path": drain_path, "port": agent_port}});
                has_drain_hook = true;
            }
        }
    }

    if has_drain_hook {
        let own = grace.unwrap_or(DEFAULT_GRACE_SECONDS);
        let total = own.saturating_add(MAX_HOOK_SECONDS.min(drain_seconds.into()));
        pod["spec"]["terminationGracePeriodSeconds"] = total.into();
    }
    Ok(requests)
}

/// Removes a handler's request to the pod, and returns it in the agent's format. The kubelet itself reaches an
/// `excluded` port.
fn take_request(
    handler: &mut Value,
    ports: &[Value],
    excluded: &[RangeInclusive<u16>],
) -> Result<Option<Value>> {
    let is_to_pod =
        |name: &&str| handler[*name].is_object() && text(&handler[*name]["host"]).is_empty();
    let Some(name) = ["httpGet", "tcpSocket", "grpc"].into_iter().find(is_to_pod) else {
        return Ok(None);
    };
    let action = handler[name].clone();
    let named = || port(&ports.iter().find(|it| it["name"] == action["port"])?["containerPort"]);
    let number =
        port(&action["port"]).or_else(named).or_else(|| text(&action["port"]).parse().ok());
    let number = number.with_context(|| format!("the container has no port {}", action["port"]))?;
    if excluded.iter().any(|range| range.contains(&number)) {
        return Ok(None);
    }
    if let Some(fields) = handler.as_object_mut() {
        fields.remove(name);
    }

    let protocol = match name {
        "httpGet" if action["scheme"] == "HTTPS" => "https",
        "httpGet" => "http",
        "tcpSocket" => "tcp",
        _ => "grpc",
    };
    let headers =
        items(&action["httpHeaders"]).iter().map(|it| json!([it["name"], text(&it["value"])]));
    Ok(Some(json!({
        "protocol": protocol,
        "port": number,
        "path": action["path"].as_str().or_else(|| action["service"].as_str()).unwrap_or_default(),
        "headers": headers.collect::<Value>(),
        "timeout": handler["timeoutSeconds"].as_u64().unwrap_or(HOOK_TIMEOUT_SECONDS),
    })))
}

/// Events show the path of a probe that timed out, which must not reveal that of a hook.
fn request_id(key: &hmac::Key, index: usize) -> String {
    let tag = hmac::sign(key, &index.to_le_bytes());
    URL_SAFE_NO_PAD.encode(&tag.as_ref()[..ID_BYTES])
}
