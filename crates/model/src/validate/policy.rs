//! Validation of TrafficPermission, TrafficRoute and the selector syntax of targetRef policies.

use serde::Deserialize as _;
use serde_json::{Map, Value};

use super::Report;
use super::tags::{self, TagContext};
use crate::spec::{RouteConf, SERVICE_TAG, Tags, TrafficPermission, TrafficRoute};
use crate::violation::path;

pub(super) fn check_permission(permission: &TrafficPermission, report: &mut Report) {
    tags::check_selectors(&permission.sources, "sources", report);
    tags::check_selectors(&permission.destinations, "destinations", report);
}

pub(super) fn check_route(route: &TrafficRoute, spec: &Value, report: &mut Report) {
    for (at, selectors) in [("sources", &route.sources), ("destinations", &route.destinations)] {
        tags::check_selectors(selectors, at, report);
        for (index, selector) in selectors.iter().enumerate() {
            let field = path::field(&path::index(at, index), "match");
            if !selector.tags.is_empty() && !selector.tags.contains_key(SERVICE_TAG) {
                report.reject(path::key(&field, SERVICE_TAG), "tag has to exist");
            }
        }
    }
    for (index, selector) in route.destinations.iter().enumerate() {
        let field = path::field(&path::index("destinations", index), "match");
        for tag in selector.tags.keys().filter(|tag| *tag != SERVICE_TAG) {
            let reason = format!("only the {SERVICE_TAG} tag is allowed in route destinations");
            report.reject(path::key(&field, tag), reason);
        }
    }
    match spec.get("conf") {
        Some(spec) => check_route_conf(&route.conf, spec, report),
        None => report.reject("conf", "cannot be empty"),
    }
}

fn check_route_conf(conf: &RouteConf, spec: &Value, report: &mut Report) {
    match (conf.split.is_empty(), conf.destination.is_empty()) {
        (true, true) => report.reject("conf", "requires either \"destination\" or \"split\""),
        (false, false) => {
            report.reject("conf", "\"destination\" and \"split\" are mutually exclusive");
        }
        _ => {}
    }
    if !conf.destination.is_empty() {
        tags::check_with_service(
            &conf.destination,
            TagContext::Selector,
            "conf.destination",
            report,
        );
    }
    let mut total = 0_u64;
    for (index, entry) in conf.split.iter().enumerate() {
        let at = path::index("conf.split", index);
        if spec["split"][index].get("weight").is_none() {
            report.reject(path::field(&at, "weight"), "has to be set");
        }
        total += u64::from(entry.weight);
        let destination = path::field(&at, "destination");
        tags::check_with_service(&entry.destination, TagContext::Selector, &destination, report);
    }
    if !conf.split.is_empty() && total == 0 {
        report.reject("conf.split", "the weights have to add up to more than 0");
    } else if total > u64::from(u32::MAX) {
        let reason = format!("the weights add up to {total}; Envoy allows at most {}", u32::MAX);
        report.reject("conf.split", reason);
    }
}

/// Rejects tags, names and SPIFFE IDs that no proxy can have, such as `*`, because a denial that
/// uses one would never match. This runs only on write, so stored policies stay in effect.
pub(super) fn check_selectors(spec: &Map<String, Value>, report: &mut Report) {
    if let Some(target) = spec.get("targetRef") {
        check_target_ref(target, "spec.targetRef", report);
    }
    for side in ["from", "to"] {
        for (index, item) in items(spec.get(side)) {
            check_target_ref(
                &item["targetRef"],
                &format!("spec.{side}[{index}].targetRef"),
                report,
            );
        }
    }
    for (index, rule) in items(spec.get("rules")) {
        for list in ["allow", "allowWithShadowDeny", "deny"] {
            for (at, client) in items(rule["default"].get(list)) {
                let id = client["spiffeID"]["value"].as_str().unwrap_or_default();
                let id = id.strip_prefix("spiffe://").unwrap_or_default();
                if id.contains("//") || id.chars().take_while(|c| *c != '/').any(char::is_uppercase)
                {
                    let field = format!("spec.rules[{index}].default.{list}[{at}].spiffeID.value");
                    report.reject(
                        field,
                        "must have a lowercase trust domain and no empty path segment",
                    );
                }
            }
        }
    }
}

fn items(list: Option<&Value>) -> impl Iterator<Item = (usize, &Value)> {
    list.and_then(Value::as_array).into_iter().flatten().enumerate()
}

fn check_target_ref(target: &Value, at: &str, report: &mut Report) {
    if let Ok(tags) = Tags::deserialize(&target["tags"]) {
        tags::check(&tags, TagContext::Proxy, &path::field(at, "tags"), report);
    }
    let is_valid = |c: u8| c.is_ascii_alphanumeric() || b".-_:/".contains(&c);
    match target["name"].as_str() {
        Some("") if target["kind"] == "Dataplane" => {
            report.reject(path::field(at, "name"), "cannot be empty")
        }
        Some(name) if !name.bytes().all(is_valid) => {
            report
                .reject(path::field(at, "name"), "may contain only letters, digits and . - _ : /");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Document, check};

    #[test]
    fn rejects_denial_that_cannot_match() {
        let deny = |target, id| {
            let clients = json!([{"spiffeID": {"type": "Exact", "value": id}}]);
            let spec = json!({"targetRef": target, "rules": [{"default": {"deny": clients}}]});
            let document = json!({"type": "MeshTrafficPermission", "name": "a", "spec": spec});
            check(&Document::parse(document).unwrap(), true).is_ok()
        };
        assert!(deny(json!({"kind": "MeshSubset", "tags": {"team": "a"}}), "spiffe://m/Web"));
        assert!(!deny(json!({"kind": "MeshSubset", "tags": {"team": "*"}}), "spiffe://m/web"));
        assert!(!deny(json!({"kind": "MeshService", "name": "*"}), "spiffe://m/web"));
        assert!(!deny(json!({"kind": "Mesh"}), "spiffe://m//web"));
    }
}
