//! A global control plane and the zones east and north, as pure state machines.

use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryResponse;
use higuma_kds::proto::kuma::mesh::v1alpha1::KumaResource;
use higuma_kds::wire::Direction;
use higuma_kds::{Action, Receiver, Sender};
use higuma_meter::Limits;
use higuma_model::{
    Admission, Audience, ClusterId, ClusterVersion, Document, Epoch, Key, Kind, Labels, Loopback,
    Operation, Owner, Principal, Rejection, RequestId, Resource, Role, Snapshot, Spec, Timestamp,
    check, zone_copy_key,
};
use higuma_xds::{Config, Identity, Proxy, World, ZoneIndex};
use prost::Message as _;
use serde_json::{Value, json};

/// The start of the names of an attacker's resources.
pub(crate) const HOSTILE_PREFIX: &str = "hostile";

/// A control plane that admits writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Global,
    East,
}

pub(crate) struct System {
    global: Snapshot,
    east: Snapshot,
    north: Snapshot,
    from_north: Link,
    from_east: Link,
    to_east: Link,
    world: World,
    /// The state of east that `world` reflects.
    indexed: Snapshot,
    /// The state of east at the previous [`Self::run_limited_work`].
    analyzed: Snapshot,
}

pub(crate) fn parse(yaml: &str) -> Vec<Document> {
    let manifests: Vec<Value> = serde_saphyr::from_multiple(yaml).unwrap();
    manifests.into_iter().map(|manifest| Document::parse(manifest).unwrap()).collect()
}

impl System {
    pub(crate) fn new() -> Self {
        let global = empty_store(1);
        let east = empty_store(2);
        let north = empty_store(3);
        let mut system = Self {
            from_north: Link::open(Direction::ToGlobal("north".into()), &north),
            from_east: Link::open(Direction::ToGlobal("east".into()), &east),
            to_east: Link::open(Direction::ToZone("east".into()), &global),
            world: World::new("east", Loopback::Denied, &east),
            indexed: east.clone(),
            analyzed: east.clone(),
            global,
            east,
            north,
        };

        for document in parse(include_str!("bystanders.yaml")) {
            match document.kind {
                Kind::ZoneIngress => assert!(system.forge(document, &Labels::new())),
                Kind::Dataplane => system.write(Place::East, Principal::Proxy, document).unwrap(),
                _ => system.write(Place::Global, Principal::Administrator, document).unwrap(),
            }
            system.sync();
        }

        system.write(Place::East, Principal::Proxy, wide_proxy()).unwrap();
        system.sync();
        system
    }

    pub(crate) fn east(&self) -> &Snapshot {
        &self.east
    }

    /// Admits and stores a document.
    pub(crate) fn write(
        &mut self,
        place: Place,
        principal: Principal,
        document: Document,
    ) -> Result<(), Rejection> {
        let (state, role) = match place {
            Place::Global => (&mut self.global, Role::Global),
            Place::East => (&mut self.east, Role::Zone("east".into())),
        };

        let id = RequestId { at: Timestamp(1), random: 1 };
        let admission = Admission { principal, ..Admission::new(state, &role, id, id.at) };
        let admitted = match principal {
            Principal::Namespace(_) => admission.put_imported(document, &[]),
            Principal::Proxy => admission.register(document),
            // An applied proxy would get no traffic.
            _ if document.kind.is_proxy() => admission.register(document),
            _ => admission.put(document, None),
        }?;

        let version = state.version() + 1;
        for operation in admitted.transaction.into_iter().flat_map(|write| write.operations) {
            if let Operation::Put(draft) = operation {
                put(state, draft.to_resource(role.owner()), version);
            }
        }
        Ok(())
    }

    /// Makes north send a document that no admission has seen, with further labels on the wire. Returns
    /// whether the global has stored it.
    pub(crate) fn forge(&mut self, document: Document, wire_labels: &Labels) -> bool {
        // Validation would drop the fields that a zone computes, such as the services of an ingress.
        let canonical = document.kind.info().policy.and_then(|_| check(&document, false).ok());
        let unchecked = || Spec::Json(Value::Object(document.spec.clone()).to_string().into());
        let resource = Resource {
            key: document.key(),
            owner: Owner::zone("north"),
            version: 0,
            modified_at: 0,
            created: Timestamp(0),
            modified: Timestamp(0),
            audience: Audience::AllZones,
            labels: document.labels.clone(),
            spec: canonical.map_or_else(unchecked, |valid| valid.spec),
            status: None,
        };

        let version = self.north.version() + 1;
        put(&mut self.north, resource, version);
        self.from_north.sync(&self.north, &mut self.global, wire_labels);
        self.global.get(&zone_copy_key(&document.key(), "north")).is_some()
    }

    pub(crate) fn remove_hostile_resources(&mut self) {
        let stores = [
            (&mut self.global, Owner::Global),
            (&mut self.east, Owner::zone("east")),
            (&mut self.north, Owner::zone("north")),
        ];
        for (state, owner) in stores {
            for resource in state.clone().iter() {
                if resource.owner == owner && resource.key.name().starts_with(HOSTILE_PREFIX) {
                    state.remove(&resource.key, state.version() + 1);
                }
            }
        }
        self.sync();
    }

    /// Delivers all changes to east, and indexes them there.
    pub(crate) fn sync(&mut self) {
        self.from_north.sync(&self.north, &mut self.global, &Labels::new());
        self.from_east.sync(&self.east, &mut self.global, &Labels::new());
        self.to_east.sync(&self.global, &mut self.east, &Labels::new());

        self.world.update(&self.east, &self.east.since(&self.indexed));
        self.indexed = self.east.clone();
    }

    /// Does what an attacker can ask for besides writes: the plan of its own proxy, inspections and a dry run.
    /// They may be interrupted, but only a missing checkpoint lets them take much more than their limits.
    pub(crate) fn run_limited_work(&mut self) {
        let limits = Limits { memory: 32 << 20, cpu_time: Duration::from_millis(100) };
        let _ = limits.run(|| self.configure("default", "wide"));

        let index = ZoneIndex::new(&self.east, "east", "default");
        for name in ["web", "wide"] {
            let dataplane = self.east.get(&Key::new(Kind::Dataplane, "default", name)).unwrap();
            let _ = limits.run(|| higuma_xds::rules(&index, dataplane));
        }

        let before = std::mem::replace(&mut self.analyzed, self.east.clone());
        let written = Vec::from_iter(self.east.since(&before).keys().cloned());
        let _ = limits.run(|| higuma_model::change_warnings(&before, &self.east, &written));
        let _ = limits.run(|| higuma_xds::disruptions(&before, &self.east));
    }

    pub(crate) fn configure(&self, mesh: &str, dataplane: &str) -> Config {
        let proxy = Proxy::new(Key::new(Kind::Dataplane, mesh, dataplane), "east".into());
        higuma_xds::configure(&self.world, &proxy, &Identity::default()).config
    }
}

/// Returns a proxy of the namespace `evil` that multiplies each inbound policy by 128.
fn wide_proxy() -> Document {
    let tags =
        json!({"kuma.io/service": "w".repeat(200), "kuma.io/protocol": "http", "version": "v1"});
    let inbounds = (1..=128).map(|port| json!({"port": port, "servicePort": 8080, "tags": tags}));
    let manifest = json!({
        "type": "Dataplane",
        "name": "wide",
        "labels": {"k8s.kuma.io/namespace": "evil"},
        "networking": {"address": "10.0.0.5", "inbound": Value::from_iter(inbounds)},
    });
    Document::parse(manifest).unwrap()
}

fn empty_store(cluster: u128) -> Snapshot {
    let mut state = Snapshot::new(ClusterId(cluster));
    state.begin_epoch(Epoch { nonce: 1, since: 1 });
    while state.cluster_version() < ClusterVersion::STAGED_SYNC {
        state.upgrade(state.cluster_version().next());
    }
    state
}

fn put(state: &mut Snapshot, resource: Resource, modified_at: u64) {
    let version = if resource.version == 0 { modified_at } else { resource.version };
    state.put(Arc::new(Resource { version, modified_at, ..resource }));
}

/// One direction of KDS. Any error of the stream fails the test, because it would stop the sync.
struct Link {
    sender: Sender,
    receiver: Receiver,
}

impl Link {
    fn open(direction: Direction, source: &Snapshot) -> Self {
        let mut sender = Sender::new(direction.clone(), Arc::new(source.clone()), None);
        let receiver = Receiver::new(direction, None, None);
        for subscription in receiver.subscriptions() {
            sender.receive(&subscription).unwrap();
        }
        Self { sender, receiver }
    }

    fn sync(&mut self, source: &Snapshot, target: &mut Snapshot, wire_labels: &Labels) {
        self.sender.update(Arc::new(source.clone())).unwrap();
        self.sender.set_read_index(source.version());

        loop {
            let responses = self.sender.advance().expect("the sender can send its state");
            if responses.is_empty() {
                return;
            }
            for mut response in responses {
                add_labels(&mut response, wire_labels);
                match self.receiver.receive(response, target) {
                    Ok(actions) => self.perform(actions, target),
                    // A zone that breaks the protocol loses its own stream, and opens another.
                    Err(_) if !wire_labels.is_empty() => {
                        *self = Self::open(Direction::ToGlobal("north".into()), source);
                        return;
                    }
                    Err(error) => panic!("the receiver closed the stream: {error}"),
                }
            }
        }
    }

    fn perform(&mut self, actions: Vec<Action>, target: &mut Snapshot) {
        for action in actions {
            match action {
                Action::Reply(request) => self.sender.receive(&request).unwrap(),
                Action::Apply(batch) => {
                    let version = target.version() + 1;
                    for key in &batch.removed {
                        target.remove(key, version);
                    }
                    for resource in batch.upserts {
                        put(target, resource, version);
                    }
                    self.sender.receive(&self.receiver.applied().unwrap()).unwrap();
                }
                Action::Accepted | Action::Advanced(_) => {}
                Action::Fenced(fence) => panic!("the stream is fenced: {fence:?}"),
            }
        }
    }
}

fn add_labels(response: &mut DeltaDiscoveryResponse, labels: &Labels) {
    let entries = response.resources.iter_mut().filter_map(|entry| entry.resource.as_mut());
    for entry in
        entries.filter(|entry| !labels.is_empty() && entry.type_url.ends_with("KumaResource"))
    {
        let mut resource = KumaResource::decode(&*entry.value).unwrap();
        resource.meta.get_or_insert_default().labels.extend(labels.clone());
        entry.value = resource.encode_to_vec();
    }
}
