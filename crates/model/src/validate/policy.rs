//! The rules of TrafficPermission and TrafficRoute, and the syntax of selectors in targetRef policies.

use serde::Deserialize as _;
use serde_json::{Map, Value};

use super::Findings;
use super::tags::{self, Use};
use crate::spec::{RouteConf, SERVICE_TAG, Tags, TrafficPermission, TrafficRoute};
use crate::violation::path;

pub(super) fn permission(permission: &TrafficPermission, findings: &mut Findings) {
    tags::selectors(&permission.sources, "sources", findings);
    tags::selectors(&permission.destinations, "destinations", findings);
}

pub(super) fn route(route: &TrafficRoute, spec: &Value, findings: &mut Findings) {
    for (at, selectors) in [("sources", &route.sources), ("destinations", &route.destinations)] {
        tags::selectors(selectors, at, findings);
        for (index, selector) in selectors.iter().enumerate() {
            let field = path::field(&path::index(at, index), "match");
            if !selector.tags.is_empty() && !selector.tags.contains_key(SERVICE_TAG) {
                findings.refuse(path::key(&field, SERVICE_TAG), "tag has to exist");
            }
        }
    }
    for (index, selector) in route.destinations.iter().enumerate() {
        let field = path::field(&path::index("destinations", index), "match");
        for tag in selector.tags.keys().filter(|tag| *tag != SERVICE_TAG) {
            let reason = format!("a route's destination is named by {SERVICE_TAG} alone");
            findings.refuse(path::key(&field, tag), reason);
        }
    }
    match spec.get("conf") {
        Some(spec) => conf(&route.conf, spec, findings),
        None => findings.refuse("conf", "cannot be empty"),
    }
}

fn conf(conf: &RouteConf, spec: &Value, findings: &mut Findings) {
    match (conf.split.is_empty(), conf.destination.is_empty()) {
        (true, true) => findings.refuse("conf", "requires either \"destination\" or \"split\""),
        (false, false) => {
            findings.refuse("conf", "\"destination\" and \"split\" exclude each other");
        }
        _ => {}
    }
    if !conf.destination.is_empty() {
        tags::with_service(&conf.destination, Use::Selector, "conf.destination", findings);
    }
    let mut total = 0_u64;
    for (index, entry) in conf.split.iter().enumerate() {
        let at = path::index("conf.split", index);
        if spec["split"][index].get("weight").is_none() {
            findings.refuse(path::field(&at, "weight"), "has to be set");
        }
        total += u64::from(entry.weight);
        let destination = path::field(&at, "destination");
        tags::with_service(&entry.destination, Use::Selector, &destination, findings);
    }
    if !conf.split.is_empty() && total == 0 {
        findings.refuse("conf.split", "the weights have to add up to more than 0");
    } else if total > u64::from(u32::MAX) {
        let reason = format!("the weights add up to {total}; Envoy takes at most {}", u32::MAX);
        findings.refuse("conf.split", reason);
    }
}

/// Rejects tags, names and SPIFFE IDs that no proxy can have, such as `*`: a denial with one would deny nobody.
/// Checked only on write, so that a policy that is already stored stays in effect.
pub(super) fn selectors(spec: &Map<String, Value>, findings: &mut Findings) {
    if let Some(target) = spec.get("targetRef") {
        target_ref(target, "spec.targetRef", findings);
    }
    for side in ["from", "to"] {
        for (index, item) in items(spec.get(side)) {
            target_ref(&item["targetRef"], &format!("spec.{side}[{index}].targetRef"), findings);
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
                    findings.refuse(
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

fn target_ref(target: &Value, at: &str, findings: &mut Findings) {
    if let Ok(tags) = Tags::deserialize(&target["tags"]) {
        tags::check(&tags, Use::Proxy, &path::field(at, "tags"), findings);
    }
    let legal = |c: u8| c.is_ascii_alphanumeric() || b".-_:/".contains(&c);
    match target["name"].as_str() {
        Some("") if target["kind"] == "Dataplane" => {
            findings.refuse(path::field(at, "name"), "cannot be empty")
        }
        Some(name) if !name.bytes().all(legal) => {
            findings
                .refuse(path::field(at, "name"), "may contain only letters, digits and . - _ : /");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Document, check};

    #[test]
    fn a_denial_that_cannot_match_is_rejected() {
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
