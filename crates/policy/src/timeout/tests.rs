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

fn with_proxy<T>(labels: &Labels, ports: &[u16], then: impl FnOnce(&Proxy<'_>) -> T) -> T {
    let service = tags(&[("kuma.io/service", "api")]);
    let name = |port: &u16| if *port == 9000 { "admin" } else { "" };
    let inbound = |port: &u16| Inbound { port: *port, name: name(port), tags: &service };
    let inbounds = ports.iter().map(inbound).collect();
    then(&Proxy { name: "api-1", labels, is_gateway: false, inbounds })
}

fn after(seconds: u64) -> Limit {
    Limit::After(Duration::from_secs(seconds))
}

/// The connect timeout, the limit of a request, and who set that.
fn told(plan: &TrafficPlan) -> (u64, Limit, Option<String>) {
    let request = &plan.timeouts.request;
    let by = request.by().map(|by| by.name.to_string());
    (plan.timeouts.connect.as_secs(), **request, by)
}

#[test]
fn how_narrowly_a_proxy_is_selected_comes_before_its_destinations() {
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
    let by = |name: &str| Some(name.to_owned());
    for (app, service, expected) in [
        ("web", "backend", (2, after(3), by("web"))),
        ("other", "backend", (2, after(5), by("backend"))),
        ("other", "cache", (2, after(10), by("all"))),
    ] {
        with_proxy(&Labels::from([("app".to_owned(), app.to_owned())]), &[80], |proxy| {
            let plan = all.selecting(proxy).outbound(service, true);
            assert_eq!(told(&plan), expected, "{app} to {service}");
        });
    }
}

#[test]
fn inbounds_are_ruled_by_both_generations() {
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
            let by = |name: &str| Some(name.to_owned());
            assert_eq!(told(&selected.inbound(0, true)), (10, after(30), by("base")));
            assert_eq!(told(&selected.inbound(1, true)), (10, Limit::Never, by("admin")));
            assert_eq!(told(&selected.outbound("x", true)), (5, Limit::Never, None));
        });
    }
}

#[test]
fn a_document_is_refused_by_the_names_of_its_fields() {
    let mesh = json!({"kind": "Mesh"});
    let good = json!({"idleTimeout": "1h"});
    for (spec, field, reason) in [
        (json!({}), "", "at least one of"),
        (json!({"to": [{"default": good}]}), "to[0]", "missing field `targetRef`"),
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
            "expected a duration such as 30s",
        ),
        (
            json!({"to": [{"targetRef": {"kind": "MeshHTTPRoute", "name": "r"}, "default": good}]}),
            "to[0].targetRef.kind",
            "not in this version yet",
        ),
        (
            json!({"to": [{"targetRef": {"kind": "MeshSubset"}, "default": good}]}),
            "to[0].targetRef.kind",
            "'MeshSubset' is not supported",
        ),
        (
            json!({"targetRef": {"kind": "MeshGateway", "name": "g"}, "rules": [{"default": good}]}),
            "targetRef.kind",
            "not in this version yet",
        ),
        (
            json!({"rules": [{"matches": [{}], "default": good}]}),
            "rules[0].matches",
            "not in this version yet",
        ),
        (
            json!({"rules": [{"default": good}], "to": [{"targetRef": mesh, "default": good}]}),
            "to",
            "must be empty",
        ),
    ] {
        let findings = MESH_TIMEOUT.read(&spec).findings;
        let found = findings.iter().any(|one| one.field == field && one.reason.contains(reason));
        assert!(found, "{spec}: {findings:?}");
    }
    let strange = json!({"to": [{"targetRef": mesh, "default": {"idleTimeout": "1m", "tcp": 1}}]});
    let reading = MESH_TIMEOUT.read(&strange);
    assert_eq!((reading.unknown, reading.findings), (vec!["to[0].default.tcp".to_owned()], vec![]));
    let canonical = r#"{"to":[{"targetRef":{"kind":"Mesh"},"default":{"idleTimeout":"1m0s"}}]}"#;
    assert_eq!(reading.canonical, canonical);
}

#[test]
fn a_port_number_selects_only_an_unnamed_inbound() {
    // The last inbound stands for a gateway or the metrics listener.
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
            let selected = |at| told(&all.selecting(proxy).inbound(at, true)).2.is_some();
            assert_eq!([0, 1, 2].map(selected), expected, "{section:?}");
        });
    }
}

fn timeout_to(target: Value) -> Value {
    json!({"to": [{"targetRef": target, "default": {"http": {"requestTimeout": "1s"}}}]})
}

#[test]
fn a_proxy_without_inbounds_is_selected_by_name() {
    let mut spec = timeout_to(json!({"kind": "Mesh"}));
    spec["targetRef"] = json!({"kind": "Dataplane", "name": "api-1"});
    let all = policies(&[("a", spec)]);
    let plan = with_proxy(&Labels::new(), &[], |proxy| all.selecting(proxy).outbound("db", true));
    assert_eq!(told(&plan).1, after(1));
}

#[test]
fn the_policy_name_outranks_a_service_tag_destination() {
    let all = policies(&[
        ("a", timeout_to(json!({"kind": "Mesh"}))),
        ("b", timeout_to(json!({"kind": "MeshService", "name": "db"}))),
    ]);
    let plan = with_proxy(&Labels::new(), &[80], |proxy| all.selecting(proxy).outbound("db", true));
    assert_eq!(told(&plan).2.as_deref(), Some("a"));
}
