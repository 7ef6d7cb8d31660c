//! Meshes that are indexed apart from the others.

use std::time::Duration;

use higuma_meter::Limits;
use higuma_xds::{Hosts, available_services};

use super::*;
use crate::view::{Update, View};

const MESHES: [&str; 2] = ["default", "other"];
const HOST: &str = "b.example";

#[derive(Debug, Clone)]
enum Event {
    Put(Resource),
    Remove(Key),
    Resolve {
        last_octet: u8,
    },
    /// Indexes the earlier events. Whatever the limit interrupts is detached.
    Index {
        cpu_time: Duration,
    },
    /// Starts indexing a detached mesh, or merges the result.
    Continue {
        mesh: &'static str,
    },
}

fn in_mesh(mut resource: Resource, mesh: &str) -> Resource {
    let key = &resource.key;
    if key.kind() == Kind::Mesh {
        resource.key = Key::mesh_resource(mesh);
    } else if !key.mesh().is_empty() {
        resource.key = Key::new(key.kind(), mesh, key.name());
    }
    resource
}

fn resource() -> impl Strategy<Value = Resource> {
    let named = dataplane("b-1").address(HOST).tag("kuma.io/service", "b").inbound(80);
    let resource = prop_oneof![
        4 => change().prop_map(|(resource, ..)| resource),
        4 => services::change().prop_map(|(resource, ..)| resource),
        1 => Just(named.resource(Owner::zone("east"), 1)),
    ];
    (resource, prop::sample::select(&MESHES)).prop_map(|(resource, mesh)| in_mesh(resource, mesh))
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => resource().prop_map(Event::Put),
        2 => resource().prop_map(|resource| Event::Remove(resource.key)),
        1 => (1..4_u8).prop_map(|last_octet| Event::Resolve { last_octet }),
        2 => Just(Event::Index { cpu_time: Duration::MAX }),
        2 => Just(Event::Index { cpu_time: Duration::ZERO }),
        2 => (0..300_u64).prop_map(|micros| Event::Index { cpu_time: Duration::from_micros(micros) }),
        6 => prop::sample::select(&MESHES).prop_map(|mesh| Event::Continue { mesh }),
    ]
}

fn rebuild(view: &View) -> World {
    let mut world = World::new("east", Loopback::Denied, &view.snapshot);
    world.resolve(view.world.hosts().clone(), &view.snapshot);
    world
}

/// The indexing task, with its threads interleaved by [`Event`]s.
struct Indexer {
    snapshot: Snapshot,
    hosts: Arc<Hosts>,
    view: Arc<View>,
    running: HashMap<&'static str, Update>,
    fanout: Fanout,
    proxies: Vec<TestProxy>,
}

impl Indexer {
    fn new() -> Self {
        let mut zone = TestZone::transparent();
        for resource in zone.snapshot.clone().iter() {
            zone.change(in_mesh(Resource::clone(resource), "other"), false);
        }

        let mut proxies = zone.connect();
        for name in ["a-1", "t-1"] {
            proxies.push(TestProxy::new(
                &Key::new(Kind::Dataplane, "other", name),
                false,
                &zone.fanout,
            ));
        }

        let TestZone { snapshot, fanout, .. } = zone;
        let view = Arc::new(View::new("east", Loopback::Denied, Arc::new(snapshot.clone())));
        Self { snapshot, hosts: Arc::default(), view, running: HashMap::new(), fanout, proxies }
    }

    fn handle(&mut self, event: Event) {
        let version = self.snapshot.version() + 1;
        match event {
            Event::Put(resource) => {
                self.snapshot.put(Arc::new(Resource { version, modified_at: version, ..resource }));
            }
            Event::Remove(key) => {
                self.snapshot.remove(&key, version);
            }
            Event::Resolve { last_octet } => {
                self.hosts = Arc::new([(HOST.into(), vec![[10, 7, 0, last_octet].into()])].into());
            }
            Event::Index { cpu_time } => {
                let limits = Limits { cpu_time, ..Limits::UNLIMITED };
                let snapshot = Arc::new(self.snapshot.clone());
                self.publish(self.view.advance(snapshot, self.hosts.clone(), Some(limits)));
            }
            Event::Continue { mesh } => {
                if let Some(progress) = self.running.remove(mesh) {
                    self.publish(self.view.merge(&mesh.into(), progress));
                } else if self.view.versions().detached.contains_key(mesh) {
                    self.running.insert(mesh, self.view.for_mesh(mesh).catch_up_with(&self.view));
                }
            }
        }
    }

    /// Checks that each proxy ends up with the configuration of the version that it would confirm.
    fn publish(&mut self, update: Update) {
        self.view = Arc::new(update.view);
        self.fanout.deliver(&update.affected, &self.view.versions(), |_| {});
        let is_complete = self.view.versions().detached.is_empty();

        for actual in &mut self.proxies {
            let key = actual.proxy.key.clone();
            let view = self.view.for_mesh(key.mesh());
            actual.work(&view.world, &self.fanout);

            if is_complete || key.kind() == Kind::Dataplane {
                let expected = configure(&rebuild(&view), &actual.proxy, &Identity::default());
                assert_eq!(actual.config, expected.config, "{key}");
                assert_eq!(actual.problems, expected.problems, "{key}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 20_000, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn detached_meshes_match_full_rebuild(events in prop::collection::vec(event(), 1..60)) {
        let mut indexer = Indexer::new();
        for event in events {
            indexer.handle(event);
        }

        // A mesh may have to finish one run before it starts and finishes its last.
        for mesh in MESHES.repeat(3) {
            indexer.handle(Event::Continue { mesh });
        }
        prop_assert!(indexer.view.versions().detached.is_empty());

        let world = &indexer.view.world;
        let fresh = rebuild(&indexer.view);
        prop_assert_eq!(world.host_claims(), fresh.host_claims());
        prop_assert_eq!(world.dns_names(), fresh.dns_names());
        prop_assert_eq!(available_services(world), available_services(&fresh));
        prop_assert!(world.problems().eq(fresh.problems()));
        prop_assert!(world.service_updates().eq(fresh.service_updates()));
    }
}

#[test]
fn other_meshes_advance_while_one_is_detached() {
    let mut indexer = Indexer::new();
    let initial = indexer.snapshot.version();
    let [slow, other] = MESHES.map(|mesh| Key::new(Kind::Dataplane, mesh, "b-1"));

    indexer.handle(Event::Remove(slow.clone()));
    indexer.handle(Event::Index { cpu_time: Duration::ZERO });
    indexer.handle(Event::Remove(other.clone()));
    indexer.handle(Event::Index { cpu_time: Duration::MAX });

    let view = &indexer.view;
    assert_eq!(MESHES.map(|mesh| view.versions().of(mesh).local), [initial, initial + 2]);
    assert!(!view.is_indexed(&slow));
    assert!(view.is_indexed(&other));
}

#[test]
fn merge_affects_an_egress_that_registered_meanwhile() {
    let mut indexer = Indexer::new();
    let spec = serde_json::json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "7s"}}]});
    indexer.handle(Event::Put(policy(Kind::MeshTimeout, "all", spec)));
    indexer.handle(Event::Index { cpu_time: Duration::ZERO });
    indexer.handle(Event::Continue { mesh: "default" });

    let key = Key::new(Kind::ZoneEgress, "", "egress");
    indexer.handle(Event::Put(Resource {
        key: key.clone(),
        spec: Spec::Json(r#"{"networking":{"address":"10.0.0.7","port":10002}}"#.into()),
        ..mesh("default").resource(Owner::zone("east"), 1)
    }));
    indexer.handle(Event::Index { cpu_time: Duration::MAX });
    let mailbox = indexer.fanout.join(&key, 1);
    mailbox.take();

    indexer.handle(Event::Continue { mesh: "default" });
    assert!(mailbox.take().plan);
}
