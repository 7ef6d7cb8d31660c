use serde_json::{Value, json};

use super::MESH_TRAFFIC_PERMISSION;
use crate::{Client, Clients, Inbound, Labels, Origin, Policies, Policy, Proxy, Tags};

/// What a caller's certificate says: its service and version.
fn tags(service: &str, version: &str) -> Tags {
    [("kuma.io/service", service), ("version", version)]
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

fn is(client: &Client, caller: &Tags) -> bool {
    let id = format!("spiffe://default/{}", caller.get("kuma.io/service").unwrap());
    match client {
        Client::Anybody => true,
        Client::Tagged(tags) => tags.iter().all(|(key, value)| caller.get(key) == Some(value)),
        Client::Spiffe { id: wanted, and_below } => {
            id == *wanted || *and_below && id.starts_with(&format!("{wanted}/"))
        }
    }
}

/// Whether web v1, web v2, job and legacy/cron may call api, and which of them are counted as denied.
fn may_call(policies: &[(&str, Value)]) -> (Vec<bool>, Vec<bool>) {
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
    let any = |some: &[Clients<'_>], caller: &Tags| {
        some.iter().any(|c| is(c.are, caller) && !c.but.iter().any(|but| is(but, caller)))
    };
    let callers = [("web", "v1"), ("web", "v2"), ("job", "v1"), ("legacy/cron", "v1")];
    let callers = callers.map(|(service, version)| tags(service, version));
    let may = |caller: &Tags| any(&access.allowed(), caller) && !any(&access.denied(), caller);
    let counted = |caller: &Tags| any(&access.counted(), caller);
    (callers.iter().map(may).collect(), callers.iter().map(counted).collect())
}

fn from(items: &[(Value, &str)]) -> Value {
    let item = |(target, action): &(Value, &str)| json!({"targetRef": target, "default": {"action": action}});
    json!({"from": items.iter().map(item).collect::<Vec<_>>()})
}

fn rules(list: &str, how: &str, id: &str) -> Value {
    json!({"rules": [{"default": {list: [{"spiffeID": {"type": how, "value": id}}]}}]})
}

#[test]
fn who_is_not_allowed_may_not_call_and_a_denial_holds_against_all() {
    let mesh = || json!({"kind": "Mesh"});
    let web = || json!({"kind": "MeshService", "name": "web"});
    let v2 = || json!({"kind": "MeshSubset", "tags": {"version": "v2"}});
    let job = rules("allow", "Exact", "spiffe://default/job");
    let no_legacy = rules("deny", "Prefix", "spiffe://default/legacy");
    for (what, policies, may) in [
        ("nothing is said", vec![], [0, 0, 0, 0]),
        ("everybody", vec![("a", from(&[(mesh(), "Allow")]))], [1, 1, 1, 1]),
        ("everybody, as Kuma 2.0 wrote it", vec![("a", from(&[(mesh(), "ALLOW")]))], [1, 1, 1, 1]),
        ("one service", vec![("a", from(&[(web(), "Allow")]))], [1, 1, 0, 0]),
        (
            "the later item holds",
            vec![("a", from(&[(web(), "Allow"), (v2(), "Deny")]))],
            [1, 0, 0, 0],
        ),
        ("in its order", vec![("a", from(&[(v2(), "Deny"), (web(), "Allow")]))], [1, 1, 0, 0]),
        (
            "a mesh-wide denial in `from` wins over `rules`",
            vec![("a", from(&[(mesh(), "Deny"), (web(), "Allow")])), ("b", job.clone())],
            [1, 1, 0, 0],
        ),
        (
            "a denial holds, whoever allows",
            vec![("a", from(&[(mesh(), "Allow")])), ("b", no_legacy), ("c", job)],
            [1, 1, 1, 0],
        ),
        (
            "a prefix is of whole segments",
            vec![("a", rules("allow", "Prefix", "spiffe://default/leg"))],
            [0, 0, 0, 0],
        ),
    ] {
        assert_eq!(may_call(&policies).0, may.map(|may| may == 1), "{what}");
    }
}

#[test]
fn a_denial_can_be_tried_before_it_is_made() {
    let watched = rules("allowWithShadowDeny", "Exact", "spiffe://default/job");
    let (may, counted) = may_call(&[("a", watched)]);
    assert_eq!((may[2], &*counted), (true, &[false, false, true, false][..]));
}

#[test]
fn what_names_nobody_is_refused() {
    let refused = |spec: Value| {
        let findings = MESH_TRAFFIC_PERMISSION.read(&spec).findings;
        findings.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    };
    let mesh = json!({"kind": "Mesh"});
    for (spec, says) in [
        (json!({"from": [{"targetRef": mesh, "default": {}}]}), "from[0].default.action must be"),
        (json!({"to": [{"targetRef": mesh, "default": {"action": "Allow"}}]}), "not supported"),
        (json!({"rules": [{"default": {}}]}), "at least one of allow"),
        (json!({"rules": [{"default": {"action": "Allow"}}]}), "is of 'from'"),
        (json!({"rules": [{"default": {"allow": [{}]}}]}), "must name a client"),
        (rules("allow", "Exact", "web"), "must be a SPIFFE id"),
        (rules("allow", "Prefix", "spiffe://default/"), "without a slash"),
        (
            json!({"rules": [{"default": {"allow": [{"sni": {"type": "Exact", "value": "a"}}]}}]}),
            "not in this version",
        ),
        (json!({}), "at least one of 'to', 'from' or 'rules'"),
    ] {
        let why = refused(spec.clone());
        assert!(why.contains(says), "{spec}: {why}");
    }
}

#[test]
fn dataplane_labels_match_labels_and_the_name_but_not_tags() {
    for (labels, selected) in [
        (json!({"app": "api"}), true),
        (json!({"kuma.io/display-name": "api-1"}), true),
        (json!({"kuma.io/display-name": "api"}), false),
        (json!({"version": "v1"}), false),
    ] {
        let mut allow = from(&[(json!({"kind": "Mesh"}), "Allow")]);
        allow["targetRef"] = json!({"kind": "Dataplane", "labels": labels});
        assert_eq!(may_call(&[("a", allow)]).0, [selected; 4], "{labels}");
    }
}
