use higuma_model::testing::{dataplane, mesh, snapshot, traffic_permission, traffic_route};
use higuma_model::{Kind, Loopback, Owner, Spec};
use higuma_policy::{Limit, PolicyName};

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

/// Returns the kind and name of the policy that set a value.
fn set_by<T>(value: &Value<T>) -> Option<String> {
    value.policy().map(|PolicyName { kind, name }| format!("{kind} {name}"))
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
    let proxy = Proxy {
        key,
        kind: ProxyKind::Sidecar,
        zone: "east".into(),
        bind_outbounds: false,
        metrics: None,
    };
    let (ProxyPlan::Sidecar(plan), problems) = plan(&world, &proxy) else { panic!("no plan") };
    assert_eq!(problems, []);

    let inbound = &plan.inbounds[0];
    let callers = inbound.callers.as_ref().unwrap();
    assert_eq!((set_by(callers).as_deref(), callers.len()), (Some("TrafficPermission to-web"), 1));
    let request = &inbound.traffic.timeouts.request;
    assert_eq!(**request, Limit::After(std::time::Duration::from_mins(1)));
    assert_eq!(set_by(request).as_deref(), Some("MeshTimeout slow"));
    assert_eq!(set_by(&inbound.traffic.timeouts.connect), None, "no policy sets it");

    let [api, db] = &plan.outbounds[..] else { panic!("{:?}", plan.outbounds) };
    assert_eq!(set_by(&api.clusters).as_deref(), Some("TrafficRoute to-v1"));
    assert!(api.clusters[0].subset.has_tags() && api.protocol.is_some());
    assert_eq!(
        set_by(&api.clusters[0].traffic.timeouts.request).as_deref(),
        Some("MeshTimeout slow")
    );
    assert_eq!((set_by(&db.clusters), db.protocol), (None, None), "no route and no instances");
}
