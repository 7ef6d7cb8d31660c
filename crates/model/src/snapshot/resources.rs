//! The resources of a state, and what was removed of them.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::{ClusterId, MAX_TOMBSTONES, Tombstone};
use crate::resource::Resource;
use crate::{Key, Kind, content};

/// All live resources, with what is known of them together.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Resources {
    by_key: OrdMap<Key, Arc<Resource>>,
    /// Each by the version of its last change.
    written: OrdSet<(u64, Key)>,
    /// The sum of all parts, see [`content::part`].
    content: u128,
    /// By [`Resource::size`].
    bytes: u64,
}

impl Resources {
    pub(super) fn by_key(&self) -> &OrdMap<Key, Arc<Resource>> {
        &self.by_key
    }

    pub(super) fn content(&self) -> u128 {
        self.content
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn put(&mut self, cluster: ClusterId, resource: Arc<Resource>) {
        self.bytes += resource.size() as u64;
        self.content = self.content.wrapping_add(content::part(cluster, &resource));
        let written = (resource.modified_at, resource.key.clone());
        // In place: what `Delta` compares stays where it is in the map.
        if let Some(before) = self.by_key.insert(resource.key.clone(), resource) {
            self.without(cluster, &before);
        }
        self.written.insert(written);
    }

    pub(super) fn remove(&mut self, cluster: ClusterId, key: &Key) -> Option<Arc<Resource>> {
        let removed = self.by_key.remove(key)?;
        self.without(cluster, &removed);
        Some(removed)
    }

    fn without(&mut self, cluster: ClusterId, before: &Resource) {
        self.bytes -= before.size() as u64;
        self.content = self.content.wrapping_sub(content::part(cluster, before));
        self.written.remove(&(before.modified_at, before.key.clone()));
    }

    /// Those that were written after a version, in the order of versions.
    pub(super) fn after(&self, version: u64) -> impl Iterator<Item = &Arc<Resource>> {
        let written = self.written.range(after(version)..);
        written.filter_map(|(_, key)| self.by_key.get(key))
    }
}

/// What remains of deleted resources.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Tombstones {
    by_key: OrdMap<Key, Tombstone>,
    /// Each by its version.
    removed: OrdSet<(u64, Key)>,
    /// The lowest version since which none is missing.
    horizon: u64,
}

impl Tombstones {
    pub(super) fn new(horizon: u64, all: impl IntoIterator<Item = (Key, Tombstone)>) -> Self {
        let by_key = OrdMap::from_iter(all);
        let removed =
            by_key.iter().map(|(key, gone): (&Key, &Tombstone)| (gone.version, key.clone()));
        Self { removed: removed.collect(), by_key, horizon }
    }

    pub(super) fn by_key(&self) -> &OrdMap<Key, Tombstone> {
        &self.by_key
    }

    pub(super) fn horizon(&self) -> u64 {
        self.horizon
    }

    pub(super) fn add(&mut self, key: Key, tombstone: Tombstone) {
        self.take(&key);
        self.removed.insert((tombstone.version, key.clone()));
        self.by_key.insert(key, tombstone);
        while self.by_key.len() > MAX_TOMBSTONES {
            let Some((version, key)) = self.removed.remove_min() else { return };
            self.by_key.remove(&key);
            self.horizon = self.horizon.max(version);
        }
    }

    /// Takes away that of a resource which is there again.
    pub(super) fn take(&mut self, key: &Key) {
        if let Some(tombstone) = self.by_key.remove(key) {
            self.removed.remove(&(tombstone.version, key.clone()));
        }
    }

    /// Those after a version, in the order of versions.
    pub(super) fn after(&self, version: u64) -> impl Iterator<Item = (Key, Tombstone)> {
        let removed = self.removed.range(after(version)..);
        removed.filter_map(|(_, key)| Some((key.clone(), self.by_key.get(key)?.clone())))
    }
}

/// The first place in an index by version and key that is above a version.
fn after(version: u64) -> (u64, Key) {
    (version.saturating_add(1), Key::new(Kind::ALL[0], "", ""))
}
