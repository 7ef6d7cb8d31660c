//! Removal of an earlier injection from a pod that was copied or restored from a backup. Its sidecar
//! may name another namespace, CA or image. A copy has no annotations, so this reads only the spec.

use serde::Deserialize;
use serde_json::{Value, json};

use super::cni;
use super::pod::{CA_ANNOTATION, DATAPLANE_ANNOTATION, INIT, SIDECAR};
use super::probes::{HANDLERS, MAX_HOOK_SECONDS};
use crate::CONTROL_PLANE_SERVICE;
use crate::api::{items, text};
use crate::dataplane::{PROBE_PORT, PROXY_LABEL};

/// Marks an injected pod. The chart's webhook for copies repeats the name.
pub(super) const IDENTITY_VOLUME: &str = "higuma-identity";
pub(super) const STATE_VOLUME: &str = "higuma-state";
/// Linux cannot start a process with a longer variable.
const MAX_VARIABLE_BYTES: usize = 128 << 10;

/// A probe or hook of the application, in the agent's format.
#[derive(Deserialize)]
struct Request {
    id: String,
    protocol: String,
    port: u16,
    path: String,
    headers: Vec<(String, String)>,
}

pub(super) fn is_injected(pod: &Value) -> bool {
    items(&pod["spec"]["volumes"]).iter().any(|volume| volume["name"] == IDENTITY_VOLUME)
}

/// Returns the pod as it was before its injection, except that it keeps its mesh label, and that its
/// probes have port numbers instead of names.
pub(super) fn without_injection(pod: &Value) -> Value {
    let mut pod = pod.clone();
    // Only the injector may ask the plugin for rules.
    remove_keys(&mut pod, "/metadata/annotations", &[cni::ANNOTATION]);
    if !is_injected(&pod) {
        return pod;
    }

    let port = sidecar_variable(&pod, "HIGUMA_PROBE_PORT").and_then(|port| port.parse().ok());
    let requests = sidecar_variable(&pod, "HIGUMA_PROBES").unwrap_or_default();
    let mut requests: Vec<Request> = serde_json::from_str(&requests).unwrap_or_default();

    remove_named(&mut pod, "/spec/initContainers", &[INIT, cni::VALIDATION, SIDECAR]);
    remove_named(&mut pod, "/spec/volumes", &[IDENTITY_VOLUME, STATE_VOLUME]);
    remove_keys(&mut pod, "/metadata/labels", &[PROXY_LABEL]);
    let annotations = ["kuma.io/sidecar-injected", CA_ANNOTATION, DATAPLANE_ANNOTATION];
    remove_keys(&mut pod, "/metadata/annotations", &annotations);

    remove_host_alias(&mut pod);
    restore_grace_period(&mut pod);
    for list in ["/spec/initContainers", "/spec/containers"] {
        let containers = pod.pointer_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            restore_handlers(container, port.unwrap_or(PROBE_PORT), &mut requests);
        }
    }
    pod
}

/// Removes the control plane's address, which may be that of another cluster.
fn remove_host_alias(pod: &mut Value) {
    let prefix = format!("{CONTROL_PLANE_SERVICE}.");
    if let Some(aliases) = pod.pointer_mut("/spec/hostAliases").and_then(Value::as_array_mut) {
        aliases.retain(|alias| !text(&alias["hostnames"][0]).starts_with(&prefix));
    }
}

/// Takes back the time that was added for the drain hook, whose timeout is half of the original period.
fn restore_grace_period(pod: &mut Value) {
    let timeout = items(&pod["spec"]["containers"]).iter().find_map(|container| {
        let path = text(&container["lifecycle"]["preStop"]["httpGet"]["path"]);
        path.strip_prefix("/drained?timeout=")?.split('&').next()?.parse::<u64>().ok()
    });
    let total = pod["spec"]["terminationGracePeriodSeconds"].as_u64();
    let Some((timeout, total)) = timeout.zip(total) else { return };

    let original = total.saturating_sub(timeout.min(MAX_HOOK_SECONDS));
    if original / 2 == timeout {
        pod["spec"]["terminationGracePeriodSeconds"] = original.into();
    }
}

fn sidecar_variable(pod: &Value, name: &str) -> Option<String> {
    let containers = items(&pod["spec"]["initContainers"]);
    let sidecar = containers.iter().find(|container| container["name"] == SIDECAR)?;
    let variable = items(&sidecar["env"]).iter().find(|variable| variable["name"] == name)?;
    let value = text(&variable["value"]).replace("$$", "$");
    (value.len() <= MAX_VARIABLE_BYTES).then_some(value)
}

/// Uses each request at most once, so that the pod cannot grow by referring to a large one many times.
fn restore_handlers(container: &mut Value, agent_port: u16, requests: &mut Vec<Request>) {
    let hook = &container["lifecycle"]["preStop"]["httpGet"];
    if hook["port"] == agent_port && text(&hook["path"]).starts_with("/drained") {
        remove_keys(container, "/lifecycle", &["preStop"]);
    }

    for pointer in HANDLERS {
        let Some(handler) = container.pointer_mut(pointer) else { continue };
        let Some(id) = text(&handler["httpGet"]["path"]).strip_prefix("/probes/") else { continue };
        let Some(index) = requests.iter().position(|request| request.id == id) else { continue };
        let Request { protocol, port, path, headers, .. } = requests.swap_remove(index);

        remove_keys(handler, "", &["httpGet"]);
        match protocol.as_str() {
            "tcp" => handler["tcpSocket"] = json!({"port": port}),
            "grpc" => handler["grpc"] = json!({"port": port, "service": path}),
            scheme => {
                let headers =
                    headers.iter().map(|(name, value)| json!({"name": name, "value": value}));
                handler["httpGet"] = json!({
                    "scheme": scheme.to_uppercase(),
                    "port": port,
                    "path": path,
                    "httpHeaders": Value::from_iter(headers),
                });
            }
        }
    }
}

fn remove_named(value: &mut Value, pointer: &str, names: &[&str]) {
    if let Some(list) = value.pointer_mut(pointer).and_then(Value::as_array_mut) {
        list.retain(|item| !names.contains(&text(&item["name"])));
    }
}

fn remove_keys(value: &mut Value, pointer: &str, keys: &[&str]) {
    if let Some(object) = value.pointer_mut(pointer).and_then(Value::as_object_mut) {
        object.retain(|key, _| !keys.contains(&key.as_str()));
    }
}
