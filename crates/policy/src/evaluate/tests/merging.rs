//! The order of policies, and how their configurations merge.

use super::*;
use crate::plan::{Action, LogFilter, LogSink, PathMatch, RETRY_POLICY_HEADER, RoutePlan};

const WEB: &str = "targetRef: {kind: Dataplane, labels: {app: web}}";
const BACKEND: &str = "targetRef: {kind: MeshService, name: backend}";
const MESH: &str = "targetRef: {kind: Mesh}";

#[test]
fn proxy_specificity_outranks_destination() {
    let by_label = "targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend}}";
    let policies = [
        &*format!(
            "MeshTimeout all: {{to: [{{{MESH}, default: {{connectionTimeout: 2s, http: {{requestTimeout: 10s}}}}}}]}}"
        ),
        &format!(
            "MeshTimeout service: {{to: [{{{by_label}, default: {{http: {{requestTimeout: 5s}}}}}}]}}"
        ),
        &format!(
            "MeshTimeout web: {{{WEB}, to: [{{{BACKEND}, default: {{idleTimeout: 20m, http: {{requestTimeout: 3s}}}}}}]}}"
        ),
    ];
    for (app, service, expected) in [
        ("web", "backend", "http.requestTimeout=3s(web) idleTimeout=20m0s(web)"),
        ("other", "backend", "http.requestTimeout=5s(service)"),
        ("other", "cache", "http.requestTimeout=10s(all)"),
    ] {
        let (_, report) = Fixture::new(&policies).label("app", app).outbound(service);
        assert_eq!(settings(&report), format!("connectionTimeout=2s(all) {expected}"));
    }
}

#[test]
fn policy_name_outranks_service_tag_destination() {
    let timeout = |name, to, time| {
        format!(
            "MeshTimeout {name}: {{to: [{{{to}, default: {{http: {{requestTimeout: {time}}}}}}}]}}"
        )
    };
    let fixture = Fixture::new(&[&timeout("a", MESH, "1s"), &timeout("b", BACKEND, "2s")]);
    assert_eq!(fixture.request_timeout("backend"), Some(1));
}

#[test]
fn inbounds_merge_from_and_rules_by_section() {
    let api = "kind: Dataplane, labels: {app: api}";
    let request = "default: {http: {requestTimeout: 30s}}";
    for base in [format!("rules: [{{{request}}}]"), format!("from: [{{{MESH}, {request}}}]")] {
        let policies = [
            &*format!("MeshTimeout base: {{{base}}}"),
            &format!(
                "MeshTimeout idle: {{targetRef: {{{api}}}, rules: [{{default: {{idleTimeout: 10m}}}}]}}"
            ),
            &format!(
                "MeshTimeout admin: {{targetRef: {{{api}, sectionName: admin}}, rules: [{{default: \
                 {{http: {{requestTimeout: 0s}}}}}}]}}"
            ),
        ];
        let fixture =
            |app| Fixture { ports: vec![8080, 9000], ..Fixture::new(&policies) }.label("app", app);
        let timeouts = |app, index| {
            let (plan, _) = fixture(app).inbound(index);
            (seconds(plan.timeouts[0].1.request), seconds(plan.connection.idle))
        };
        assert_eq!(timeouts("api", 0), (Some(30), Some(600)));
        assert_eq!(timeouts("api", 1), (None, Some(600)));
        assert_eq!(timeouts("other", 0), (Some(30), Some(7200)));
        assert_eq!(fixture("api").request_timeout("backend"), None);
    }
}

#[test]
fn narrower_client_match_outranks_policy() {
    let rule = |kind, id, conf| {
        format!(
            "{{matches: [{{spiffeID: {{type: {kind}, value: 'spiffe://m{id}'}}}}], default: {{http: {conf}}}}}"
        )
    };
    let (exact, prefix) = (
        rule("Exact", "/web", "{requestTimeout: 1s}"),
        rule("Prefix", "", "{streamIdleTimeout: 2s}"),
    );
    let (plan, _) = Fixture::new(&[
        "MeshTimeout a: {rules: [{default: {http: {requestTimeout: 3s}}}]}",
        &format!("MeshTimeout b: {{rules: [{exact}, {prefix}]}}"),
    ])
    .inbound(0);
    let timeouts = plan.timeouts.iter().map(|(_, t)| (seconds(t.request), seconds(t.stream_idle)));
    assert!(timeouts.eq([(Some(1), Some(2)), (Some(3), Some(2)), (Some(3), None)]), "{plan:?}");
}

/// Describes each route as `PATH BACKENDS +HEADERS POLICY TIMEOUT`.
fn routes(plan: &OutboundPlan) -> Vec<String> {
    let describe = |route: &RoutePlan| {
        let Action::Forward(forward) = &route.action else { return None };
        let backends = forward.backends.iter().map(|backend| {
            format!(
                "{}*{}",
                backend.destination.as_ref().map_or_else(|| "fail".into(), ToString::to_string),
                backend.weight
            )
        });
        let path = match &route.matches.path {
            PathMatch::Exact(path) | PathMatch::Segments(path) => path,
            _ => "/",
        };
        let policy = route.rule.as_ref().map_or("default", |rule| &rule.policy.name);
        let (backends, headers) =
            (backends.collect::<Vec<_>>().join(","), route.request_headers.update.len());
        Some(format!("{path} {backends} +{headers} {policy} {:?}", seconds(route.timeouts.request)))
    };
    plan.routes.iter().filter_map(describe).collect()
}

const ROOT: &str = "matches: [{path: {type: PathPrefix, value: /}}]";

#[test]
fn route_rules_merge_by_their_matches() {
    let version = |v, weight| {
        format!("{{kind: MeshServiceSubset, name: backend, tags: {{v: '{v}'}}, weight: {weight}}}")
    };
    let (most, few, only) = (version(1, 90), version(2, 10), version(1, 1));
    let policies = [
        &*format!(
            "MeshHTTPRoute split: {{to: [{{{BACKEND}, rules: [{{{ROOT}, default: {{backendRefs: [{most}, {few}]}}}}, \
             {{matches: [{{path: {{type: Exact, value: /health}}}}], default: {{backendRefs: [{only}]}}}}]}}]}}"
        ),
        &format!(
            "MeshHTTPRoute mark: {{{WEB}, to: [{{{BACKEND}, rules: [{{{ROOT}, default: {{filters: [{{type: \
             RequestHeaderModifier, requestHeaderModifier: {{set: [{{name: x-from, value: web}}]}}}}]}}}}]}}]}}"
        ),
        "MeshTimeout fast: {to: [{targetRef: {kind: MeshHTTPRoute, name: split}, default: {http: {requestTimeout: 1s}}}]}",
    ];
    let routes_of = |app| routes(&Fixture::new(&policies).label("app", app).outbound("backend").0);
    let health = "/health backend{v=1}*1 +0 split Some(1)";
    assert_eq!(routes_of("web"), [health, "/ backend{v=1}*90,backend{v=2}*10 +1 mark None"]);
    assert_eq!(routes_of("other"), [health, "/ backend{v=1}*90,backend{v=2}*10 +0 split Some(1)"]);
}

#[test]
fn missing_backend_fails_its_share() {
    let route = |to: &str| {
        let backends = "[{kind: MeshService, name: ghost}, {kind: MeshService, name: db}, {kind: MeshService, name: cache}]";
        let to = format!(
            "{{targetRef: {{kind: MeshService, name: {to}}}, rules: [{{{ROOT}, default: {{backendRefs: {backends}}}}}]}}"
        );
        format!("MeshHTTPRoute a: {{to: [{to}]}}")
    };
    let (plan, report) = Fixture::new(&[&route("backend")]).outbound("backend");
    assert_eq!(
        (routes(&plan), report.notes.len()),
        (vec!["/ fail*2,cache*1 +0 a None".to_owned()], 2)
    );
    let (plan, report) = Fixture::new(&[&route("db")]).outbound("db");
    assert_eq!(plan.protocol, Some(Protocol::Tcp));
    assert!(notes(&report)[0].contains("not applied to traffic to \"db\": the service is TCP"));
}

#[test]
fn lists_are_replaced() {
    let policy = |kind, name, top, conf: &str| {
        format!("{kind} {name}: {{{top}, to: [{{{MESH}, default: {conf}}}]}}")
    };
    let on_web = |kind, wide, narrow| {
        let policies = [policy(kind, "wide", MESH, wide), policy(kind, "narrow", WEB, narrow)];
        Fixture::new(&[&policies[0], &policies[1]]).label("app", "web").outbound("backend").0
    };
    let file = "{backends: [{type: File, file: {path: /a}}]}";
    let logs =
        on_web("MeshAccessLog", file, "{backends: [{type: Tcp, tcp: {address: 'log:9000'}}]}").logs;
    assert!(
        matches!(&logs[..], [log] if matches!(log.sink, LogSink::Tcp(..)) && log.filter == LogFilter::All)
    );
    assert_eq!(on_web("MeshAccessLog", file, "{backends: []}").logs, []);
    let plan = on_web(
        "MeshRetry",
        "{http: {numRetries: 3, retryOn: [5xx, Reset]}}",
        "{http: {retryOn: ['429']}}",
    );
    let retry = &plan.routes[0].retries[0].retry;
    assert_eq!((retry.max_retries, &retry.status_codes[..]), (3, &[429][..]));
    assert!(!retry.conditions.contains(&"5xx") && !retry.conditions.contains(&"reset"));
}

#[test]
fn retries_always_cover_undelivered_requests() {
    for (service, conf, condition) in [
        ("rpc", "{grpc: {retryOn: [Canceled]}}", "cancelled"),
        ("backend", "{http: {retryOn: [5xx, HttpMethodGet]}}", "5xx"),
        ("backend", "{http: {numRetries: 0}}", "connect-failure"),
    ] {
        let policy = format!("MeshRetry a: {{to: [{{{MESH}, default: {conf}}}]}}");
        let rules = Fixture::new(&[&policy]).outbound(service).0.routes.remove(0).retries;
        assert!(rules[0].retry.conditions.contains(&condition), "{conf}");
        for rule in rules.iter() {
            assert!(rule.is_from_policy, "requests need {RETRY_POLICY_HEADER}");
            assert!(
                rule.retry.max_retries > 0 && rule.retry.conditions.contains(&"retriable-headers")
            );
        }
        assert_eq!(rules.last().unwrap().when, []);
    }
}

#[test]
fn policy_that_conflicts_after_merging_is_skipped() {
    let retry = |name, conf| {
        format!("MeshRetry {name}: {{to: [{{{MESH}, default: {{http: {{backOff: {conf}}}}}}}]}}")
    };
    let policies = [retry("b", "{baseInterval: 2s}"), retry("a", "{maxInterval: 1s}")];
    let (plan, report) = Fixture::new(&[&policies[0], &policies[1]]).outbound("backend");
    let retry = &plan.routes[0].retries[0].retry;
    assert_eq!((retry.base_interval.as_secs(), retry.max_interval), (2, None));
    assert!(matches!(&notes(&report)[..], [note] if note.starts_with("MeshRetry a: not applied")));
    assert_eq!(settings(&report), "http.backOff.baseInterval=2s(b)");
}

fn legacy(head: &str, source: &str, destination: &str, conf: &str) -> String {
    format!(
        "{head}: {{sources: [{{match: {{SERVICE: '{source}'}}}}], destinations: [{{match: {{SERVICE: '{destination}'}}}}], conf: {conf}}}"
    )
}

#[test]
fn most_specific_legacy_policy_applies_unless_successor_does() {
    let timeout = |name: &str, from, to, time| {
        legacy(
            &format!("Timeout {name}"),
            from,
            to,
            &format!("{{http: {{requestTimeout: {time}s}}}}"),
        )
    };
    let fixture = Fixture::new(&[
        &timeout("all", "*", "*", 1),
        &timeout("from-api", "api", "*", 2),
        &timeout("to-cache", "*", "cache", 3),
        &timeout("other", "web", "cache", 4),
        &format!("MeshTimeout new: {{to: [{{{BACKEND}, default: {{idleTimeout: 1m}}}}]}}"),
    ]);
    assert_eq!(fixture.request_timeout("cache"), Some(2), "a tie goes to the first name");
    let (_, report) = fixture.outbound("backend");
    assert_eq!(settings(&report), "idleTimeout=1m0s(new)");
    assert_eq!(
        notes(&report),
        [r#"Timeout from-api: ignored for traffic to "backend", which MeshTimeout new selects"#]
    );
    let other = Fixture { tags: part(&yaml("{SERVICE: x}")), ..fixture };
    assert_eq!([other.request_timeout("cache"), other.request_timeout("x")], [Some(3), Some(1)]);
    assert_eq!(Fixture { ports: Vec::new(), ..other }.request_timeout("cache"), None);
}

#[test]
fn traffic_route_merges_equal_destinations() {
    let split = |entries: &str| {
        let route = legacy("TrafficRoute a", "*", "*", &format!("{{split: [{entries}]}}"));
        let (plan, report) = Fixture::new(&[&route]).outbound("backend");
        (routes(&plan).concat(), notes(&report).concat())
    };
    let (routes, _) = split(
        "{weight: 1, destination: {SERVICE: '*'}}, {weight: 2, destination: {SERVICE: backend, v: '*'}}, \
         {weight: 3, destination: {SERVICE: cache, v: '2'}}, {weight: 0, destination: {SERVICE: x}}",
    );
    assert_eq!(routes, "/ backend*3,cache{v=2}*3 +0 default None");
    let entry = |weight: u32| format!("{{weight: {weight}, destination: {{SERVICE: cache}}}},");
    for (entries, reason) in
        [(entry(0), "are all 0"), (entry(u32::MAX) + &entry(1), "add up to over")]
    {
        let (routes, note) = split(&entries);
        assert!(routes.starts_with("/ backend*1 ") && note.contains(reason), "{routes}: {note}");
    }
}

#[test]
fn request_limit_is_reported_as_ignored_on_a_tcp_inbound() {
    let fixture = Fixture::new(&[
        "MeshRateLimit slow: {rules: [{default: {local: {http: {requestRate: {num: 1, interval: 1s}}}}}]}",
    ]);
    let notes_for = |protocol| {
        let (_, report) = fixture.evaluate(|policies, cx, report| {
            policies.inbound(0).inbound("api", protocol, cx, report)
        });
        notes(&report)
    };

    assert_eq!(notes_for(Protocol::Http), [""; 0]);
    assert!(notes_for(Protocol::Tcp)[0].contains("request limits apply only to HTTP"));
}
