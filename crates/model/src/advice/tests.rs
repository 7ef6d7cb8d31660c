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

/// A policy with a targetRef, by its spec.
fn policy(kind: Kind, name: &str, spec: &str) -> Resource {
    let mut policy = allow(name, "*", "*");
    policy.key = Key::new(kind, "default", name);
    policy.spec = crate::Spec::Json(spec.into());
    policy
}

/// What is said of a change that puts one more resource.
fn said(state: &Snapshot, put: Resource) -> Vec<String> {
    let (mut after, key) = (state.clone(), put.key.clone());
    let modified_at = state.version() + 1;
    after.put(Arc::new(Resource { modified_at, ..put }));
    advice(state, &after, &[key])
}

#[test]
fn access_that_a_permission_takes_away_is_told() {
    let state = snapshot([
        mesh("default").mtls("ca").resource(Owner::Global, 1),
        proxy("storefront"),
        proxy("web"),
        proxy("api"),
        allow("all", "*", "*"),
    ]);
    // The most specific permission rules alone.
    let lines = said(&state, allow("to-api", "web", "api"));
    assert_eq!(
        lines,
        ["now denied in mesh default: api → api", "now denied in mesh default: storefront → api"]
    );
    assert_eq!(said(&state, allow("to-api", "*", "api")), [""; 0]);
    let denied = r#"{"targetRef":{"kind":"MeshService","name":"api"},"from":[{"targetRef":{"kind":"MeshService",
        "name":"web"},"default":{"action":"Deny"}}]}"#;
    let lines = said(&state, policy(Kind::MeshTrafficPermission, "no-web", denied));
    let denies = |from: &str| format!("now denied in mesh default: {from} → api");
    // It takes the place of the older permissions.
    assert_eq!(lines[..3], ["api", "storefront", "web"].map(denies));
    assert!(lines[3].starts_with("TrafficPermission all is ignored for api"), "{lines:?}");
}

#[test]
fn clients_without_a_service_are_named_by_their_proxy() {
    let laptop = dataplane("laptop").address("10.0.0.9").resource(Owner::zone("east"), 2);
    let state = snapshot([
        mesh("default").mtls("ca").resource(Owner::Global, 1),
        proxy("web"),
        laptop,
        allow("all", "*", "*"),
    ]);
    let lines = said(&state, allow("to-web", "web", "web"));
    assert_eq!(lines, ["now denied in mesh default: proxy laptop → web"]);
    let rule = r#"{"rules":[{"default":{"deny":[{"spiffeID":{"type":"Exact","value":"spiffe://default/dataplane/laptop"}}],
        "allow":[{"spiffeID":{"type":"Prefix","value":"spiffe://default"}}]}}]}"#;
    let lines = said(&state, policy(Kind::MeshTrafficPermission, "no-laptop", rule));
    assert_eq!(lines[0], "now denied in mesh default: proxy laptop → web");
    assert!(lines.len() == 2 && lines[1].contains("is ignored for web"), "{lines:?}");
}

#[test]
fn a_jump_of_mtls_is_told() {
    let plain = mesh("default").resource(Owner::Global, 1);
    let strict = || mesh("default").mtls("ca").resource(Owner::Global, 1);
    assert_eq!(said(&snapshot([plain.clone()]), strict()), [""; 0], "nobody is there");
    let lines = said(&snapshot([plain.clone(), proxy("web")]), strict());
    assert!(lines[0].contains("mode: PERMISSIVE first"), "{lines:?}");
    assert_eq!(lines[1..], ["now denied in mesh default: web → web"], "no permission is there");
    let lines = said(&snapshot([strict(), proxy("web")]), plain);
    assert!(lines.len() == 1 && lines[0].contains("to plain text in one step"), "{lines:?}");
}

#[test]
fn names_that_nobody_has_are_pointed_out() {
    let state = snapshot([strict_mesh(), proxy("api"), proxy("web")]);
    let of = "TrafficPermission p: no proxy offers";
    assert_eq!(said(&state, allow("p", "web", "apj")), [format!("{of} apj; did you mean api?")]);
    assert_eq!(said(&state, allow("p", "billing", "*")), [format!("{of} billing yet")]);
    assert_eq!(
        said(&snapshot([strict_mesh()]), allow("p", "billing", "*")),
        [""; 0],
        "no proxy is there"
    );
    let times = r#"{"to":[{"targetRef":{"kind":"MeshService","labels":{"kuma.io/display-name":"wep"}},
        "default":{"idleTimeout":"1s"}}]}"#;
    let lines = said(&state, policy(Kind::MeshTimeout, "t", times));
    assert_eq!(lines, ["MeshTimeout t: no proxy offers wep; did you mean web?"]);
    let subset = r#"{"targetRef":{"kind":"MeshSubset","tags":{"version":"v77"}},"to":[]}"#;
    let lines = said(&state, policy(Kind::MeshTimeout, "t", subset));
    assert_eq!(lines, ["MeshTimeout t: no proxy has version: v77 yet"]);
    for (target, told) in
        [(r#""name":"web-1""#, 0), (r#""name":"web-9""#, 1), (r#""labels":{"app":"x"}"#, 1)]
    {
        let spec = format!(r#"{{"targetRef":{{"kind":"Dataplane",{target}}},"to":[]}}"#);
        let lines = said(&state, policy(Kind::MeshTimeout, "t", &spec));
        assert_eq!(lines.len(), told, "{target}: {lines:?}");
    }
}

#[test]
fn tags_that_no_proxy_of_a_service_has_are_pointed_out() {
    let state = snapshot([mesh("default").resource(Owner::Global, 1), proxy("api"), proxy("web")]);
    let mut route = allow("r", "*", "*");
    route.key = Key::new(Kind::TrafficRoute, "default", "r");
    let to = r#"{"sources":[{"match":{"kuma.io/service":"*"}}],"destinations":[{"match":{"kuma.io/service":"api"}}],
        "conf":{"destination":{"kuma.io/service":"api","version":"v77"}}}"#;
    route.spec = crate::Spec::Json(to.into());
    assert_eq!(said(&state, route), ["TrafficRoute r: no proxy of api has version: v77 yet"]);
}

#[test]
fn identities_that_nobody_has_are_pointed_out() {
    let state = snapshot([strict_mesh(), proxy("api"), proxy("web")]);
    let form = "here proxies are spiffe://default/SERVICE";
    for (way, id, told) in [
        ("Exact", "spiffe://default/web", ""),
        ("Exact", "spiffe://default/dataplane/web-1", ""),
        ("Exact", "spiffe://default/dataplane/laptop", "no proxy is named laptop yet"),
        ("Exact", "spiffe://default/weeb", "did you mean web?"),
        ("Prefix", "spiffe://default", ""),
        ("Prefix", "spiffe://default/web", ""),
        ("Prefix", "spiffe://default/we", "a prefix ends where a slash follows"),
        ("Exact", "spiffe://other/web", form),
        ("Exact", "spiffe://default/ns/shop/sa/web", form),
    ] {
        let rule = format!(
            r#"{{"rules":[{{"default":{{"allow":[{{"spiffeID":{{"type":"{way}","value":"{id}"}}}}]}}}}]}}"#
        );
        let lines = said(&state, policy(Kind::MeshTrafficPermission, "p", &rule));
        let told_now = lines.iter().any(|line| !told.is_empty() && line.contains(told));
        assert_eq!(
            (lines.is_empty(), told_now),
            (told.is_empty(), !told.is_empty()),
            "{id}: {lines:?}"
        );
    }
}

#[test]
fn proxies_that_constraints_would_keep_out_are_named() {
    let state = snapshot([mesh("default").resource(Owner::Global, 1), proxy("api")]);
    let mut bound = mesh("default").resource(Owner::Global, 1);
    let rules = r#"{"constraints":{"dataplaneProxy":{"requirements":[{"tags":{"team":"a"}}]}}}"#;
    bound.spec = crate::Spec::Json(rules.into());
    assert_eq!(
        said(&state, bound),
        [
            "proxy api-1 of mesh default is kept out from its next start on: its mesh takes only proxies with team=a"
        ]
    );
}

/// A dry run is for anybody who may write one policy: it must not cost more in a mesh that has many.
#[test]
fn a_large_mesh_is_looked_at_in_part() {
    let proxies = (0..300).map(|n| proxy(&format!("s{n}")));
    let all =
        (0..3000).map(|n| allow(&format!("p{n}"), &format!("s{n}"), &format!("s{}", n % 300)));
    let mesh = mesh("default").mtls("ca").resource(Owner::Global, 1);
    let state = snapshot([mesh].into_iter().chain(proxies).chain(all));
    let lines = said(&state, allow("to-all", "nobody", "s1"));
    assert!(lines.iter().any(|line| line.contains("too large to look at all")), "{lines:?}");
}

#[test]
fn a_change_of_many_policies_is_looked_at_in_part() {
    let proxies = (0..500).map(|n| proxy(&format!("s{n}")));
    let mesh = mesh("default").resource(Owner::Global, 1);
    let state = snapshot([mesh].into_iter().chain(proxies));
    let (mut after, mut put) = (state.clone(), Vec::new());
    for n in 0..128 {
        let to: Vec<_> = (0..300)
            .map(|m| format!(r#"{{"targetRef":{{"kind":"MeshService","name":"nobody-{n}-{m}"}}}}"#))
            .collect();
        let one =
            policy(Kind::MeshTimeout, &format!("p{n}"), &format!(r#"{{"to":[{}]}}"#, to.join(",")));
        put.push(one.key.clone());
        after.put(Arc::new(Resource { modified_at: state.version() + 1, ..one }));
    }
    let lines = advice(&state, &after, &put);
    assert_eq!(lines.iter().filter(|line| line.contains("more")).count(), 4, "of 1000 names");
}
