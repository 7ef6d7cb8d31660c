//! Permissions of both generations.

use super::*;
use crate::plan::Caller;

/// Returns which of web v1, web v2, job and legacy/cron may call the proxy.
fn allowed(fixture: &Fixture) -> [u8; 4] {
    let access = fixture.inbound(0).0.access;
    let callers = [("web", "v1"), ("web", "v2"), ("job", "v1"), ("legacy/cron", "v1")];
    callers.map(|(service, version)| {
        let tags = [("kuma.io/service", service), ("version", version)];
        let caller: Caller = tags.map(|(key, value)| (key.into(), value.into())).into();
        access.authorizer("m")(&caller).into()
    })
}

fn from(name: &str, items: &[(&str, &str)]) -> String {
    let item = |(target, action): &(&str, &str)| {
        format!("{{targetRef: {target}, default: {{action: {action}}}}},")
    };
    format!(
        "MeshTrafficPermission {name}: {{from: [{}]}}",
        items.iter().map(item).collect::<String>()
    )
}

fn rule(name: &str, list: &str, kind: &str, path: &str) -> String {
    let client = format!("{{spiffeID: {{type: {kind}, value: 'spiffe://m/{path}'}}}}");
    format!("MeshTrafficPermission {name}: {{rules: [{{default: {{{list}: [{client}]}}}}]}}")
}

const MESH: &str = "{kind: Mesh}";

#[test]
fn denies_by_default_and_deny_overrides_allow() {
    let (web, v2) = ("{kind: MeshService, name: web}", "{kind: MeshSubset, tags: {version: v2}}");
    let job = || rule("job", "allow", "Exact", "job");
    let ban = || rule("ban", "deny", "Prefix", "legacy");
    for (policies, expected) in [
        (vec![], [0, 0, 0, 0]),
        (vec![from("a", &[(MESH, "Allow")])], [1, 1, 1, 1]),
        (vec![from("a", &[(web, "Allow")])], [1, 1, 0, 0]),
        (vec![from("a", &[(web, "Allow"), (v2, "Deny")])], [1, 0, 0, 0]),
        (vec![from("a", &[(v2, "Deny"), (web, "Allow")])], [1, 1, 0, 0]),
        (vec![from("a", &[(MESH, "Deny"), (web, "Allow")]), job()], [1, 1, 0, 0]),
        (vec![from("a", &[(MESH, "Allow")]), ban(), job()], [1, 1, 1, 0]),
        // A prefix matches whole segments.
        (vec![rule("a", "allow", "Prefix", "leg")], [0, 0, 0, 0]),
        // A workload's owner cannot override a denial.
        (vec![ban(), rule("a namespace=shop", "allow", "Prefix", "legacy"), job()], [0, 0, 1, 0]),
    ] {
        let fixture = Fixture::new(&policies.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(allowed(&fixture.label(NAMESPACE_LABEL, "shop")), expected, "{policies:?}");
    }
}

#[test]
fn shadow_deny_allows_and_counts() {
    let fixture = Fixture::new(&[&rule("a", "allowWithShadowDeny", "Exact", "job")]);
    assert_eq!(allowed(&fixture), [0, 0, 1, 0]);
    assert_eq!(fixture.inbound(0).0.access.shadow_denied().len(), 1);
}

fn allow_at(target: &str) -> String {
    let spec = from("a", &[(MESH, "Allow")]);
    spec.replace("{from:", &format!("{{targetRef: {target}, from:"))
}

#[test]
fn dataplane_selector_matches_labels_and_name_but_not_tags() {
    for (labels, expected) in [
        ("{app: api}", 1),
        ("{kuma.io/display-name: api-1}", 1),
        ("{kuma.io/display-name: api}", 0),
        ("{version: v1}", 0),
    ] {
        let fixture = Fixture::new(&[&allow_at(&format!("{{kind: Dataplane, labels: {labels}}}"))]);
        assert_eq!(allowed(&fixture.label("app", "api")), [expected; 4], "{labels}");
    }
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
        let policy = allow_at(&format!("{{kind: Dataplane, sectionName: '{section}'}}"));
        let fixture = Fixture { ports: vec![8080, 9000, 0], ..Fixture::new(&[&policy]) };
        let is_open = |index| !fixture.inbound(index).0.access.allowed().is_empty();
        assert_eq!([0, 1, 2].map(is_open), expected, "{section:?}");
    }
}

fn legacy(head: &str, destination: &str) -> String {
    format!(
        "TrafficPermission {head}: {{sources: [{{match: {{SERVICE: '*'}}}}], destinations: [{{match: {{{destination}}}}}]}}"
    )
}

#[test]
fn most_specific_traffic_permission_wins() {
    let (api, any) = ("SERVICE: api", "SERVICE: '*'");
    for (policies, winner) in [
        ([legacy("a", "SERVICE: web"), legacy("b", "SERVICE: api, team: '*'")], None),
        ([legacy("a created=2", any), legacy("b", api)], Some("b")),
        ([legacy("a", "SERVICE: '*', version: '*'"), legacy("b", api)], Some("a")),
        ([legacy("a", api), legacy("b created=2", api)], Some("b")),
        ([legacy("b", api), legacy("a", api)], Some("a")),
    ] {
        let access = Fixture::new(&[&policies[0], &policies[1]]).inbound(0).0.access;
        assert_eq!(access.legacy.as_ref().map(|policy| &*policy.name), winner, "{policies:?}");
    }
}

#[test]
fn permission_that_is_not_understood_denies_everyone() {
    let (open, old) = (from("open", &[(MESH, "Allow")]), legacy("old", "SERVICE: '*'"));
    let at = |target: &str| {
        format!(
            "MeshTrafficPermission new: {{targetRef: {target}, rules: [{{default: {{later: 1}}}}]}}"
        )
    };
    for (policy, expected) in [
        (from("new", &[(MESH, "Audit")]), 0),
        (from("new", &[("{kind: Mesh, when: sunday}", "Allow")]), 0),
        (at("{kind: Workload}"), 0),
        (at("{kind: MeshService, name: other}"), 1),
    ] {
        for other in [&open, &old] {
            assert_eq!(allowed(&Fixture::new(&[&policy, other])), [expected; 4], "{policy}");
        }
    }
    let narrow = legacy("narrow", "SERVICE: api").replace("{sources", "{when: sunday, sources");
    assert_eq!(allowed(&Fixture::new(&[&narrow, &old])), [0; 4]);
}

#[test]
fn permissions_that_expand_too_much_deny_all_calls() {
    let policy = |name: &str, items: usize, actions: [&str; 2]| {
        let target = |number: usize| format!("{{kind: MeshService, name: {name}-{number}}}");
        let targets = Vec::from_iter((0..items).map(target));
        let items = targets.iter().map(String::as_str).zip(actions.into_iter().cycle());
        from(name, &Vec::from_iter(items))
    };
    let web = from("web", &[("{kind: MeshService, name: web}", "Allow")]);

    let long = policy("long", 2000, ["Allow", "Allow"]);
    assert_eq!(allowed(&Fixture::new(&[&web, &long])), [1, 1, 0, 0]);

    let longer = policy("longer", 2000, ["Allow", "Allow"]);
    let alternating = policy("alternating", 1000, ["Allow", "Deny"]);
    for policies in [&[&*web, &long, &longer][..], &[&web, &alternating]] {
        let fixture = Fixture::new(policies);
        assert_eq!(allowed(&fixture), [0; 4]);
        assert!(fixture.inbound(0).1.notes[0].message.contains("are denied"));
    }
}
