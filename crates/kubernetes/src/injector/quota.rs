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
use crate::api::{Type, items, text};

/// A namespace rarely has more than one object of each kind.
const MAX_OBJECTS: u32 = 8;

#[derive(Debug, Clone, Copy)]
enum Resource {
    Cpu,
    Memory,
}

impl Resource {
    const ALL: [Self; 2] = [Self::Cpu, Self::Memory];

    fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
        }
    }

    /// Converts CPUs or bytes to a quantity of whole millicores or MiB.
    fn round_down(self, value: f64) -> Quantity {
        match self {
            Self::Cpu => Quantity(format!("{}m", (value * 1e3) as u64)),
            Self::Memory => Quantity(format!("{}Mi", value as u64 >> 20)),
        }
    }
}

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

impl Quota {
    fn requires_limit(&self, resource: Resource) -> bool {
        match resource {
            Resource::Cpu => self.cpu.is_some(),
            Resource::Memory => self.memory.is_some(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Range {
    default: Amounts,
    default_request: Amounts,
    min: Amounts,
    max: Amounts,
    max_limit_request_ratio: Amounts,
    #[serde(rename = "type")]
    scope: String,
}

impl Range {
    fn is_for_containers(&self) -> bool {
        self.scope == "Container"
    }
}

#[derive(Default, Deserialize)]
struct Amounts {
    cpu: Option<Quantity>,
    memory: Option<Quantity>,
}

impl Amounts {
    fn get(&self, resource: Resource) -> Option<&Quantity> {
        match resource {
            Resource::Cpu => self.cpu.as_ref(),
            Resource::Memory => self.memory.as_ref(),
        }
    }
}

/// A Kubernetes quantity, such as `100m` or `512Mi`.
#[derive(Clone, Deserialize)]
struct Quantity(String);

impl Quantity {
    fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => Some(Self(text.clone())),
            Value::Number(number) => Some(Self(number.to_string())),
            _ => None,
        }
    }

    fn value(&self) -> Option<f64> {
        let number = self.0.trim_end_matches(char::is_alphabetic);
        let unit = match &self.0[number.len()..] {
            "m" => 1e-3,
            "" => 1.0,
            "k" => 1e3,
            "M" => 1e6,
            "G" => 1e9,
            "T" => 1e12,
            "Ki" => 1024_f64,
            "Mi" => 1024_f64.powi(2),
            "Gi" => 1024_f64.powi(3),
            "Ti" => 1024_f64.powi(4),
            _ => return None,
        };
        Some(number.parse::<f64>().ok()? * unit)
    }

    /// Returns false if either has a unit that no container would use.
    fn is_less_than(&self, other: &Self) -> bool {
        self.value().zip(other.value()).is_some_and(|(own, other)| own < other)
    }
}

/// What a namespace demands of the resources of its pods.
#[derive(Default)]
struct Constraints {
    quotas: Vec<Quota>,
    ranges: Vec<Range>,
}

/// Gives the injected containers those of `limits` that the namespace requires and has no sufficient default for, and
/// removes the requests that may not fit. Returns a warning if that limits the sidecar.
pub(super) async fn adapt_resources(
    client: &Client,
    namespace: &str,
    limits: &Value,
    pod: &mut Value,
) -> Result<Option<String>> {
    // A LimitRange would have added a request, and a quota on limits rejects this pod anyway.
    if pod["spec"]["containers"][0]["resources"]["requests"].is_null() {
        return Ok(Constraints::default().adapt(limits, pod));
    }

    let (quotas, ranges) = tokio::try_join!(
        specs(client, "ResourceQuota", namespace),
        specs(client, "LimitRange", namespace)
    )?;
    let constraints = Constraints {
        quotas: quotas.into_iter().map(|spec| spec.hard).collect(),
        ranges: ranges.into_iter().filter_map(|spec| spec.limits).flatten().collect(),
    };
    Ok(constraints.adapt(limits, pod))
}

async fn specs(client: &Client, kind: &str, namespace: &str) -> Result<Vec<Spec>> {
    let url = format!("{}?limit={MAX_OBJECTS}", Type::core(kind).path(namespace));
    let request = http::Request::get(url).body(Vec::new())?;

    let list: List =
        client.request(request).await.with_context(|| format!("failed to list the {kind}s"))?;
    Ok(list.items.into_iter().map(|object| object.spec).collect())
}

impl Constraints {
    fn adapt(&self, limits: &Value, pod: &mut Value) -> Option<String> {
        let mut imposed = Vec::new();
        for resource in Resource::ALL {
            let name = resource.name();
            let has_own_limit = !sidecar_resources(pod)["limits"][name].is_null();

            let limit = self.adapt_resource(resource, &limits[name], pod);
            if !has_own_limit && let Some(Quantity(limit)) = limit {
                imposed.push(format!("{name}={limit}"));
            }
        }

        if imposed.is_empty() {
            return None;
        }
        Some(format!(
            "this namespace limits the sidecar to {}. If the pod's traffic or the number of Services in the mesh \
             needs more, its calls will fail: then set the sidecar's limits with a ContainerPatch",
            imposed.join(" and ")
        ))
    }

    /// Returns the limit that the namespace imposes on a sidecar that has none.
    fn adapt_resource(
        &self,
        resource: Resource,
        wanted: &Value,
        pod: &mut Value,
    ) -> Option<Quantity> {
        self.adapt_requests(resource, pod);

        let has_quota = self.quotas.iter().any(|quota| quota.requires_limit(resource));
        let Some(range) = self.ranges.iter().find(|range| range.default.get(resource).is_some())
        else {
            if !has_quota || has_pod_resources(pod) {
                return None;
            }
            add_limit(pod, resource, wanted);
            return Quantity::from_json(wanted);
        };

        let default = range.default.get(resource)?;
        remove_requests(pod, resource, |request| default.is_less_than(request));

        if range.max_limit_request_ratio.get(resource).is_some() {
            lower_limits(pod, resource, wanted, range);
            let lowered = Quantity::from_json(&sidecar_resources(pod)["limits"][resource.name()]);
            return Some(lowered.unwrap_or_else(|| default.clone()));
        }

        // A higher limit would take the quota of pods that have yet to restart.
        if has_quota {
            return Some(default.clone());
        }

        // The default is meant for applications.
        let wanted = Quantity::from_json(wanted);
        let allowed = wanted.and_then(|wanted| self.allowed_limit(resource, wanted, default, pod));
        let Some(raised) = allowed.filter(|allowed| default.is_less_than(allowed)) else {
            return Some(default.clone());
        };
        let default_request = range.default_request.get(resource).unwrap_or(default);
        limit_sidecar(pod, resource, &raised, default_request);
        Some(raised)
    }

    fn adapt_requests(&self, resource: Resource, pod: &mut Value) {
        // The sidecar shares the resources of the pod, which its other containers may have requested in full.
        if has_pod_resources(pod) {
            remove_requests(pod, resource, |_| true);
        }

        let ranges = Vec::from_iter(self.ranges.iter().filter(|range| range.is_for_containers()));

        // The default request of such a range applies instead, which it allows.
        if ranges.iter().any(|range| range.max_limit_request_ratio.get(resource).is_some()) {
            remove_requests(pod, resource, |_| true);
            return;
        }

        // A container without a request would get the default, which can be the range's maximum.
        for range in ranges {
            if let Some(min) = range.min.get(resource) {
                request_at_least(pod, resource, min);
            } else if has_pod_resources(pod) && range.default_request.get(resource).is_some() {
                request_at_least(pod, resource, &Quantity("0".to_owned()));
            }
        }
    }

    /// Returns the largest limit up to `wanted` that the sidecar may have, or `None` if that depends on its request.
    fn allowed_limit(
        &self,
        resource: Resource,
        wanted: Quantity,
        default: &Quantity,
        pod: &Value,
    ) -> Option<Quantity> {
        let pod_limit = Quantity::from_json(&pod["spec"]["resources"]["limits"][resource.name()]);

        let mut bounds = Vec::new();
        for range in &self.ranges {
            if range.max_limit_request_ratio.get(resource).is_some() {
                return None;
            }

            let Some(max) = range.max.get(resource) else { continue };
            if range.is_for_containers() {
                bounds.push(max.clone());
            } else if pod_limit.is_none() {
                let room = max.value()? - sum_other_limits(pod, resource, default)?;
                bounds.push(resource.round_down(room));
            }
        }
        bounds.extend(pod_limit);

        let mut allowed = wanted;
        for bound in bounds {
            if !allowed.is_less_than(&bound) {
                allowed = bound;
            }
        }
        Some(allowed)
    }
}

fn has_pod_resources(pod: &Value) -> bool {
    pod["spec"]["resources"].is_object()
}

/// Returns the most that the containers besides the sidecar can add to the limit of their pod.
fn sum_other_limits(pod: &Value, resource: Resource, default: &Quantity) -> Option<f64> {
    let containers =
        items(&pod["spec"]["containers"]).iter().chain(items(&pod["spec"]["initContainers"]));

    let mut sum = 0.0;
    for container in containers.filter(|container| container["name"] != SIDECAR) {
        let own = Quantity::from_json(&container["resources"]["limits"][resource.name()]);
        sum += own.as_ref().unwrap_or(default).value()?;
    }
    Some(sum)
}

fn sidecar_resources(pod: &Value) -> &Value {
    let mut containers = items(&pod["spec"]["initContainers"]).iter();
    let sidecar = containers.find(|container| container["name"] == SIDECAR);
    sidecar.map_or(&Value::Null, |sidecar| &sidecar["resources"])
}

/// Returns the injected containers, except those for which an administrator has set a limit.
fn unlimited_containers(pod: &mut Value, resource: Resource) -> impl Iterator<Item = &mut Value> {
    let containers = pod.pointer_mut("/spec/initContainers").and_then(Value::as_array_mut);
    containers.into_iter().flatten().filter(move |container| {
        let is_injected = [SIDECAR, INIT, VALIDATION].contains(&text(&container["name"]));
        is_injected && container["resources"]["limits"][resource.name()].is_null()
    })
}

fn remove_requests(pod: &mut Value, resource: Resource, is_removed: impl Fn(&Quantity) -> bool) {
    let name = resource.name();
    for container in unlimited_containers(pod, resource) {
        let request = Quantity::from_json(&container["resources"]["requests"][name]);
        if request.is_some_and(|request| is_removed(&request)) {
            json_patch::merge(container, &json!({"resources": {"requests": {name: null}}}));
        }
    }
}

fn request_at_least(pod: &mut Value, resource: Resource, min: &Quantity) {
    let name = resource.name();
    for container in unlimited_containers(pod, resource) {
        let request = Quantity::from_json(&container["resources"]["requests"][name]);
        if request.is_none_or(|request| request.is_less_than(min)) {
            json_patch::merge(container, &json!({"resources": {"requests": {name: min.0}}}));
        }
    }
}

fn add_limit(pod: &mut Value, resource: Resource, limit: &Value) {
    for container in unlimited_containers(pod, resource) {
        let resources = match text(&container["name"]) {
            SIDECAR => json!({"limits": {resource.name(): limit}}),
            _ => init_resources(resource),
        };
        json_patch::merge(container, &json!({"resources": resources}));
    }
}

/// Replaces the default limit of a range with a ratio where it is needlessly high. Its default request is then high too.
fn lower_limits(pod: &mut Value, resource: Resource, wanted: &Value, range: &Range) {
    let name = resource.name();
    let Some(default) = range.default.get(resource) else { return };
    let default_request = range.default_request.get(resource).unwrap_or(default);

    for container in unlimited_containers(pod, resource) {
        let limit = match text(&container["name"]) {
            SIDECAR => Quantity::from_json(wanted),
            _ => Quantity::from_json(&init_resources(resource)["limits"][name]),
        };
        let Some(mut limit) = limit else { continue };
        if let Some(min) = range.min.get(resource).filter(|min| limit.is_less_than(min)) {
            limit = min.clone();
        }
        if !limit.is_less_than(default) {
            continue;
        }

        let request = if default_request.is_less_than(&limit) { default_request } else { &limit };
        let resources = json!({"limits": {name: limit.0}, "requests": {name: request.0}});
        json_patch::merge(container, &json!({"resources": resources}));
    }
}

/// Also gives the sidecar a request if it has none, which Kubernetes would otherwise set to the limit.
fn limit_sidecar(
    pod: &mut Value,
    resource: Resource,
    limit: &Quantity,
    default_request: &Quantity,
) {
    let name = resource.name();
    let mut containers = unlimited_containers(pod, resource);
    let Some(sidecar) = containers.find(|container| container["name"] == SIDECAR) else { return };

    let own_request = Quantity::from_json(&sidecar["resources"]["requests"][name]);
    let request = own_request.as_ref().unwrap_or(default_request);
    let resources = json!({"limits": {name: limit.0}, "requests": {name: request.0}});
    json_patch::merge(sidecar, &json!({"resources": resources}));
}

/// The init container runs beside the sidecar, so with the sidecar's limit, a pod would count as two sidecars.
fn init_resources(resource: Resource) -> Value {
    match resource {
        Resource::Cpu => json!({"requests": {"cpu": "20m"}, "limits": {"cpu": "200m"}}),
        Resource::Memory => json!({"requests": {"memory": "48Mi"}, "limits": {"memory": "64Mi"}}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Adapted {
        sidecar: Value,
        init: Value,
        warning: String,
    }

    fn adapt_to(ranges: Value) -> Adapted {
        adapt_pod(json!({}), ranges)
    }

    /// Adapts a pod with the injected containers and further fields in `spec`.
    fn adapt_pod(spec: Value, ranges: Value) -> Adapted {
        let container = |name| json!({"name": name, "resources": {"requests": {"memory": "48Mi"}}});
        let mut pod = json!({"spec": spec});
        pod["spec"]["initContainers"] = json!([container(SIDECAR), container(INIT)]);
        let constraints =
            Constraints { quotas: Vec::new(), ranges: serde_json::from_value(ranges).unwrap() };

        let warning = constraints.adapt(&json!({"cpu": 1, "memory": "512Mi"}), &mut pod);
        let containers = &mut pod["spec"]["initContainers"];
        Adapted {
            sidecar: containers[0]["resources"].take(),
            init: containers[1]["resources"].take(),
            warning: warning.unwrap_or_default(),
        }
    }

    /// Returns a range for containers with a default of 128 MiB, and further `fields`.
    fn range(fields: Value) -> Value {
        let mut range = json!({"type": "Container", "default": {"memory": "128Mi"}});
        json_patch::merge(&mut range, &fields);
        range
    }

    fn memory(request: &str, limit: &str) -> Value {
        json!({"requests": {"memory": request}, "limits": {"memory": limit}})
    }

    #[test]
    fn raises_a_small_default_up_to_the_maximum() {
        for (max, expected) in [("1Gi", "512Mi"), ("300M", "300M")] {
            let adapted = adapt_to(json!([range(json!({"max": {"memory": max}}))]));

            assert_eq!(adapted.sidecar, memory("48Mi", expected));
            assert!(adapted.warning.contains(expected), "{}", adapted.warning);
        }
    }

    #[test]
    fn raises_a_small_default_of_cpu() {
        let adapted = adapt_to(json!([range(json!({"default": {"cpu": "100m"}}))]));

        assert_eq!(adapted.sidecar["limits"], json!({"cpu": "1", "memory": "512Mi"}));
        assert!(adapted.warning.contains("cpu=1 and memory=512Mi"), "{}", adapted.warning);
    }

    #[test]
    fn requests_the_minimum_instead_of_the_default() {
        let fields = json!({"min": {"memory": "64Mi"}, "defaultRequest": {"memory": "96Mi"}});
        assert_eq!(adapt_to(json!([range(fields)])).sidecar, memory("64Mi", "512Mi"));
    }

    #[test]
    fn removes_a_request_above_the_default_limit() {
        let adapted = adapt_to(json!([range(json!({"default": {"memory": "32Mi"}}))]));

        assert_eq!(adapted.sidecar, memory("32Mi", "512Mi"));
        assert_eq!(adapted.init, json!({"requests": {}}));
    }

    #[test]
    fn raises_a_default_as_far_as_the_pod_has_room() {
        let spec = json!({"containers": [{"resources": {"limits": {"memory": "600Mi"}}}]});
        let ranges = json!([range(json!({})), {"type": "Pod", "max": {"memory": "1Gi"}}]);

        assert_eq!(adapt_pod(spec, ranges).sidecar, memory("48Mi", "296Mi"));
    }

    #[test]
    fn stays_within_the_resources_of_the_pod() {
        let spec = json!({"resources": {"limits": {"memory": "400Mi"}}});
        let adapted =
            adapt_pod(spec, json!([range(json!({"defaultRequest": {"memory": "128Mi"}}))]));

        assert_eq!(adapted.sidecar, memory("0", "400Mi"));
        assert_eq!(adapted.init, json!({"requests": {"memory": "0"}}));
    }

    #[test]
    fn warns_about_a_default_that_it_cannot_raise() {
        let adapted = adapt_to(json!([range(json!({"maxLimitRequestRatio": {"memory": "2"}}))]));

        assert_eq!(adapted.sidecar["limits"], Value::Null);
        assert!(adapted.warning.contains("memory=128Mi"), "{}", adapted.warning);
    }

    #[test]
    fn never_requests_a_maximum_that_has_become_the_default() {
        let max = json!({"memory": "8Gi"});
        let base = json!({"max": max, "default": max, "defaultRequest": max});

        let mut with_min = range(base.clone());
        with_min["min"] = json!({"memory": "4Mi"});
        let adapted = adapt_to(json!([with_min]));
        assert_eq!(adapted.sidecar, json!({"requests": {"memory": "48Mi"}}));
        assert_eq!(adapted.init, json!({"requests": {"memory": "48Mi"}}));

        let mut with_ratio = range(base);
        with_ratio["maxLimitRequestRatio"] = json!({"memory": "2"});
        let adapted = adapt_to(json!([with_ratio]));
        assert_eq!(adapted.sidecar, memory("512Mi", "512Mi"));
        assert_eq!(adapted.init, memory("64Mi", "64Mi"));
    }

    #[test]
    fn sets_no_limit_without_a_default() {
        let adapted = adapt_to(json!([{"type": "Container", "defaultRequest": {"memory": "1Mi"}}]));

        assert_eq!(adapted.sidecar, json!({"requests": {"memory": "48Mi"}}));
        assert_eq!(adapted.warning, "");
    }
}
