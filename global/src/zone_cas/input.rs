//! A state view that tracks reads, so that a plan reruns only when its inputs change.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::spec::Zone;
use higuma_model::{Delta, Key, Kind, Resource, Snapshot, ZoneRevocations};

/// The planner's only access to the state.
pub(super) struct Input<'a> {
    state: &'a Snapshot,
    reads: RefCell<Reads>,
}

/// The keys read through an [`Input`], including absent ones.
#[derive(Default)]
pub(super) struct Reads {
    keys: BTreeSet<Key>,
    /// Prefix scans, as kind, mesh and name prefix.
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

    /// Returns the contents of a secret.
    pub(super) fn text(&self, key: &Key) -> Option<&'a str> {
        std::str::from_utf8(&self.get(key)?.secret()?.bytes).ok()
    }

    /// Returns the resources whose key starts with `prefix`, each with its name suffix.
    pub(super) fn with_prefix(&self, prefix: &Key) -> Vec<(&'a str, &'a Arc<Resource>)> {
        self.reads.borrow_mut().prefixes.insert(prefix.clone());
        let found =
            self.state.iter_from(prefix).take_while(|found| starts_with(&found.key, prefix));
        found.map(|found| (&found.key.name()[prefix.name().len()..], found)).collect()
    }

    /// Returns all resources of a global-scoped kind, with their names.
    pub(super) fn all(&self, kind: Kind) -> Vec<(&'a str, &'a Arc<Resource>)> {
        self.with_prefix(&Key::new(kind, "", ""))
    }

    /// Returns a zone's settings, which are the defaults if it does not exist.
    pub(super) fn zone(&self, name: &str) -> Zone {
        self.reads.borrow_mut().keys.insert(Key::new(Kind::Zone, "", name));
        self.state.zone(name)
    }

    /// Returns the version at which a Zone was last deleted, if that was recent.
    pub(super) fn last_zone_deletion(&self) -> Option<u64> {
        self.reads.borrow_mut().prefixes.insert(Key::new(Kind::Zone, "", ""));
        self.state.last_deletion(Kind::Zone)
    }

    /// Returns the version of the state from which this cluster was restored, if it was.
    pub(super) fn restored_version(&self) -> Option<u64> {
        self.state.predecessors().next_back().map(|predecessor| predecessor.version)
    }

    /// Returns the number of times `zone` was revoked.
    pub(super) fn revocations(&self, zone: &str) -> u64 {
        self.get(&ZoneRevocations::key(zone))
            .map_or(0, |_| ZoneRevocations::load(self.state, zone).times)
    }
}

fn starts_with(key: &Key, prefix: &Key) -> bool {
    (key.kind(), key.mesh()) == (prefix.kind(), prefix.mesh())
        && key.name().starts_with(prefix.name())
}
