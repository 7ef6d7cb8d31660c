mod detached;
mod policies;
mod services;

use higuma_model::spec::ZoneStatus;
use higuma_model::testing::{
    dataplane, mesh, traffic_permission, traffic_route, vip, zone_ingress, zone_status,
};
use higuma_model::{ClusterId, Loopback, Owner, Resource, Snapshot, Spec};
use higuma_xds::{Config, Identity, PlanState, Problem, Proxy, ResourceType, World, configure};
use proptest::prelude::*;

use self::policies::{NAMESPACE_LABEL, SHOP_SERVICE, http_route, in_shop, policy};
use super::*;

#[tokio::test]
async fn change_wakes_only_affected_proxies() {
    let proxy = |name: &str| Key::new(Kind::Dataplane, "m", name);
    let service = |name: &str| -> ServiceKey { ("m".into(), name.into()) };
    let (caller, other, all) = (proxy("caller"), proxy("other"), proxy("all"));
    let ingress = Key::new(Kind::ZoneIngress, "", "ingress");
    let fanout = Fanout::default();
    let subscribe = |key: &Key, names: bool, service_name: &str| {
        let mailbox = fanout.join(key, 1);
        assert!(mailbox.work().plan, "a new stream plans once");
        *mailbox.work() = Work::default();
        assert!(fanout.set_interest(key, 1, interest(key, names, [service(service_name)].into())));
        mailbox
    };
    let mailboxes = [
        subscribe(&caller, false, "api"),
        subscribe(&other, false, "db"),
        subscribe(&all, true, ""),
        subscribe(&ingress, false, ""),
    ];
    let woken = |affected: &Affected| {
        let mut announced = 0;
        fanout.deliver(affected, &IndexedVersions::default(), |keys| announced = keys.len());
        let works = mailboxes.each_ref().map(|mailbox| std::mem::take(&mut *mailbox.work()));
        let marks = works.map(|work| match (work.plan, work.endpoints.len()) {
            (true, _) => 'p',
            (false, 0) => '-',
            (false, _) => 'e',
        });
        assert_eq!(announced, marks.iter().filter(|marks| **marks != '-').count());
        marks.iter().collect::<String>()
    };
    let affected = Affected::default;
    let api = || BTreeSet::from([service("api")]);
    assert_eq!(woken(&affected()), "----");
    assert_eq!(woken(&Affected { endpoints: api(), ..affected() }), "e-ee");
    assert_eq!(woken(&Affected { services: api(), ..affected() }), "p-pp");
    assert_eq!(woken(&Affected { proxies: [other.clone()].into(), ..affected() }), "-p--");
    assert_eq!(woken(&Affected { meshes: ["m".into()].into(), ..affected() }), "pppp");
    assert_eq!(woken(&Affected { vip_meshes: ["m".into()].into(), ..affected() }), "--p-");
    assert_eq!(woken(&Affected { ingresses: true, ..affected() }), "---p");

    assert!(
        !fanout.set_interest(&caller, 1, Interest::Services(Box::default())),
        "interest shrank"
    );
    assert_eq!(woken(&Affected { endpoints: api(), ..affected() }), "--ee");
    fanout.leave(&all, 2);
    fanout.leave(&ingress, 1);
    assert_eq!(woken(&Affected { endpoints: api(), ..affected() }), "--e-");
}

/// Returns resource variants that share a few keys.
fn candidates() -> Vec<Resource> {
    let (east, west) = (|| Owner::zone("east"), || Owner::zone("west"));
    let service = "kuma.io/service";
    let mut all = vec![
        mesh("default").resource(Owner::Global, 1),
        mesh("default").mtls("ca").resource(Owner::Global, 1),
        mesh("default").mtls("ca").locality_aware().resource(Owner::Global, 1),
    ];
    for (name, service_name, version, address) in [
        ("a-1", "a", "1", "10.0.0.1"),
        ("a-1", "a", "2", "10.0.0.1"),
        ("a-1", "b", "1", "10.0.0.1"),
        ("a-2", "a", "1", "10.0.0.2"),
        ("a-2", "a", "1", "10.0.0.1"),
        ("b-1", "b", "1", "10.0.0.3"),
    ] {
        let base =
            dataplane(name).address(address).tag(service, service_name).tag("version", version);
        let http = base.clone().tag("kuma.io/protocol", "http").inbound(80);
        all.push(base.inbound(80).outbound(1, "a").outbound(2, "b").resource(east(), 1));
        let http = http.outbound(1, "a").resource(east(), 1);
        let mut unhealthy = http.clone();
        let Spec::Json(json) = &http.spec else { panic!("a Dataplane is JSON") };
        unhealthy.spec =
            Spec::Json(json.replacen("\"port\":80", "\"port\":80,\"health\":{}", 1).into());
        all.extend([http, unhealthy]);
    }
    let mut narrow = dataplane("n-1").address("10.0.0.9").tag(service, "n").inbound(80).document();
    narrow.spec["networking"]["outbound"] =
        serde_json::json!([{"port": 1, "tags": {service: "a", "version": "1"}}]);
    let mut narrow_resource = dataplane("n-1").resource(east(), 1);
    narrow_resource.spec = Spec::Json(serde_json::Value::Object(narrow.spec).to_string().into());
    all.push(narrow_resource);
    for service_name in ["a", "b", "*"] {
        let permission = traffic_permission("p").source(&[(service, service_name)]);
        all.push(permission.destination(&[(service, "a")]).resource(Owner::Global, 1));
        let route =
            traffic_route("r").source(&[(service, service_name)]).destination(&[(service, "a")]);
        let split = route.clone().split(1, &[(service, "a"), ("version", "1")]);
        all.push(split.split(2, &[(service, "b")]).resource(Owner::Global, 1));
        all.push(route.to(&[(service, service_name), ("version", "2")]).resource(Owner::Global, 1));
    }
    let mut timeout = traffic_permission("t").resource(Owner::Global, 1);
    timeout.key = Key::new(Kind::MeshTimeout, "default", "t");
    for target in [
        r#"{"kind":"Mesh"}"#,
        r#"{"kind":"MeshSubset","tags":{"version":"2"}}"#,
        r#"{"kind":"Dataplane","name":"b-1"}"#,
    ] {
        let item = r#"{"targetRef":{"kind":"Mesh"},"default":{"connectionTimeout":"9s"}}"#;
        let spec = format!(r#"{{"targetRef":{target},"to":[{item}],"from":[{item}]}}"#);
        timeout.spec = Spec::Json(spec.into());
        all.push(timeout.clone());
    }
    let other = |name| zone_ingress(name).zone("west").advertised("10.9.0.1", 10_001);
    for (service_name, count) in [("a", 1), ("a", 2), ("b", 1)] {
        let ingress = other("west-1").available("default", &[(service, service_name)], count);
        all.push(ingress.resource(west(), 1));
    }
    for (offline, draining) in [(true, false), (false, true), (true, true)] {
        all.push(zone_status("west", ZoneStatus { offline, draining }, 1));
    }
    all.push(zone_ingress("east-1").zone("east").address("10.0.0.8", 1).resource(east(), 1));
    all.push(vip("a.mesh", [240, 0, 0, 1].into(), "east", 1));
    all.push(vip("b.mesh", [240, 0, 0, 2].into(), "east", 1));
    all
}

/// Returns a mesh with HTTP services that call each other.
fn initial() -> Vec<Resource> {
    let mut all = vec![mesh("default").mtls("ca").resource(Owner::Global, 1)];
    for (octet, (name, service)) in (1..).zip([("a-1", "a"), ("b-1", "b"), ("c-1", SHOP_SERVICE)]) {
        let tagged = dataplane(name).tag("kuma.io/service", service).tag("version", "1");
        let http = tagged.tag("kuma.io/protocol", "http").address(&format!("10.0.1.{octet}"));
        let calls = http.inbound(80).outbound(1, "a").outbound(2, "b").outbound(3, SHOP_SERVICE);
        let resource = calls.resource(Owner::zone("east"), 1);
        all.push(if name == "c-1" { in_shop(resource) } else { resource });
    }
    all
}

/// Returns variants of the resources that policies depend on: namespaces and logging backends.
fn policy_inputs() -> Vec<Resource> {
    let mut all = initial();
    all.extend(initial().into_iter().skip(1).map(in_shop));
    for path in ["/dev/stdout", "/dev/stderr"] {
        let backends = serde_json::json!([{"name": "f", "type": "file", "conf": {"path": path}}]);
        let spec = serde_json::json!({"logging": {"defaultBackend": "f", "backends": backends}});
        all.push(Resource { spec: Spec::Json(spec.to_string().into()), ..all[0].clone() });
    }
    for service in ["a", SHOP_SERVICE] {
        let tags = [("kuma.io/service", service), (NAMESPACE_LABEL, "shop")];
        let tags = [tags[0], tags[1], ("kuma.io/protocol", "http"), ("version", "1")];
        let ingress = zone_ingress("west-1").zone("west").advertised("10.9.0.1", 10_001);
        all.push(ingress.available("default", &tags, 1).resource(Owner::zone("west"), 1));
    }
    all
}

/// A proxy that learns of changes only through its mailbox.
struct TestProxy {
    proxy: Proxy,
    mailbox: Arc<Mailbox>,
    config: Config,
    problems: Vec<Problem>,
    state: PlanState,
}

impl TestProxy {
    fn new(key: &Key, names: bool, fanout: &Fanout) -> Self {
        let proxy = Proxy { bind_outbounds: names, ..Proxy::new(key.clone(), "east".into()) };
        let mailbox = fanout.join(key, 1);
        let (config, problems, state) = Default::default();
        Self { proxy, mailbox, config, problems, state }
    }

    /// Processes the mailbox like a stream.
    fn work(&mut self, world: &World, fanout: &Fanout) {
        let work = self.mailbox.take();
        if work.is_empty() {
            return;
        }
        if let Some(updates) = work.updates(world, &self.proxy, &mut self.state) {
            for (kind, (name, encoded)) in updates {
                let resources = match kind {
                    ResourceType::Route => &mut self.config.routes,
                    ResourceType::Filter => &mut self.config.filters,
                    _ => &mut self.config.endpoints,
                };
                if let Some(before) = resources.get_mut(&name) {
                    *before = encoded;
                }
            }
            return;
        }
        let configured = configure(world, &self.proxy, &Identity::default());
        self.state = configured.dependencies.state;
        (self.config, self.problems) = (configured.config, configured.problems);
        let key = &self.proxy.key;
        fanout.set_interest(
            key,
            1,
            interest(key, self.proxy.bind_outbounds, configured.dependencies.services),
        );
    }
}

/// The world of a zone, whose changes go through the fan-out.
struct TestZone {
    fanout: Fanout,
    snapshot: Snapshot,
    world: World,
    version: u64,
}

impl TestZone {
    fn new() -> Self {
        let snapshot = Snapshot::new(ClusterId(1));
        let world = World::new("east", Loopback::Denied, &snapshot);
        let mut zone = Self { fanout: Fanout::default(), snapshot, world, version: 1 };
        initial().into_iter().for_each(|resource| zone.change(resource, false));
        zone
    }

    fn change(&mut self, mut resource: Resource, is_removal: bool) {
        let before = self.snapshot.clone();
        self.version += 1;
        if is_removal {
            self.snapshot.remove(&resource.key, self.version);
        } else {
            (resource.version, resource.modified_at) = (self.version, self.version);
            self.snapshot.put(Arc::new(resource));
        }
        let affected = self.world.update(&self.snapshot, &self.snapshot.since(&before));
        self.fanout.deliver(&affected, &self.world.versions().into(), |_| {});
    }
}

#[test]
fn route_change_sends_only_that_route() {
    let mut zone = TestZone::new();
    let backend = serde_json::json!({"kind": "MeshService", "name": "b"});
    let route = |prefix| policy(Kind::MeshHTTPRoute, "route", http_route("b", prefix, &backend));
    let idle = dataplane("idle").address("10.0.2.1").tag("kuma.io/service", "idle").inbound(80);
    zone.change(idle.outbound(1, "a").resource(Owner::zone("east"), 1), false);
    zone.change(route("/x"), false);
    let sidecar = |name| Key::new(Kind::Dataplane, "default", name);
    let keys = [sidecar("a-1"), sidecar("idle"), Key::new(Kind::ZoneIngress, "", "east-1")];
    let mut proxies = keys.map(|key| TestProxy::new(&key, false, &zone.fanout));
    proxies.iter_mut().for_each(|proxy| proxy.work(&zone.world, &zone.fanout));

    zone.change(route("/y"), false);
    let [client, others @ ..] = &mut proxies;
    assert!(others.iter().all(|other| other.mailbox.take().is_empty()), "only clients wake");
    let updates = client.mailbox.take().updates(&zone.world, &client.proxy, &mut client.state);
    let updates = updates.expect("the configuration is not regenerated");
    let [(ResourceType::Route, (name, encoded))] = &updates[..] else { panic!("{updates:?}") };
    assert_eq!(&**name, "outbound:b");
    assert_ne!(client.config.routes.insert(name.clone(), encoded.clone()).as_ref(), Some(encoded));
    assert_eq!(client.config, configure(&zone.world, &client.proxy, &Identity::default()).config);
}

#[test]
fn mesh_wide_route_setting_regenerates_only_routes() {
    let mut zone = TestZone::new();
    let key = Key::new(Kind::Dataplane, "default", "a-1");
    let mut client = TestProxy::new(&key, false, &zone.fanout);
    client.work(&zone.world, &zone.fanout);
    let before = client.config.clone();

    let default = serde_json::json!({"http": {"requestTimeout": "7s"}});
    let spec = serde_json::json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": default}]});
    zone.change(policy(Kind::MeshTimeout, "all", spec), false);
    let updates = client.mailbox.take().updates(&zone.world, &client.proxy, &mut client.state);
    for (_, (name, encoded)) in updates.expect("the configuration is not regenerated") {
        client.config.routes.entry(name).and_modify(|route| *route = encoded);
    }
    assert_ne!(client.config, before);
    assert_eq!(client.config, configure(&zone.world, &client.proxy, &Identity::default()).config);
}

/// Returns a change: a resource, whether it is removed, and whether the proxies see the change only
/// together with the next one.
fn change() -> impl Strategy<Value = (Resource, bool, bool)> {
    use prop::{bool::weighted, sample::select};
    let resource = prop_oneof![
        2 => select(candidates()),
        1 => select(policy_inputs()),
        4 => select(policies::candidates()),
    ];
    (resource, weighted(0.15), weighted(0.2))
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(128) })]

    /// Incremental updates must yield the configuration that a fresh control plane would generate.
    #[test]
    fn incremental_config_matches_full_rebuild(
        changes in prop::collection::vec(change(), 1..30),
        names: bool,
    ) {
        let mut zone = TestZone::new();
        let sidecars = ["a-1", "a-2", "b-1", "c-1", "n-1"];
        let keys = sidecars.map(|name| Key::new(Kind::Dataplane, "default", name));
        let ingress = Key::new(Kind::ZoneIngress, "", "east-1");
        let keys = keys.iter().chain([&ingress]);
        let mut proxies: Vec<_> = keys.map(|key| TestProxy::new(key, names, &zone.fanout)).collect();
        proxies.iter_mut().for_each(|proxy| proxy.work(&zone.world, &zone.fanout));
        for (step, (resource, is_removal, is_coalesced)) in changes.into_iter().enumerate() {
            zone.change(resource, is_removal);
            if is_coalesced {
                continue;
            }
            let fresh = World::new("east", Loopback::Denied, &zone.snapshot);
            for actual in &mut proxies {
                actual.work(&zone.world, &zone.fanout);
                let expected = configure(&fresh, &actual.proxy, &Identity::default());
                let key = &actual.proxy.key;
                prop_assert_eq!(&actual.config, &expected.config, "{} at {}", key, step);
                prop_assert_eq!(&actual.problems, &expected.problems, "{} at {}", key, step);
            }
        }
    }
}
