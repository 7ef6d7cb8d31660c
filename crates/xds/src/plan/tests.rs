use higuma_model::testing::{dataplane, mesh, snapshot, traffic_permission, traffic_route};
use higuma_model::{Kind, Loopback, Owner, Spec};
use higuma_policy::Report;

use super::*;

const SERVICE: &str = "kuma.io/service";

fn timeout_policy() -> higuma_model::Resource {
    let mut policy = traffic_permission("slow").resource(Owner::Global, 1);
    policy.key = Key::new(Kind::MeshTimeout, "default", "slow");
    let rules = r#"[{"targetRef":{"kind":"Mesh"},"default":{"http":{"requestTimeout":"1m"}}}]"#;
    policy.spec = Spec::Json(format!(r#"{{"to":{rules},"from":{rules}}}"#).into());
    policy
}

#[test]
fn unknown_policy_fields_are_reported() {
    let mut newer = timeout_policy();
    let json = r#"{"to":[{"targetRef":{"kind":"Mesh"},"default":{"new":1,"idleTimeout":"1h"}}]}"#;
    newer.spec = Spec::Json(json.into());
    let state = snapshot([mesh("default").resource(Owner::Global, 1), newer]);
    let world = World::new("east", Loopback::Denied, &state);
    let problems: Vec<_> = world.policy_problems("default").map(ToString::to_string).collect();
    assert!(problems.concat().contains("unknown fields to[0].default.new"), "{problems:?}");
}

/// Returns each field that a policy set, with the policy.
fn origins(report: &Report) -> Vec<String> {
    let origins = report.effective.iter().flatten().flat_map(|effective| &effective.origins);
    origins.map(|(field, policy)| format!("{field}: {policy}")).collect()
}

#[test]
fn values_record_their_policy() {
    let east = || Owner::zone("east");
    let web = dataplane("web-1").address("10.0.0.1").tag(SERVICE, "web").inbound(80);
    let api = dataplane("api-1").address("10.0.0.2").tag(SERVICE, "api").tag("version", "v1");
    let permission = traffic_permission("to-web").source(&[(SERVICE, "api")]);
    let route = traffic_route("to-v1").source(&[(SERVICE, "web")]).destination(&[(SERVICE, "api")]);
    let world = World::new(
        "east",
        Loopback::Denied,
        &snapshot([
            mesh("default").mtls("ca").resource(Owner::Global, 1),
            web.outbound(1, "api").outbound(2, "db").resource(east(), 1),
            api.inbound(80).resource(east(), 1),
            permission.destination(&[(SERVICE, "web")]).resource(Owner::Global, 1),
            route.to(&[(SERVICE, "api"), ("version", "v1")]).resource(Owner::Global, 1),
            timeout_policy(),
        ]),
    );
    let key = Key::new(Kind::Dataplane, "default", "web-1");
    assert_eq!(plan(&world, &Proxy::new(key.clone(), "east".into())).problems, []);
    let Inspection { inbounds, outbounds, .. } = world.inspect(&key).unwrap();
    let timeout = "http.requestTimeout: MeshTimeout slow";
    assert_eq!(origins(&inbounds[0].report), [timeout, "sources: TrafficPermission to-web"]);

    let [api, db, web] = &outbounds[..] else { panic!("{outbounds:?}") };
    let route =
        ["kuma.io/service", "version"].map(|tag| format!("destination.{tag}: TrafficRoute to-v1"));
    assert_eq!(origins(&api.report), [&route[0], &route[1], timeout]);
    assert_eq!((origins(&db.report), db.protocol), (vec![timeout.to_owned()], None));
    assert!(api.protocol.is_some() && db.is_declared && !web.is_declared);
}
