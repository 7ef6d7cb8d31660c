//! Indexed collections of resources and tombstones.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::{ClusterId, MAX_TOMBSTONES, Tombstone};
use crate::resource::Resource;
use crate::{Key, Kind, Ledger, content};

/// All live resources, with a version index and running totals.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Resources {
    by_key: OrdMap<Key, Arc<Resource>>,
    /// Keys ordered by the version of their last change.
    by_version: OrdSet<(u64, Key)>,
    /// The sum of [`content::resource_hash`] over all resources.
    content_hash: u128,
    ledger: Ledger,
}

impl Resources {
    pub(super) fn by_key(&self) -> &OrdMap<Key, Arc<Resource>> {
        &self.by_key
    }

    pub(super) fn content_hash(&self) -> u128 {
        self.content_hash
    }

    pub(super) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub(super) fn put(&mut self, cluster: ClusterId, resource: Arc<Resource>) {
        self.ledger.replace(None, Some(&resource));
        self.content_hash =
            self.content_hash.wrapping_add(content::resource_hash(cluster, &resource));
        let entry = (resource.modified_at, resource.key.clone());
        // Replace in place to preserve the tree structure, which `Delta` compares.
        if let Some(previous) = self.by_key.insert(resource.key.clone(), resource) {
            self.unindex(cluster, &previous);
        }
        self.by_version.insert(entry);
    }

    pub(super) fn remove(&mut self, cluster: ClusterId, key: &Key) -> Option<Arc<Resource>> {
        let removed = self.by_key.remove(key)?;
        self.unindex(cluster, &removed);
        Some(removed)
    }

    fn unindex(&mut self, cluster: ClusterId, previous: &Resource) {
        self.ledger.replace(Some(previous), None);
        self.content_hash =
            self.content_hash.wrapping_sub(content::resource_hash(cluster, previous));
        self.by_version.remove(&(previous.modified_at, previous.key.clone()));
    }

    /// Iterates over the resources written after `version`, in version order.
    pub(super) fn after(&self, version: u64) -> impl Iterator<Item = &Arc<Resource>> {
        let entries = self.by_version.range(after(version)..);
        entries.filter_map(|(_, key)| self.by_key.get(key))
    }
}

/// The tombstones of deleted resources.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Tombstones {
    by_key: OrdMap<Key, Tombstone>,
    /// Keys ordered by the version of their deletion.
    by_version: OrdSet<(u64, Key)>,
    /// The lowest version after which no tombstone has been dropped.
    horizon: u64,
}

impl Tombstones {
    pub(super) fn new(horizon: u64, all: impl IntoIterator<Item = (Key, Tombstone)>) -> Self {
        let by_key = OrdMap::from_iter(all);
        let by_version = by_key
            .iter()
            .map(|(key, tombstone): (&Key, &Tombstone)| (tombstone.version, key.clone()));
        Self { by_version: by_version.collect(), by_key, horizon }
    }

    pub(super) fn by_key(&self) -> &OrdMap<Key, Tombstone> {
        &self.by_key
    }

    pub(super) fn horizon(&self) -> u64 {
        self.horizon
    }

    pub(super) fn add(&mut self, key: Key, tombstone: Tombstone) {
        self.remove(&key);
        self.by_version.insert((tombstone.version, key.clone()));
        self.by_key.insert(key, tombstone);
        while self.by_key.len() > MAX_TOMBSTONES {
            let Some((version, key)) = self.by_version.remove_min() else { return };
            self.by_key.remove(&key);
            self.horizon = self.horizon.max(version);
        }
    }

    /// Removes the tombstone of a recreated resource.
    pub(super) fn remove(&mut self, key: &Key) {
        if let Some(tombstone) = self.by_key.remove(key) {
            self.by_version.remove(&(tombstone.version, key.clone()));
        }
    }

    /// Iterates over the tombstones of one kind, in key order.
    pub(super) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Tombstone> {
        let from_first = self.by_key.range(Key::new(kind, "", "")..);
        from_first.take_while(move |(key, _)| key.kind() == kind).map(|(_, tombstone)| tombstone)
    }

    /// Iterates over the tombstones after `version`, in version order.
    pub(super) fn after(&self, version: u64) -> impl Iterator<Item = (Key, Tombstone)> {
        let by_version = self.by_version.range(after(version)..);
        by_version.filter_map(|(_, key)| Some((key.clone(), self.by_key.get(key)?.clone())))
    }
}

/// Returns the smallest index entry above `version`.
fn after(version: u64) -> (u64, Key) {
    (version.saturating_add(1), Key::new(Kind::ALL[0], "", ""))
}
