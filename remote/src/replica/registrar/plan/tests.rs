use std::sync::Arc;

use higuma_model::spec::Dataplane;
use higuma_model::testing::{dataplane, mesh, snapshot, zone_ingress};
use higuma_model::{Loopback, Owner, vip};

use super::*;
use crate::replica::health::InboundHealth;
use crate::replica::verified::VerifiedProxy;

const GRACE: Duration = Duration::from_secs(30);

struct World {
    role: Role,
    resources: Vec<Resource>,
    live: LiveProxies,
    memory: Memory,
    start: Instant,
}

impl World {
    fn new() -> Self {
        Self {
            role: Role::Zone("east".into()),
            resources: vec![mesh("default").resource(Owner::Global, 1)],
            live: LiveProxies::default(),
            memory: Memory::default(),
            start: Instant::now(),
        }
    }

    fn connect(&mut self, stream: u64) -> Key {
        let document = dataplane("web-1").tag("kuma.io/service", "web").inbound(80).document();
        let key = document.key();
        let proxy = LiveProxy::new(stream, "i", document, Timestamp(1_000));
        self.live.insert(key.clone(), proxy);
        key
    }

    /// Plans at some seconds after the start, and applies what is planned.
    fn step(&mut self, seconds: u64, instance: &str) -> Plan {
        let view = View::new("east", Loopback::Allowed, Arc::new(snapshot(self.resources.clone())));
        let moment = Moment {
            now: self.start + Duration::from_secs(seconds),
            settled_at: self.start + GRACE,
            time: Timestamp(2_000),
            instance,
            quota: higuma_model::DEFAULT_QUOTA_BYTES,
            leads: true,
            replicas: None,
        };
        let plan = plan(&self.role, &view, &self.live, &mut self.memory, &moment);
        for operation in &plan.operations {
            self.apply(operation);
        }
        plan
    }

    fn apply(&mut self, operation: &Operation) {
        let version = self.resources.len() as u64 + 10;
        match operation {
            Operation::Put(draft) => {
                self.resources.retain(|resource| resource.key != draft.key);
                self.resources.push(Resource {
                    key: draft.key.clone(),
                    owner: Owner::zone("east"),
                    version,
                    modified_at: version,
                    created: Timestamp(0),
                    modified: Timestamp(0),
                    audience: draft.audience.clone(),
                    labels: draft.labels.clone(),
                    spec: draft.spec.clone(),
                    status: None,
                });
            }
            Operation::Delete(key) => self.resources.retain(|resource| resource.key != *key),
            other => panic!("{other:?}"),
        }
    }

    fn names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.resources.iter().map(|r| r.key.name()).collect();
        names.sort_unstable();
        names
    }

    fn silent(&self, key: &Key) -> Option<bool> {
        self.resources.iter().find(|resource| resource.key == *key).map(Resource::is_silent)
    }

    fn online(&self, key: &Key) -> Option<bool> {
        let key = insight_key(key);
        let insight = self.resources.iter().find(|resource| resource.key == key)?;
        Some(insight.decode::<DataplaneInsight>().unwrap().is_online())
    }
}

#[test]
fn a_live_proxy_is_registered_once_with_its_insight() {
    let mut world = World::new();
    let key = world.connect(1);
    let plan = world.step(0, "cp");
    assert_eq!(plan.operations.len(), 3, "{:?}", plan.operations);
    let vip = vip::key("web.mesh");
    let mesh = Key::mesh_resource("default");
    assert_eq!(plan.checks, [Check::Absent(key.clone()), Check::Exists(mesh), Check::Absent(vip)]);
    assert_eq!(world.online(&key), Some(true));
    assert_eq!(world.step(1, "cp"), Plan::default(), "nothing more to do");
}

#[test]
fn a_proxy_whose_stream_ends_is_offline_at_once_and_deleted_later() {
    let mut world = World::new();
    let key = world.connect(1);
    world.step(40, "cp");
    world.live = LiveProxies::default();
    let plan = world.step(41, "cp");
    assert_eq!(world.online(&key), Some(false));
    assert_eq!(plan.wake_at, Some(world.start + Duration::from_secs(51)));
    world.connect(2);
    world.step(45, "cp");
    assert_eq!(world.online(&key), Some(true), "it is back");
    world.live = LiveProxies::default();
    world.step(50, "cp");
    world.step(59, "cp");
    assert_eq!(world.online(&key), Some(false));
    assert_eq!(world.silent(&key), Some(false), "a reconnect moves no traffic");
    let plan = world.step(60, "cp");
    assert_eq!(world.silent(&key), Some(true));
    assert_eq!(plan.wake_at, Some(world.start + Duration::from_secs(360)));
    assert_eq!(world.step(359, "cp").operations, []);
    world.step(360, "cp");
    assert_eq!(world.names(), ["default", "web.mesh"], "the mesh is left, and the address");
}

#[test]
fn after_a_start_nobody_is_called_gone_before_the_grace_is_over() {
    let mut world = World::new();
    let key = world.connect(1);
    world.step(40, "before");
    world.live = LiveProxies::default();
    world.memory = Memory::default();
    world.start += Duration::from_secs(100);
    let plan = world.step(5, "after");
    assert_eq!((plan.operations.len(), world.online(&key)), (0, Some(true)));
    assert_eq!(plan.wake_at, Some(world.start + GRACE));
    world.step(29, "after");
    assert_eq!(world.online(&key), Some(true));
    world.step(30, "after");
    assert_eq!((world.online(&key), world.silent(&key)), (Some(false), Some(true)));
    world.connect(2);
    world.step(100, "after");
    assert_eq!((world.online(&key), world.silent(&key)), (Some(true), Some(false)));
}

#[test]
fn after_a_start_what_was_known_of_an_application_holds_until_its_proxy_speaks() {
    let mut world = World::new();
    let key = world.connect(1);
    let is_ready = |world: &World| {
        let stored = world.resources.iter().find(|resource| resource.key == key).unwrap();
        stored.decode::<Dataplane>().unwrap().networking.inbound[0].is_ready()
    };
    let (port, address) = (80, String::new());
    let dead = InboundHealth { port, address, ready: false, service_address: None };
    world.live.get_mut(&key).unwrap().take(&[dead].into());
    world.step(40, "before");
    assert!(!is_ready(&world));

    world.connect(2);
    world.start += Duration::from_secs(100);
    let plan = world.step(5, "after");
    assert_eq!((is_ready(&world), plan.wake_at), (false, Some(world.start + GRACE)));
    world.step(30, "after");
    assert!(is_ready(&world), "its proxy does not look at it");
}

#[test]
fn a_leaving_proxy_is_taken_out_at_once_and_an_operators_stays() {
    let mut world = World::new();
    let key = world.connect(1);
    let own = dataplane("by-hand").tag("kuma.io/service", "db").inbound(81);
    world.resources.push(own.resource(Owner::zone("east"), 5));
    world.step(40, "cp");
    world.live.get_mut(&key).unwrap().leaving = true;
    world.step(41, "cp");
    let left = ["by-hand", "db.mesh", "default", "web.mesh"];
    assert_eq!(world.names(), left);
    assert_eq!(world.step(1000, "cp").operations, [], "it is neither demoted nor removed");
}

#[test]
fn an_ingress_says_what_other_zones_reach_through_it() {
    let mut world = World::new();
    // Without mTLS nobody comes from another zone.
    world.resources = vec![mesh("default").mtls("ca-1").resource(Owner::Global, 1)];
    world.connect(1);
    let document = zone_ingress("ingress-1").address("127.0.0.1", 10001).document();
    let key = document.key();
    let proxy = LiveProxy::new(2, "j", document, Timestamp(1_000));
    world.live.insert(key.clone(), proxy);
    world.step(0, "cp");
    world.step(1, "cp");
    let ingress = world.resources.iter().find(|resource| resource.key == key).unwrap();
    let spec: ZoneIngress = ingress.decode().unwrap();
    assert_eq!((spec.zone.as_str(), spec.available_services.len()), ("east", 1));
    assert_eq!(spec.available_services[0].tags.get("kuma.io/service").unwrap(), "web");
    assert_eq!(world.step(2, "cp"), Plan::default());
}

#[test]
fn a_service_gets_its_address_with_its_first_proxy_and_keeps_it() {
    let mut world = World::new();
    world.connect(1);
    world.step(40, "cp");
    let vips = |world: &World| {
        let vips = world.resources.iter().filter(|resource| resource.key.kind() == Kind::Vip);
        vips.map(|vip| (vip.key.clone(), vip.spec.clone())).collect::<Vec<_>>()
    };
    let first = vips(&world);
    assert_eq!(first.iter().map(|(key, _)| key.name()).collect::<Vec<_>>(), ["web.mesh"]);
    world.live = LiveProxies::default();
    world.step(41, "cp");
    world.step(400, "cp");
    assert_eq!(vips(&world), first, "the service is gone, its address stays its own");

    let elsewhere = zone_ingress("west-1")
        .available("default", &[("kuma.io/service", "billing")], 1)
        .available("default", &[("kuma.io/service", "web")], 1);
    world.resources.push(elsewhere.resource(Owner::zone("west"), 5));
    let plan = world.step(401, "cp");
    assert_eq!(plan.checks, [Check::Absent(vip::key("billing.mesh"))]);
    assert_eq!(plan.operations.len(), 1, "{:?}", plan.operations);
    assert_eq!(vips(&world).len(), 2);
    assert_eq!(world.step(402, "cp"), Plan::default());
}

#[test]
fn a_stream_neither_overwrites_nor_deletes_a_dataplane_that_its_credential_does_not_cover() {
    let of = |service| dataplane("pay-1").tag("kuma.io/service", service).inbound(80);
    for leaving in [false, true] {
        let mut world = World::new();
        let web = VerifiedProxy::for_test(of("web").document(), Some("web"));
        let key = web.key().clone();
        let mut proxy = LiveProxy::verified(1, "i", web, Timestamp(0));
        world.live.insert(key.clone(), proxy.clone());
        assert!(world.step(1, "cp").checks.contains(&Check::Absent(key.clone())));

        let pay = of("pay").resource(Owner::zone("east"), 99);
        world.resources.retain(|resource| resource.key != key);
        world.resources.push(pay.clone());
        proxy.leaving = leaving;
        world.live.insert(key, proxy);
        world.step(2, "cp");
        assert!(world.resources.contains(&pay), "leaving: {leaving}");
    }
}

#[test]
fn whatever_is_removed_from_the_store_is_restored_without_a_timer() {
    let mut world = World::new();
    let key = world.connect(1);
    let default = world.resources.remove(0);
    assert_eq!(world.step(40, "cp"), Plan::default(), "its mesh is missing");
    world.resources.push(default);
    world.step(40, "cp");
    assert_eq!(world.online(&key), Some(true));
    for removed in [insight_key(&key), vip::key("web.mesh"), key] {
        assert_eq!(world.step(40, "cp"), Plan::default());
        world.apply(&Operation::Delete(removed.clone()));
        world.step(40, "cp");
        assert!(world.resources.iter().any(|resource| resource.key == removed), "{removed}");
    }
}

#[test]
fn a_change_replans_only_the_proxies_that_read_it() {
    let mut world = World::new();
    let key = world.connect(1);
    world.step(40, "cp");
    world.step(40, "cp");
    let other = dataplane("web-2").tag("kuma.io/service", "web").inbound(81);
    let other = other.resource(Owner::zone("east"), 51);
    for (changed, expected) in [
        (mesh("other").resource(Owner::Global, 50), vec![]),
        (other.clone(), vec![other.key]),
        (mesh("default").mtls("ca").resource(Owner::Global, 52), vec![key]),
    ] {
        world.resources.retain(|resource| resource.key != changed.key);
        world.resources.push(changed);
        let view =
            View::new("east", Loopback::Allowed, Arc::new(snapshot(world.resources.clone())));
        let replanned = look(&view, &world.live, &mut world.memory, world.start);
        assert_eq!(Vec::from_iter(replanned), expected);
        assert!(world.memory.settled_vips.is_some(), "no service was added or removed");
    }
}
