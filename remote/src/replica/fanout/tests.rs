use higuma_model::spec::ZoneStatus;
use higuma_model::testing::{
    dataplane, mesh, traffic_permission, traffic_route, vip, zone_ingress, zone_status,
};
use higuma_model::{ClusterId, Loopback, Owner, Resource, Snapshot, Spec};
use higuma_xds::{Config, Identity, PlanState, Proxy, ResourceType, World, configure};
use proptest::prelude::*;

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
        fanout.deliver(affected, Versions::default(), |keys| announced = keys.len());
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

/// A proxy that learns of changes only through its mailbox.
struct TestProxy {
    proxy: Proxy,
    mailbox: Arc<Mailbox>,
    config: Config,
    state: PlanState,
}

impl TestProxy {
    fn new(key: &Key, names: bool, fanout: &Fanout) -> Self {
        let proxy = Proxy { bind_outbounds: names, ..Proxy::new(key.clone(), "east".into()) };
        let mailbox = fanout.join(key, 1);
        Self { proxy, mailbox, config: Config::default(), state: PlanState::default() }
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
        self.config = configured.config;
        let key = &self.proxy.key;
        fanout.set_interest(
            key,
            1,
            interest(key, self.proxy.bind_outbounds, configured.dependencies.services),
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Incremental updates must yield the configuration that a fresh control plane would generate.
    #[test]
    fn incremental_config_matches_full_rebuild(
        changes in prop::collection::vec((any::<prop::sample::Index>(), 0..5u8), 1..40),
        names: bool,
    ) {
        let candidates = candidates();
        let fanout = Fanout::default();
        let mut snapshot = Snapshot::new(ClusterId(1));
        let mut world = World::new("east", Loopback::Denied, &snapshot);
        let proxies = ["a-1", "a-2", "b-1", "n-1"].map(|name| Key::new(Kind::Dataplane, "default", name));
        let ingress = Key::new(Kind::ZoneIngress, "", "east-1");
        let keys = proxies.iter().chain([&ingress]);
        let mut test_proxies: Vec<TestProxy> =
            keys.map(|key| TestProxy::new(key, names, &fanout)).collect();
        for (version, (index, action)) in (1..).zip(changes) {
            let mut resource = index.get(&candidates).clone();
            let before = snapshot.clone();
            if action == 0 {
                snapshot.remove(&resource.key, version);
            } else {
                (resource.version, resource.modified_at) = (version, version);
                snapshot.put(Arc::new(resource));
            }
            let affected = world.update(&snapshot, &snapshot.since(&before));
            fanout.deliver(&affected, world.versions(), |_| {});
            let fresh = World::new("east", Loopback::Denied, &snapshot);
            for test_proxy in &mut test_proxies {
                test_proxy.work(&world, &fanout);
                let expected = configure(&fresh, &test_proxy.proxy, &Identity::default()).config;
                prop_assert_eq!(&test_proxy.config, &expected, "{} at {}", test_proxy.proxy.key, version);
            }
        }
    }
}
