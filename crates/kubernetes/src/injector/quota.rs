//! Changes of the injected containers' resources, without which a namespace would reject the pod or starve its proxy.
//!
//! They get limits only where a ResourceQuota or a LimitRange imposes them. Elsewhere, a default limit would throttle
//! the proxy.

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
    #[serde(default, rename = "defaultRequest")]
    default_request: Amounts,
    #[serde(default)]
    min: Amounts,
    #[serde(default)]
    max: Amounts,
    #[serde(default, rename = "maxLimitRequestRatio")]
    max_ratio: Amounts,
    #[serde(default, rename = "type")]
    scope: String,
}

#[derive(Default, Deserialize)]
struct Amounts {
    cpu: Option<IgnoredAny>,
    memory: Option<Memory>,
}

/// A Kubernetes quantity of bytes, such as `512Mi`.
#[derive(Clone, Deserialize)]
struct Memory(String);

impl Memory {
    /// Returns `None` for a rare notation.
    fn bytes(&self) -> Option<u64> {
        let number = self.0.trim_end_matches(char::is_alphabetic);
        let unit: u64 = match &self.0[number.len()..] {
            "" => 1,
            "k" => 1_000,
            "M" => 1_000_000,
            "G" => 1_000_000_000,
            "Ki" => 1 << 10,
            "Mi" => 1 << 20,
            "Gi" => 1 << 30,
            _ => return None,
        };
        Some((number.parse::<f64>().ok()? * unit as f64) as u64)
    }
}

/// Gives the injected containers those of `limits` that the namespace requires and has no default for, and removes
/// the requests that may not fit. Returns a warning if that limits the sidecar's memory.
pub(super) async fn adapt_resources(
    client: &Client,
    namespace: &str,
    limits: &Value,
    pod: &mut Value,
) -> Result<Option<String>> {
    // The sidecar shares the resources of the pod, which its other containers may have requested in full.
    if pod["spec"]["resources"].is_object() {
        remove_request(pod, "cpu");
        remove_request(pod, "memory");
        return Ok(None);
    }

    // A LimitRange would have added a request, and a quota on limits rejects this pod anyway.
    if pod["spec"]["containers"][0]["resources"]["requests"].is_null() {
        return Ok(None);
    }

    let (quotas, range_specs) = tokio::try_join!(
        specs(client, "ResourceQuota", namespace),
        specs(client, "LimitRange", namespace)
    )?;
    let ranges = Vec::from_iter(range_specs.into_iter().flat_map(|spec| spec.limits).flatten());
    Ok(adapt(&quotas, &ranges, limits, pod))
}

fn adapt(quotas: &[Spec], ranges: &[Range], limits: &Value, pod: &mut Value) -> Option<String> {
    let has_own_memory_limit = !sidecar_resources(pod)?["limits"]["memory"].is_null();

    let mut needs_cpu = quotas.iter().any(|quota| quota.hard.cpu.is_some());
    let mut needs_memory = quotas.iter().any(|quota| quota.hard.memory.is_some());
    for range in ranges {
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
    if has_own_memory_limit {
        return None;
    }

    let wanted = limits["memory"].as_str().map(|text| Memory(text.to_owned()));
    let Memory(limit) =
        if needs_memory { wanted? } else { replace_default_memory(ranges, wanted, pod)? };
    Some(format!(
        "this namespace imposes memory limits, so the sidecar gets one of {limit}. It accepts one inbound connection \
         for each 160 KiB of that, and can need 2 MiB for each slow download. If that is too little, set its limit \
         with a ContainerPatch"
    ))
}

/// Raises the sidecar's memory limit from the default of a LimitRange, which is meant for applications. Returns the limit
/// that the sidecar ends up with, or `None` if there is no default.
fn replace_default_memory(
    ranges: &[Range],
    wanted: Option<Memory>,
    pod: &mut Value,
) -> Option<Memory> {
    let range = ranges.iter().find(|range| range.default.memory.is_some())?;
    let default = range.default.memory.clone()?;
    let allowed = wanted.and_then(|wanted| allowed_memory(ranges, wanted));
    let Some(raised) =
        allowed.filter(|allowed| default.bytes().is_some() && allowed.bytes() > default.bytes())
    else {
        return Some(default);
    };

    let resources = sidecar_resources(pod)?;
    resources["limits"]["memory"] = raised.0.as_str().into();
    // The request would otherwise default to the new limit.
    if resources["requests"]["memory"].is_null() {
        let Memory(request) = range.default_request.memory.as_ref().unwrap_or(&default);
        resources["requests"]["memory"] = request.as_str().into();
    }
    Some(raised)
}

/// Returns the largest memory limit up to `wanted` that the ranges allow, or `None` if that depends on more than the limit.
fn allowed_memory(ranges: &[Range], wanted: Memory) -> Option<Memory> {
    let mut allowed = wanted;
    for range in ranges {
        if range.max_ratio.memory.is_some() {
            return None;
        }

        let Some(max) = &range.max.memory else { continue };
        if range.scope != "Container" {
            return None;
        }
        if max.bytes()? < allowed.bytes()? {
            allowed = max.clone();
        }
    }
    Some(allowed)
}

fn sidecar_resources(pod: &mut Value) -> Option<&mut Value> {
    let containers = pod.pointer_mut("/spec/initContainers")?.as_array_mut()?;
    let sidecar = containers.iter_mut().find(|container| container["name"] == SIDECAR)?;
    let resources = sidecar.as_object_mut()?.entry("resources").or_insert_with(|| json!({}));
    // A ContainerPatch can have set anything.
    let is_valid = resources.is_object()
        && ["limits", "requests"]
            .iter()
            .all(|name| resources[name].is_null() || resources[name].is_object());
    is_valid.then_some(resources)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sidecar's resources under these ranges, and the warning.
    fn adapt_to(ranges: Value) -> (Value, Option<String>) {
        let sidecar = json!({"name": SIDECAR, "resources": {"requests": {"memory": "48Mi"}}});
        let mut pod = json!({"spec": {"initContainers": [sidecar]}});
        let ranges: Vec<Range> = serde_json::from_value(ranges).unwrap();

        let warning = adapt(&[], &ranges, &json!({"memory": "512Mi"}), &mut pod);
        (pod["spec"]["initContainers"][0]["resources"].take(), warning)
    }

    fn container_range(mut fields: Value) -> Value {
        fields["type"] = "Container".into();
        fields["default"] = json!({"memory": "128Mi"});
        fields
    }

    #[test]
    fn raises_a_small_default_up_to_the_maximum() {
        for (max, expected) in [("1Gi", "512Mi"), ("300M", "300M")] {
            let range = container_range(json!({"max": {"memory": max}}));
            let (resources, warning) = adapt_to(json!([range]));

            assert_eq!(
                resources,
                json!({"requests": {"memory": "48Mi"}, "limits": {"memory": expected}})
            );
            assert!(warning.unwrap().contains(expected));
        }
    }

    #[test]
    fn raised_limit_does_not_raise_the_request() {
        let range = container_range(
            json!({"min": {"memory": "64Mi"}, "defaultRequest": {"memory": "96Mi"}}),
        );
        let (resources, _) = adapt_to(json!([range]));

        assert_eq!(
            resources,
            json!({"requests": {"memory": "96Mi"}, "limits": {"memory": "512Mi"}})
        );
    }

    #[test]
    fn warns_about_a_default_that_it_cannot_raise() {
        let ratio = json!([container_range(json!({"maxLimitRequestRatio": {"memory": "2"}}))]);
        let whole_pod =
            json!([container_range(json!({})), {"type": "Pod", "max": {"memory": "1Gi"}}]);
        for ranges in [ratio, whole_pod] {
            let (resources, warning) = adapt_to(ranges);

            assert_eq!(resources["limits"], Value::Null);
            assert!(warning.unwrap().contains("one of 128Mi"));
        }
    }

    #[test]
    fn sets_no_limit_without_a_default() {
        let range = json!({"type": "Container", "defaultRequest": {"memory": "1Mi"}});
        assert_eq!(adapt_to(json!([range])), (json!({"requests": {"memory": "48Mi"}}), None));
    }
}
