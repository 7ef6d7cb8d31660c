//! Test fixtures: a sender's history and a receiver's copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::{
    Audience, ClusterId, ClusterVersion, Epoch, Key, Kind, Labels, Owner, Resource, Scope,
    Snapshot, Spec, Timestamp,
};

use crate::batch::Batch;
use crate::wire::{Direction, encode, split_entry_name};

pub(crate) const CLUSTER: ClusterId = ClusterId(0xabc);

pub(crate) fn to_west() -> Direction {
    Direction::ToZone("west".into())
}

/// All past and current states of a control plane.
#[derive(Clone)]
pub(crate) struct History {
    pub(crate) states: Vec<Arc<Snapshot>>,
    /// The last log index. Each epoch uses one index, like a blank Raft entry.
    index: u64,
}

impl History {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        let mut first = Snapshot::new(cluster);
        first.begin_epoch(Epoch { nonce: 1, since: 1 });
        Self { states: vec![Arc::new(first)], index: 1 }
    }

    /// Starts a history from an existing state.
    pub(crate) fn from_state(state: Arc<Snapshot>) -> Self {
        let index = state.version().max(1);
        Self { states: vec![state], index }
    }

    pub(crate) fn latest(&self) -> Arc<Snapshot> {
        self.states.last().unwrap().clone()
    }

    /// Returns the state at `version`.
    pub(crate) fn at(&self, version: u64) -> Arc<Snapshot> {
        self.states.iter().rev().find(|state| state.version() == version).unwrap().clone()
    }

    pub(crate) fn epoch(&mut self, nonce: u64) {
        let since = self.next_index();
        self.change(|state| state.begin_epoch(Epoch { nonce, since }));
    }

    /// Writes a resource whose spec contains its version.
    pub(crate) fn put(&mut self, kind: Kind, name: &str, owner: Owner, audience: Audience) {
        let at = self.next_index();
        let key = key(kind, name);
        let spec = match kind {
            Kind::Mesh => format!(r#"{{"skipCreatingInitialPolicies":["{at}"]}}"#),
            Kind::ZoneIngress => format!(r#"{{"networking":{{"address":"10.0.0.{at}"}}}}"#),
            Kind::Dataplane => format!(r#"{{"networking":{{"address":"10.0.0.{at}"}}}}"#),
            _ => format!(r#"{{"sources":[{{"match":{{"v":"{at}"}}}}]}}"#),
        };
        self.change(|state| state.put(Arc::new(resource(key, owner, at, audience, &spec))));
    }

    pub(crate) fn policy(&mut self, name: &str) {
        self.put(Kind::TrafficPermission, name, Owner::Global, Audience::AllZones);
    }

    /// Writes a Zone resource.
    pub(crate) fn zone(&mut self, name: &str, spec: &str) {
        let (at, key) = (self.next_index(), key(Kind::Zone, name));
        let zone = resource(key, Owner::Global, at, Audience::None, spec);
        self.change(|state| state.put(Arc::new(zone)));
    }

    /// Writes several resources in one transaction.
    pub(crate) fn put_all(&mut self, kind: Kind, owner: &Owner, names: Vec<String>) {
        let at = self.next_index();
        self.change(|state| {
            for name in names {
                let key = key(kind, &name);
                let item = resource(key, owner.clone(), at, Audience::AllZones, "{}");
                state.put(Arc::new(item));
            }
        });
    }

    /// Writes a Mesh that receivers reject and that admission would normally block.
    pub(crate) fn put_invalid_mesh(&mut self, name: &str) {
        let (at, key) = (self.next_index(), key(Kind::Mesh, name));
        let spec = r#"{"mtls":{"backends":[{"name":"v","type":"vault"}]}}"#;
        let bad = resource(key, Owner::Global, at, Audience::AllZones, spec);
        self.change(|state| state.put(Arc::new(bad)));
    }

    pub(crate) fn delete(&mut self, kind: Kind, name: &str) {
        let at = self.next_index();
        self.change(|state| drop(state.remove(&key(kind, name), at)));
    }

    /// Deletes all resources of a kind in one transaction.
    pub(crate) fn delete_all(&mut self, kind: Kind) {
        let at = self.next_index();
        let keys: Vec<Key> = self.latest().of_kind(kind).map(|r| r.key.clone()).collect();
        self.change(|state| keys.iter().for_each(|key| drop(state.remove(key, at))));
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Snapshot)) {
        let mut state = (*self.latest()).clone();
        change(&mut state);
        self.states.push(Arc::new(state));
    }

    /// Writes and deletes until the horizon is above every version so far.
    pub(crate) fn pass_horizon(&mut self) {
        let version = self.latest().version();
        let mut at = self.index;
        self.change(|state| {
            let template =
                resource(key(Kind::Dataplane, "any"), Owner::zone("x"), 0, Audience::None, "");
            while state.horizon() <= version {
                let key = key(Kind::Dataplane, &at.to_string());
                at += 2;
                let item = Resource { key: key.clone(), modified_at: at - 1, ..template.clone() };
                state.put(Arc::new(item));
                state.remove(&key, at);
            }
        });
        self.index = at;
    }

    fn next_index(&mut self) -> u64 {
        self.index += 1;
        self.index
    }
}

/// Returns `state` at the cluster version that stages backlogs.
pub(crate) fn upgraded(state: &Snapshot) -> Snapshot {
    let mut state = state.clone();
    while state.cluster_version() < ClusterVersion::STAGED_SYNC {
        state.upgrade(state.cluster_version().next());
    }
    state
}

pub(crate) fn key(kind: Kind, name: &str) -> Key {
    let mesh = if kind.scope() == Scope::Mesh { "default" } else { "" };
    Key::new(kind, mesh, name)
}

fn resource(key: Key, owner: Owner, at: u64, audience: Audience, spec: &str) -> Resource {
    Resource {
        key,
        owner,
        version: at,
        modified_at: at,
        created: Timestamp(1),
        modified: Timestamp(2),
        audience,
        labels: Labels::new(),
        spec: Spec::Json(spec.into()),
        status: None,
    }
}

/// Returns the keys and owner versions that a receiver of `state` should have.
pub(crate) fn view(direction: &Direction, state: &Snapshot) -> BTreeMap<Key, u64> {
    let sent = state.iter().filter(|resource| direction.sends(resource, state));
    let entries = sent.map(|resource| {
        let entry = encode(direction, resource).unwrap();
        (split_entry_name(resource.key.kind(), &entry.name).unwrap(), resource.version)
    });
    entries.collect()
}

/// Returns the keys and owner versions of the synced resources in a receiver's `state`.
pub(crate) fn copy(direction: &Direction, state: &Snapshot) -> BTreeMap<Key, u64> {
    let synced = state.iter().filter(|resource| direction.may_write(&resource.owner));
    let synced = synced.filter(|r| direction.kinds().contains(&r.key.kind()));
    synced.map(|resource| (resource.key.clone(), resource.version)).collect()
}

/// Applies a batch and its position at a single version, like the real store.
pub(crate) fn write(local: &Snapshot, batch: &Batch) -> Snapshot {
    let mut state = local.clone();
    let at = state.version() + 1;
    let persisted = match &batch.direction {
        Direction::ToZone(_) => local.resume_position(),
        Direction::ToGlobal(zone) => local.cursor(zone),
    };
    assert!(!local.lacks_previous_part(&batch.clone().into_received().0));
    let current = persisted.map_or(0, |position| position.version);
    if let Some(replaces) = batch.replaces {
        assert_eq!(persisted, Some(replaces), "batch replaces the wrong position");
    }
    assert!(
        batch.from.unwrap_or(0) <= current,
        "batch starts at {:?}, store is at {current}",
        batch.from
    );

    if let Direction::ToGlobal(zone) = &batch.direction {
        state.set_cursor(zone.clone(), batch.position, at);
    }
    state.stage(&batch.clone().into_received().0, at);
    if !batch.is_partial {
        let may_write = |owner: &Owner| batch.direction.may_write(owner);
        state.publish_staged(batch.direction.sender(), may_write, at);
    }
    state
}
