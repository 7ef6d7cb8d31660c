//! Resource limits for the injected containers, where a ResourceQuota would reject the pod without them.
//!
//! Elsewhere, a default limit would throttle the proxy, and could exceed the maximum of a LimitRange.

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
    default: Defaults,
}

#[derive(Default, Deserialize)]
struct Defaults {
    cpu: Option<IgnoredAny>,
    memory: Option<IgnoredAny>,
}

/// Gives the injected containers those of `limits` that the namespace requires and has no default for.
pub(super) async fn add_required_limits(
    client: &Client,
    namespace: &str,
    limits: &Value,
    pod: &mut Value,
) -> Result<()> {
    // Such a quota rejects this pod anyway.
    if pod["spec"]["containers"][0]["resources"]["limits"].is_null() {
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
