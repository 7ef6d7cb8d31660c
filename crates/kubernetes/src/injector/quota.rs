//! Changes of the injected containers' resources, without which a namespace would reject the pod.
//!
//! They get limits only where a ResourceQuota requires them. Elsewhere, a default limit would throttle the proxy,
//! and could exceed the maximum of a LimitRange.

use anyhow::{Context as _, Result};
use kube::Client;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::cni::VALIDATION;
use super::pod::{INIT, SIDECAR};
use crate::api::{Type, text};

/// A namespace rarely has more than one object of each kind.
const MAX_OBJECTS: u32 = 8;

/// The relevant fields of a list of ResourceQuotas or LimitRanges.
#[derive(Deserialize)]
struct List {
    items: Vec<Object>,
}

#[derive(Deserialize)]
struct Object {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    /// Only in a ResourceQuota.
    #[serde(default)]
    hard: Quota,
    /// Only in a LimitRange.
    limits: Option<Vec<Range>>,
}

#[derive(Default, Deserialize)]
struct Quota {
    #[serde(rename = "limits.cpu")]
    cpu: Option<IgnoredAny>,
    #[serde(rename = "limits.memory")]
    memory: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Range {
    #[serde(default)]
    default: Amounts,
    #[serde(default)]
    min: Amounts,
    #[serde(default, rename = "maxLimitRequestRatio")]
    max_ratio: Amounts,
    #[serde(default, rename = "type")]
    scope: String,
}

#[derive(Default, Deserialize)]
struct Amounts {
    cpu: Option<IgnoredAny>,
    memory: Option<IgnoredAny>,
}

/// Gives the injected containers those of `limits` that the namespace requires and has no default for, and removes
/// the requests that may not fit.
pub(super) async fn adapt_resources(
    client: &Client,
    namespace: &str,
    limits: &Value,
    pod: &mut Value,
) -> Result<()> {
    // The sidecar shares the resources of the pod, which its other containers may have requested in full.
    if pod["spec"]["resources"].is_object() {
        remove_request(pod, "cpu");
        remove_request(pod, "memory");
        return Ok(());
    }

    // A LimitRange would have added a request, and a quota on limits rejects this pod anyway.
    if pod["spec"]["containers"][0]["resources"]["requests"].is_null() {
        return Ok(());
    }

    let (quotas, ranges) = tokio::try_join!(
        specs(client, "ResourceQuota", namespace),
        specs(client, "LimitRange", namespace)
    )?;

    let mut needs_cpu = quotas.iter().any(|quota| quota.hard.cpu.is_some());
    let mut needs_memory = quotas.iter().any(|quota| quota.hard.memory.is_some());
    for range in ranges.iter().flat_map(|spec| spec.limits.iter().flatten()) {
        needs_cpu &= range.default.cpu.is_none();
        needs_memory &= range.default.memory.is_none();

        // The default request of the range then applies, which it allows.
        if range.scope == "Container" && (range.min.cpu.is_some() || range.max_ratio.cpu.is_some())
        {
            remove_request(pod, "cpu");
        }
        if range.scope == "Container"
            && (range.min.memory.is_some() || range.max_ratio.memory.is_some())
        {
            remove_request(pod, "memory");
        }
    }

    if needs_cpu {
        add_limit(pod, "cpu", &limits["cpu"]);
    }
    if needs_memory {
        add_limit(pod, "memory", &limits["memory"]);
    }
    Ok(())
}

async fn specs(client: &Client, kind: &str, namespace: &str) -> Result<Vec<Spec>> {
    let url = format!("{}?limit={MAX_OBJECTS}", Type::core(kind).path(namespace));
    let request = http::Request::get(url).body(Vec::new())?;

    let list: List =
        client.request(request).await.with_context(|| format!("failed to list the {kind}s"))?;
    Ok(list.items.into_iter().map(|object| object.spec).collect())
}

/// Leaves alone a container for which an administrator has set a limit.
fn remove_request(pod: &mut Value, resource: &str) {
    let Some(Value::Array(containers)) = pod.pointer_mut("/spec/initContainers") else { return };
    for container in containers {
        let is_injected = [SIDECAR, INIT, VALIDATION].contains(&text(&container["name"]));
        if is_injected && container["resources"]["limits"][resource].is_null() {
            json_patch::merge(container, &json!({"resources": {"requests": {resource: null}}}));
        }
    }
}

fn add_limit(pod: &mut Value, resource: &str, limit: &Value) {
    let Some(Value::Array(containers)) = pod.pointer_mut("/spec/initContainers") else { return };
    for container in containers {
        if !container["resources"]["limits"][resource].is_null() {
            continue;
        }

        let resources = match text(&container["name"]) {
            SIDECAR => json!({"limits": {resource: limit}}),
            INIT | VALIDATION => init_resources(resource),
            _ => continue,
        };
        json_patch::merge(container, &json!({"resources": resources}));
    }
}

/// The init container runs beside the sidecar, so with the sidecar's limit, a pod would count as two sidecars.
fn init_resources(resource: &str) -> Value {
    match resource {
        "cpu" => json!({"requests": {"cpu": "20m"}, "limits": {"cpu": "200m"}}),
        _ => json!({"requests": {"memory": "48Mi"}, "limits": {"memory": "64Mi"}}),
    }
}
