use serde_json::{Value, json};

use super::MESH_TRAFFIC_PERMISSION;
use crate::{Client, ClientSet, Inbound, Labels, Origin, Policies, Policy, Proxy, Tags};

/// Returns the certificate tags of a caller.
fn tags(service: &str, version: &str) -> Tags {
    [("kuma.io/service", service), ("version", version)]
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

fn matches(client: &Client, caller: &Tags) -> bool {
    let id = format!("spiffe://default/{}", caller.get("kuma.io/service").unwrap());
    match client {
        Client::Any => true,
        Client::Tagged(tags) => tags.iter().all(|(key, value)| caller.get(key) == Some(value)),
        Client::Spiffe { id: expected, is_prefix } => {
            id == *expected || *is_prefix && id.starts_with(&format!("{expected}/"))
        }
    }
}

/// Returns which of web v1, web v2, job and legacy/cron may call api, and which are shadow-denied.
fn evaluate(policies: &[(&str, Value)]) -> (Vec<bool>, Vec<bool>) {
    let mut all = Policies::default();
    for (name, spec) in policies {
        let policy = Policy::new(&MESH_TRAFFIC_PERMISSION, name, Origin::Global, &spec.to_string());
        all.insert((*name).to_owned(), policy.unwrap());
    }
    let api = tags("api", "v1");
    let labels = Labels::from([("app".to_owned(), "api".to_owned())]);
    let inbounds = vec![Inbound { port: 80, name: "", tags: &api }];
    let proxy = Proxy { name: "api-1", labels: &labels, is_gateway: false, inbounds };
    let access = all.selecting(&proxy).inbound(0, true).access;
    let any = |sets: &[ClientSet<'_>], caller: &Tags| {
        sets.iter().any(|c| {
            matches(c.include, caller)
                && !c.exclude.iter().any(|excluded| matches(excluded, caller))
        })
    };
    let callers = [("web", "v1"), ("web", "v2"), ("job", "v1"), ("legacy/cron", "v1")];
    let callers = callers.map(|(service, version)| tags(service, version));
    let allowed = |caller: &Tags| any(&access.allowed(), caller) && !any(&access.denied(), caller);
    let shadow_denied = |caller: &Tags| any(&access.shadow_denied(), caller);
    (callers.iter().map(allowed).collect(), callers.iter().map(shadow_denied).collect())
}

fn from(items: &[(Value, &str)]) -> Value {
    let item = |(target, action): &(Value, &str)| json!({"targetRef": target, "default": {"action": action}});
    json!({"from": items.iter().map(item).collect::<Vec<_>>()})
}

fn rules(list: &str, match_type: &str, id: &str) -> Value {
    json!({"rules": [{"default": {list: [{"spiffeID": {"type": match_type, "value": id}}]}}]})
}

#[test]
fn denies_by_default_and_deny_overrides_allow() {
    let mesh = || json!({"kind": "Mesh"});
    let web = || json!({"kind": "MeshService", "name": "web"});
    let v2 = || json!({"kind": "MeshSubset", "tags": {"version": "v2"}});
    let job = rules("allow", "Exact", "spiffe://default/job");
    let no_legacy = rules("deny", "Prefix", "spiffe://default/legacy");
    for (case, policies, allowed) in [
        ("no policies", vec![], [0, 0, 0, 0]),
        ("allow all", vec![("a", from(&[(mesh(), "Allow")]))], [1, 1, 1, 1]),
        ("allow all, Kuma 2.0 spelling", vec![("a", from(&[(mesh(), "ALLOW")]))], [1, 1, 1, 1]),
        ("one service", vec![("a", from(&[(web(), "Allow")]))], [1, 1, 0, 0]),
        ("later deny wins", vec![("a", from(&[(web(), "Allow"), (v2(), "Deny")]))], [1, 0, 0, 0]),
        ("later allow wins", vec![("a", from(&[(v2(), "Deny"), (web(), "Allow")]))], [1, 1, 0, 0]),
        (
            "a mesh-wide denial in `from` wins over `rules`",
            vec![("a", from(&[(mesh(), "Deny"), (web(), "Allow")])), ("b", job.clone())],
            [1, 1, 0, 0],
        ),
        (
            "deny overrides any allow",
            vec![("a", from(&[(mesh(), "Allow")])), ("b", no_legacy), ("c", job)],
            [1, 1, 1, 0],
        ),
        (
            "a prefix matches whole segments",
            vec![("a", rules("allow", "Prefix", "spiffe://default/leg"))],
            [0, 0, 0, 0],
        ),
    ] {
        assert_eq!(evaluate(&policies).0, allowed.map(|allowed| allowed == 1), "{case}");
    }
}

#[test]
fn shadow_deny_allows_and_counts() {
    let shadow = rules("allowWithShadowDeny", "Exact", "spiffe://default/job");
    let (allowed, shadow_denied) = evaluate(&[("a", shadow)]);
    assert_eq!((allowed[2], &*shadow_denied), (true, &[false, false, true, false][..]));
}

#[test]
fn rejects_invalid_specs() {
    let errors = |spec: Value| {
        let violations = MESH_TRAFFIC_PERMISSION.parse(&spec).violations;
        violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    };
    let mesh = json!({"kind": "Mesh"});
    for (spec, expected) in [
        (json!({"from": [{"targetRef": mesh, "default": {}}]}), "from[0].default.action must be"),
        (json!({"to": [{"targetRef": mesh, "default": {"action": "Allow"}}]}), "not supported"),
        (json!({"rules": [{"default": {}}]}), "at least one of allow"),
        (json!({"rules": [{"default": {"action": "Allow"}}]}), "is only valid in 'from'"),
        (json!({"rules": [{"default": {"allow": [{}]}}]}), "must specify spiffeID"),
        (rules("allow", "Exact", "web"), "must be a SPIFFE ID"),
        (rules("allow", "Prefix", "spiffe://default/"), "without a trailing slash"),
        (
            json!({"rules": [{"default": {"allow": [{"sni": {"type": "Exact", "value": "a"}}]}}]}),
            "not supported yet",
        ),
        (json!({}), "at least one of 'to', 'from' or 'rules'"),
    ] {
        let message = errors(spec.clone());
        assert!(message.contains(expected), "{spec}: {message}");
    }
}

#[test]
fn dataplane_selector_matches_labels_and_name_but_not_tags() {
    for (labels, selected) in [
        (json!({"app": "api"}), true),
        (json!({"kuma.io/display-name": "api-1"}), true),
        (json!({"kuma.io/display-name": "api"}), false),
        (json!({"version": "v1"}), false),
    ] {
        let mut allow = from(&[(json!({"kind": "Mesh"}), "Allow")]);
        allow["targetRef"] = json!({"kind": "Dataplane", "labels": labels});
        assert_eq!(evaluate(&[("a", allow)]).0, [selected; 4], "{labels}");
    }
}
