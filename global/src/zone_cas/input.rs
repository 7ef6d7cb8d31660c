//! A view of the state that records what is read, so that a plan reruns exactly when that changes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::{Delta, Key, Kind, Resource, Snapshot, ZoneRevocations};

/// The only access to the state that planning has.
pub(super) struct Input<'a> {
    state: &'a Snapshot,
    reads: RefCell<Reads>,
}

/// What was read through an [`Input`], including what was absent.
#[derive(Default)]
pub(super) struct Reads {
    keys: BTreeSet<Key>,
    /// Kind, mesh and the start of the name.
    prefixes: BTreeSet<Key>,
}

impl Reads {
    pub(super) fn are_changed_by(&self, delta: &Delta) -> bool {
        delta.keys().any(|key| {
            self.keys.contains(key) || self.prefixes.iter().any(|prefix| starts_with(key, prefix))
        })
    }
}

impl<'a> Input<'a> {
    pub(super) fn new(state: &'a Snapshot) -> Self {
        Self { state, reads: RefCell::default() }
    }

    pub(super) fn into_reads(self) -> Reads {
        self.reads.into_inner()
    }

    pub(super) fn get(&self, key: &Key) -> Option<&'a Arc<Resource>> {
        self.reads.borrow_mut().keys.insert(key.clone());
        self.state.get(key)
    }

    /// The contents of a secret.
    pub(super) fn text(&self, key: &Key) -> Option<&'a str> {
        std::str::from_utf8(&self.get(key)?.secret()?.bytes).ok()
    }

    /// The resources whose key starts with `prefix`, each with the rest of its name.
    pub(super) fn with_prefix(&self, prefix: &Key) -> Vec<(&'a str, &'a Arc<Resource>)> {
        self.reads.borrow_mut().prefixes.insert(prefix.clone());
        let found = self.state.from_key(prefix).take_while(|found| starts_with(&found.key, prefix));
        found.map(|found| (&found.key.name()[prefix.name().len()..], found)).collect()
    }

    /// All resources of a kind that belongs to no mesh, with their names.
    pub(super) fn all(&self, kind: Kind) -> Vec<(&'a str, &'a Arc<Resource>)> {
        self.with_prefix(&Key::new(kind, "", ""))
    }

    /// How many times `zone` was revoked.
    pub(super) fn revocations(&self, zone: &str) -> u64 {
        self.get(&ZoneRevocations::key(zone))
            .map_or(0, |_| ZoneRevocations::of(self.state, zone).times)
    }
}

fn starts_with(key: &Key, prefix: &Key) -> bool {
    (key.kind(), key.mesh()) == (prefix.kind(), prefix.mesh())
        && key.name().starts_with(prefix.name())
}
