use std::time::Duration;

use serde_json::{Value, json};

use super::MESH_TIMEOUT;
use crate::plan::Limit;
use crate::{Inbound, Labels, Origin, Policies, Policy, Proxy, Tags, TrafficPlan};

fn tags(pairs: &[(&str, &str)]) -> Tags {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn policies(all: &[(&str, Value)]) -> Policies<String> {
    let mut policies = Policies::default();
    for (name, spec) in all {
        let policy = Policy::new(&MESH_TIMEOUT, name, Origin::Global, &spec.to_string());
        policies.insert((*name).to_owned(), policy.unwrap());
    }
    policies
}

fn with_proxy<T>(labels: &Labels, ports: &[u16], f: impl FnOnce(&Proxy<'_>) -> T) -> T {
    let service = tags(&[("kuma.io/service", "api")]);
    let name = |port: &u16| if *port == 9000 { "admin" } else { "" };
    let inbound = |port: &u16| Inbound { port: *port, name: name(port), tags: &service };
    let inbounds = ports.iter().map(inbound).collect();
    f(&Proxy { name: "api-1", labels, is_gateway: false, inbounds })
}

fn after(seconds: u64) -> Limit {
    Limit::After(Duration::from_secs(seconds))
}

/// Returns the connect timeout, the request timeout and the policy that set the latter.
fn summarize(plan: &TrafficPlan) -> (u64, Limit, Option<String>) {
    let request = &plan.timeouts.request;
    let policy = request.policy().map(|policy| policy.name.to_string());
    (plan.timeouts.connect.as_secs(), **request, policy)
}

#[test]
fn proxy_specificity_outranks_destination() {
    let all = policies(&[
        (
            "all",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {
            "connectionTimeout": "2s", "http": {"requestTimeout": "10s"}}}]}),
        ),
        (
            "backend",
            json!({"targetRef": {"kind": "Mesh"}, "to": [{
            "targetRef": {"kind": "MeshService", "labels": {"kuma.io/display-name": "backend"}},
            "default": {"http": {"requestTimeout": "5s"}}}]}),
        ),
        (
            "web",
            json!({"targetRef": {"kind": "Dataplane", "labels": {"app": "web"}}, "to": [{
            "targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "3s"}}}]}),
        ),
    ]);
    let policy = |name: &str| Some(name.to_owned());
    for (app, service, expected) in [
        ("web", "backend", (2, after(3), policy("web"))),
        ("other", "backend", (2, after(5), policy("backend"))),
        ("other", "cache", (2, after(10), policy("all"))),
    ] {
        with_proxy(&Labels::from([("app".to_owned(), app.to_owned())]), &[80], |proxy| {
            let plan = all.selecting(proxy).outbound(service, true);
            assert_eq!(summarize(&plan), expected, "{app} to {service}");
        });
    }
}

#[test]
fn from_and_rules_both_configure_inbounds() {
    let (rules, from) = (
        json!({"rules": [{"default": {"http": {"requestTimeout": "30s"}}}]}),
        json!({"from": [{"targetRef": {"kind": "Mesh"},
            "default": {"http": {"requestTimeout": "30s"}}}]}),
    );
    for base in [rules, from] {
        let admin = json!({"targetRef": {"kind": "Dataplane", "sectionName": "admin"},
            "rules": [{"default": {"http": {"requestTimeout": "0s"}}}]});
        let all = policies(&[("base", base), ("admin", admin)]);
        with_proxy(&Labels::new(), &[8080, 9000], |proxy| {
            let selected = all.selecting(proxy);
            let policy = |name: &str| Some(name.to_owned());
            assert_eq!(summarize(&selected.inbound(0, true)), (10, after(30), policy("base")));
            assert_eq!(summarize(&selected.inbound(1, true)), (10, Limit::Never, policy("admin")));
            assert_eq!(summarize(&selected.outbound("x", true)), (5, Limit::Never, None));
        });
    }
}

#[test]
fn reports_violations_with_field_paths() {
    let mesh = json!({"kind": "Mesh"});
    let valid = json!({"idleTimeout": "1h"});
    for (spec, field, reason) in [
        (json!({}), "", "at least one of"),
        (json!({"to": [{"default": valid}]}), "to[0]", "missing field `targetRef`"),
        (
            json!({"to": [{"targetRef": mesh, "default": {}}]}),
            "to[0].default",
            "at least one timeout",
        ),
        (
            json!({"to": [{"targetRef": mesh, "default": {"connectionTimeout": "0s"}}]}),
            "to[0].default.connectionTimeout",
            "greater than zero",
        ),
        (
            json!({"to": [{"targetRef": mesh, "default": {"http": {"requestTimeout": 15}}}]}),
            "to[0].default.http.requestTimeout",
            "expected a non-negative duration such as 30s",
        ),
        (
            json!({"to": [{"targetRef": {"kind": "MeshHTTPRoute", "name": "r"}, "default": valid}]}),
            "to[0].targetRef.kind",
            "not supported yet",
        ),
        (
            json!({"to": [{"targetRef": {"kind": "MeshSubset"}, "default": valid}]}),
            "to[0].targetRef.kind",
            "'MeshSubset' is not supported",
        ),
        (
            json!({"targetRef": {"kind": "MeshGateway", "name": "g"}, "rules": [{"default": valid}]}),
            "targetRef.kind",
            "not supported yet",
        ),
        (
            json!({"rules": [{"matches": [{}], "default": valid}]}),
            "rules[0].matches",
            "not supported yet",
        ),
        (
            json!({"rules": [{"default": valid}], "to": [{"targetRef": mesh, "default": valid}]}),
            "to",
            "must be empty",
        ),
    ] {
        let violations = MESH_TIMEOUT.parse(&spec).violations;
        let found = violations.iter().any(|v| v.field == field && v.reason.contains(reason));
        assert!(found, "{spec}: {violations:?}");
    }
    let with_unknown_field =
        json!({"to": [{"targetRef": mesh, "default": {"idleTimeout": "1m", "tcp": 1}}]});
    let parsed = MESH_TIMEOUT.parse(&with_unknown_field);
    assert_eq!((parsed.unknown, parsed.violations), (vec!["to[0].default.tcp".to_owned()], vec![]));
    let canonical = r#"{"to":[{"targetRef":{"kind":"Mesh"},"default":{"idleTimeout":"1m0s"}}]}"#;
    assert_eq!(parsed.canonical, canonical);
}

#[test]
fn port_number_selects_only_unnamed_inbound() {
    // The last inbound represents a gateway or the metrics listener.
    for (section, expected) in [
        ("8080", [true, false, false]),
        ("9000", [false; 3]),
        ("admin", [false, true, false]),
        ("0", [false; 3]),
        ("", [true; 3]),
    ] {
        let spec = json!({"targetRef": {"kind": "Dataplane", "sectionName": section},
            "rules": [{"default": {"http": {"requestTimeout": "1s"}}}]});
        let all = policies(&[("a", spec)]);
        with_proxy(&Labels::new(), &[8080, 9000, 0], |proxy| {
            let selected =
                |index| summarize(&all.selecting(proxy).inbound(index, true)).2.is_some();
            assert_eq!([0, 1, 2].map(selected), expected, "{section:?}");
        });
    }
}

fn timeout_to(target: Value) -> Value {
    json!({"to": [{"targetRef": target, "default": {"http": {"requestTimeout": "1s"}}}]})
}

#[test]
fn selects_proxy_without_inbounds_by_name() {
    let mut spec = timeout_to(json!({"kind": "Mesh"}));
    spec["targetRef"] = json!({"kind": "Dataplane", "name": "api-1"});
    let all = policies(&[("a", spec)]);
    let plan = with_proxy(&Labels::new(), &[], |proxy| all.selecting(proxy).outbound("db", true));
    assert_eq!(summarize(&plan).1, after(1));
}

#[test]
fn policy_name_outranks_service_tag_destination() {
    let all = policies(&[
        ("a", timeout_to(json!({"kind": "Mesh"}))),
        ("b", timeout_to(json!({"kind": "MeshService", "name": "db"}))),
    ]);
    let plan = with_proxy(&Labels::new(), &[80], |proxy| all.selecting(proxy).outbound("db", true));
    assert_eq!(summarize(&plan).2.as_deref(), Some("a"));
}
