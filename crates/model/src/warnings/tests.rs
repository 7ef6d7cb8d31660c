mod effect;

use std::sync::Arc;

use super::*;
use crate::testing::{dataplane, mesh, snapshot, traffic_permission};
use crate::{Owner, Resource};

const SERVICE: &str = "kuma.io/service";

fn proxy(service: &str) -> Resource {
    let proxy = dataplane(&format!("{service}-1")).address("10.0.0.1").tag(SERVICE, service);
    proxy.inbound(80).resource(Owner::zone("east"), 2)
}

fn strict_mesh() -> Resource {
    mesh("default").mtls("ca").resource(Owner::Global, 1)
}

fn allow(name: &str, from: &str, to: &str) -> Resource {
    let permission = traffic_permission(name).source(&[(SERVICE, from)]);
    permission.destination(&[(SERVICE, to)]).resource(Owner::Global, 3)
}

/// Builds a targetRef policy from a JSON spec.
fn policy(kind: Kind, name: &str, spec: &str) -> Resource {
    let mut policy = allow(name, "*", "*");
    policy.key = Key::new(kind, "default", name);
    policy.spec = crate::Spec::Json(spec.into());
    policy
}

/// Returns the warnings for writing one resource.
fn warnings_for(state: &Snapshot, put: Resource) -> Vec<String> {
    let (mut after, key) = (state.clone(), put.key.clone());
    let modified_at = state.version() + 1;
    after.put(Arc::new(Resource { modified_at, ..put }));
    change_warnings(state, &after, &[key])
}

/// Builds an ExternalService of the service `pay`. `settings` are further JSON fields of its `networking`.
fn external_service(name: &str, address: &str, settings: &str) -> Resource {
    let networking = format!(r#"{{"address":"{address}"{settings}}}"#);
    let spec = format!(r#"{{"networking":{networking},"tags":{{"{SERVICE}":"pay"}}}}"#);
    policy(Kind::ExternalService, name, &spec)
}

fn transparent_proxy(service: &str) -> Resource {
    let mut client = proxy(service);
    let mut spec = client.decode::<Dataplane>().unwrap();
    let ports = serde_json::json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    spec.networking.transparent_proxying = serde_json::from_value(ports).unwrap();
    client.spec = crate::Spec::Json(serde_json::to_string(&spec).unwrap().into());
    client
}

#[test]
fn warns_when_a_host_name_loses_its_vip() {
    let client = transparent_proxy("web");
    let server = external_service("pay", "pay.test:80", "");
    let before = snapshot([client.clone(), server.clone()]);
    let warns = |before: &Snapshot, after: Vec<Resource>| {
        let lines = change_warnings(before, &snapshot(after), &[]);
        lines.iter().any(|line| line.contains("no longer resolves to a VIP"))
    };

    assert!(warns(&before, vec![client.clone()]));
    assert!(warns(&before, vec![client.clone(), proxy("pay")]));
    let disabled = external_service("pay", "pay.test:80", r#","disableHostDNSEntry":true"#);
    assert!(warns(&before, vec![client.clone(), disabled]));
    assert!(warns(&before, vec![client.clone(), external_service("pay", "new.test:80", "")]));

    assert!(!warns(&before, vec![client.clone(), external_service("pay", "pay.test:81", "")]));
    assert!(!warns(&before, vec![client.clone(), external_service("other", "pay.test:80", "")]));
    assert!(!warns(&snapshot([proxy("web"), server]), vec![proxy("web")]));
    let by_address = snapshot([client.clone(), external_service("pay", "192.0.2.1:80", "")]);
    assert!(!warns(&by_address, vec![client]));
}

#[test]
fn warns_before_deleting_a_server_that_transparent_proxies_intercept() {
    let external = |settings: &str| external_service("pay", "192.0.2.1:80", settings);
    let client = transparent_proxy("web");
    let delete = |external: Resource, others: &[Resource]| {
        let before = snapshot(others.iter().cloned().chain([external]));
        change_warnings(&before, &snapshot(others.iter().cloned()), &[])
    };

    let clients = [client.clone()];
    assert!(delete(external(""), &clients)[0].contains("first set networking.disableHostDNSEntry"));
    assert!(delete(external(r#","disableHostDNSEntry":true"#), &clients).is_empty());
    assert!(delete(external(""), &[proxy("web")]).is_empty());

    let with_tls = r#","tls":{"enabled":true}"#;
    let before = snapshot([external(with_tls)]);
    let after = snapshot([external(&format!(r#"{with_tls},"disableHostDNSEntry":true"#))]);
    assert!(change_warnings(&before, &after, &[])[0].contains("no longer encrypted"));
    assert!(change_warnings(&after, &before, &[]).is_empty());
    assert!(delete(external(""), &[client, proxy("pay")]).is_empty());
}

#[test]
fn zone_does_not_silently_get_all_meshes() {
    let unlimited = crate::testing::zone("north").resource(Owner::Global, 1);
    let spec = crate::Spec::Json(r#"{"meshes":["shop"]}"#.into());
    let state = snapshot([Resource { spec, ..unlimited.clone() }]);

    assert!(warnings_for(&state, unlimited)[0].contains("may now serve all meshes"));
}

#[test]
fn warns_about_newly_denied_calls() {
    let state = snapshot([
        mesh("default").mtls("ca").resource(Owner::Global, 1),
        proxy("storefront"),
        proxy("web"),
        proxy("api"),
        allow("all", "*", "*"),
    ]);
    // Only the most specific permission applies.
    let lines = warnings_for(&state, allow("to-api", "web", "api"));
    assert_eq!(
        lines,
        ["now denied in mesh default: api → api", "now denied in mesh default: storefront → api"]
    );
    assert_eq!(warnings_for(&state, allow("to-api", "*", "api")), [""; 0]);
    let denied = r#"{"targetRef":{"kind":"MeshService","name":"api"},"from":[{"targetRef":{"kind":"MeshService",
        "name":"web"},"default":{"action":"Deny"}}]}"#;
    let lines = warnings_for(&state, policy(Kind::MeshTrafficPermission, "no-web", denied));
    let denies = |from: &str| format!("now denied in mesh default: {from} → api");
    // A MeshTrafficPermission supersedes legacy permissions.
    assert_eq!(lines[..3], ["api", "storefront", "web"].map(denies));
    assert!(lines[3].starts_with("TrafficPermission all is ignored for api"), "{lines:?}");
}

#[test]
fn identifies_client_only_proxy_by_name() {
    let laptop = dataplane("laptop").address("10.0.0.9").resource(Owner::zone("east"), 2);
    let state = snapshot([
        mesh("default").mtls("ca").resource(Owner::Global, 1),
        proxy("web"),
        laptop,
        allow("all", "*", "*"),
    ]);
    let lines = warnings_for(&state, allow("to-web", "web", "web"));
    assert_eq!(lines, ["now denied in mesh default: proxy laptop → web"]);
    let rule = r#"{"rules":[{"default":{"deny":[{"spiffeID":{"type":"Exact","value":"spiffe://default/dataplane/laptop"}}],
        "allow":[{"spiffeID":{"type":"Prefix","value":"spiffe://default"}}]}}]}"#;
    let lines = warnings_for(&state, policy(Kind::MeshTrafficPermission, "no-laptop", rule));
    assert_eq!(lines[0], "now denied in mesh default: proxy laptop → web");
    assert!(lines.len() == 2 && lines[1].contains("is ignored for web"), "{lines:?}");
}

/// Returns a MeshIdentity that gives every proxy the ID `spiffe://TRUST_DOMAIN/SERVICE`.
fn identity_in(trust_domain: &str) -> Resource {
    let spec = serde_json::json!({
        "selector": {"dataplane": {}},
        "spiffeID": {"trustDomain": trust_domain, "path": "/{{ .Workload }}"},
    });
    policy(Kind::MeshIdentity, "main", &spec.to_string())
}

fn allow_id(id: &str) -> Resource {
    let client = serde_json::json!({"spiffeID": {"type": "Exact", "value": id}});
    let spec = serde_json::json!({"rules": [{"default": {"allow": [client]}}]});
    policy(Kind::MeshTrafficPermission, "by-id", &spec.to_string())
}

#[test]
fn warns_about_calls_denied_to_mesh_identity() {
    let state = snapshot([
        strict_mesh(),
        proxy("api"),
        proxy("web"),
        identity_in("example.org"),
        allow_id("spiffe://example.org/web"),
    ]);
    let denied_by = |change: Resource| {
        let mut lines = warnings_for(&state, change);
        lines.retain(|line| line.starts_with("now denied"));
        lines
    };
    let from_web =
        ["now denied in mesh default: web → api", "now denied in mesh default: web → web"];

    assert_eq!(denied_by(allow_id("spiffe://example.org/api")), from_web, "another permission");
    assert_eq!(denied_by(identity_in("example.com")), from_web, "another ID");
    assert_eq!(denied_by(allow_id("spiffe://default/web")), [""; 0], "the same proxy");
}

#[test]
fn warns_about_skipping_permissive_mode() {
    let plain = mesh("default").resource(Owner::Global, 1);
    let strict = || mesh("default").mtls("ca").resource(Owner::Global, 1);
    assert_eq!(warnings_for(&snapshot([plain.clone()]), strict()), [""; 0], "no proxies");
    let lines = warnings_for(&snapshot([plain.clone(), proxy("web")]), strict());
    assert!(lines[0].contains("mode: PERMISSIVE first"), "{lines:?}");
    assert_eq!(lines[1..], ["now denied in mesh default: web → web"], "no permissions");
    let lines = warnings_for(&snapshot([strict(), proxy("web")]), plain);
    assert!(lines.len() == 1 && lines[0].contains("to plaintext in one step"), "{lines:?}");
}

#[test]
fn warns_about_unmatched_names() {
    let state = snapshot([strict_mesh(), proxy("api"), proxy("web")]);
    let prefix = "TrafficPermission p: no proxy offers";
    assert_eq!(
        warnings_for(&state, allow("p", "web", "apj")),
        [format!("{prefix} apj; did you mean api?")]
    );
    assert_eq!(warnings_for(&state, allow("p", "billing", "*")), [format!("{prefix} billing yet")]);
    assert_eq!(
        warnings_for(&snapshot([strict_mesh()]), allow("p", "billing", "*")),
        [""; 0],
        "no proxies"
    );
    let timeout = r#"{"to":[{"targetRef":{"kind":"MeshService","labels":{"kuma.io/display-name":"wep"}},
        "default":{"idleTimeout":"1s"}}]}"#;
    let lines = warnings_for(&state, policy(Kind::MeshTimeout, "t", timeout));
    assert_eq!(lines, ["MeshTimeout t: no proxy offers wep; did you mean web?"]);
    let subset = r#"{"targetRef":{"kind":"MeshSubset","tags":{"version":"v77"}},"to":[]}"#;
    let lines = warnings_for(&state, policy(Kind::MeshTimeout, "t", subset));
    assert_eq!(lines, ["MeshTimeout t: no proxy has version: v77 yet"]);
    for (target, expected) in
        [(r#""name":"web-1""#, 0), (r#""name":"web-9""#, 1), (r#""labels":{"app":"x"}"#, 1)]
    {
        let spec = format!(r#"{{"targetRef":{{"kind":"Dataplane",{target}}},"to":[]}}"#);
        let lines = warnings_for(&state, policy(Kind::MeshTimeout, "t", &spec));
        assert_eq!(lines.len(), expected, "{target}: {lines:?}");
    }
}

#[test]
fn warns_about_unmatched_subset_tags() {
    let state = snapshot([mesh("default").resource(Owner::Global, 1), proxy("api"), proxy("web")]);
    let mut route = allow("r", "*", "*");
    route.key = Key::new(Kind::TrafficRoute, "default", "r");
    let to = r#"{"sources":[{"match":{"kuma.io/service":"*"}}],"destinations":[{"match":{"kuma.io/service":"api"}}],
        "conf":{"destination":{"kuma.io/service":"api","version":"v77"}}}"#;
    route.spec = crate::Spec::Json(to.into());
    assert_eq!(
        warnings_for(&state, route),
        ["TrafficRoute r: no proxy of api has version: v77 yet"]
    );
}

#[test]
fn warns_about_unmatched_identities() {
    let state = snapshot([strict_mesh(), proxy("api"), proxy("web")]);
    let form = "proxy identities have the form spiffe://default/SERVICE";
    for (match_type, id, expected) in [
        ("Exact", "spiffe://default/web", ""),
        ("Exact", "spiffe://default/dataplane/web-1", ""),
        ("Exact", "spiffe://default/dataplane/laptop", "no proxy is named laptop yet"),
        ("Exact", "spiffe://default/weeb", "did you mean web?"),
        ("Prefix", "spiffe://default", ""),
        ("Prefix", "spiffe://default/web", ""),
        ("Prefix", "spiffe://default/we", "a prefix matches whole path segments"),
        ("Exact", "spiffe://other/web", form),
        ("Exact", "spiffe://default/ns/shop/sa/web", form),
    ] {
        let rule = format!(
            r#"{{"rules":[{{"default":{{"allow":[{{"spiffeID":{{"type":"{match_type}","value":"{id}"}}}}]}}}}]}}"#
        );
        let lines = warnings_for(&state, policy(Kind::MeshTrafficPermission, "p", &rule));
        let found = lines.iter().any(|line| !expected.is_empty() && line.contains(expected));
        assert_eq!(
            (lines.is_empty(), found),
            (expected.is_empty(), !expected.is_empty()),
            "{id}: {lines:?}"
        );
    }
}

#[test]
fn warns_about_proxies_excluded_by_constraints() {
    let state = snapshot([mesh("default").resource(Owner::Global, 1), proxy("api")]);
    let mut constrained = mesh("default").resource(Owner::Global, 1);
    let rules = r#"{"constraints":{"dataplaneProxy":{"requirements":[{"tags":{"team":"a"}}]}}}"#;
    constrained.spec = crate::Spec::Json(rules.into());
    assert_eq!(
        warnings_for(&state, constrained),
        ["proxy api-1 in mesh default will be rejected when it restarts: the mesh only \
             allows proxies with team=a"]
    );
}

/// Any user who can write a policy can request a dry run, so its cost must be bounded.
#[test]
fn truncates_analysis_of_large_mesh() {
    let proxies = (0..300).map(|n| proxy(&format!("s{n}")));
    let all =
        (0..3000).map(|n| allow(&format!("p{n}"), &format!("s{n}"), &format!("s{}", n % 300)));
    let mesh = mesh("default").mtls("ca").resource(Owner::Global, 1);
    let state = snapshot([mesh].into_iter().chain(proxies).chain(all));
    let lines = warnings_for(&state, allow("to-all", "nobody", "s1"));
    assert!(lines.iter().any(|line| line.contains("too large to analyze completely")), "{lines:?}");
}

#[test]
fn truncates_analysis_of_large_change() {
    let proxies = (0..500).map(|n| proxy(&format!("s{n}")));
    let mesh = mesh("default").resource(Owner::Global, 1);
    let state = snapshot([mesh].into_iter().chain(proxies));
    let (mut after, mut put) = (state.clone(), Vec::new());
    for n in 0..128 {
        let to: Vec<_> = (0..300)
            .map(|m| format!(r#"{{"targetRef":{{"kind":"MeshService","name":"nobody-{n}-{m}"}}}}"#))
            .collect();
        let timeout =
            policy(Kind::MeshTimeout, &format!("p{n}"), &format!(r#"{{"to":[{}]}}"#, to.join(",")));
        put.push(timeout.key.clone());
        after.put(Arc::new(Resource { modified_at: state.version() + 1, ..timeout }));
    }
    let lines = change_warnings(&state, &after, &put);
    assert_eq!(
        lines.iter().filter(|line| line.contains("more")).count(),
        4,
        "only 1000 references are checked"
    );
}
