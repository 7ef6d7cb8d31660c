//! Synced changes that are stored, but hidden until the rest of their backlog has arrived.
//!
//! A part of a backlog omits every resource that changed again later. Applied on its own, it could
//! show half of a transaction, such as a permission without the denial that limits it.

use std::sync::Arc;

use imbl::OrdMap;

use super::{Snapshot, Upstream};
use crate::Key;
use crate::resource::{Owner, Resource};
use crate::transaction::SyncBatch;

/// The sender of a batch: a zone, or `None` for the global control plane.
type Sender = Option<Arc<str>>;

/// The parts of one sender's backlog that have arrived.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct StagedChanges {
    position: Upstream,
    /// The new value of each key, or `None` for a removal.
    values: OrdMap<Key, Option<Arc<Resource>>>,
}

pub(super) type Staged = OrdMap<Sender, StagedChanges>;

impl Snapshot {
    /// Returns the position from which this zone resumes its sync. It is ahead of the
    /// [`upstream`](Self::upstream) position while changes are staged.
    pub fn resume_position(&self) -> Option<Upstream> {
        match self.staged.get(&None) {
            Some(staged) => Some(staged.position),
            None => self.upstream,
        }
    }

    /// Returns whether a backlog from `zone`, or from the global if it is `None`, is incomplete.
    pub fn has_staged(&self, zone: Option<&str>) -> bool {
        self.staged.contains_key(&zone.map(Arc::from))
    }

    /// Iterates over the keys that a sender has staged, each with its value or `None` for a removal.
    pub fn staged_changes(
        &self,
        zone: Option<&str>,
    ) -> impl Iterator<Item = (&Key, Option<&Resource>)> + use<'_> {
        let staged = self.staged.get(&zone.map(Arc::from));
        let values = staged.into_iter().flat_map(|staged| &staged.values);
        values.map(|(key, value)| (key, value.as_deref()))
    }

    /// Stores a part of a backlog at `version`, without changing any visible resource.
    pub fn stage(&mut self, batch: &SyncBatch, version: u64) {
        let previous = self.staged.remove(&batch.zone);
        let mut values = previous.map(|staged| staged.values).unwrap_or_default();

        // Only existing keys are recorded, which bounds the number of removals.
        for key in &batch.removed {
            if self.get(key).is_some() {
                values.insert(key.clone(), None);
            } else {
                values.remove(key);
            }
        }
        for resource in &batch.upserts {
            let copy = Resource { modified_at: version, ..resource.clone() };
            values.insert(resource.key.clone(), Some(Arc::new(copy)));
        }

        self.staged.insert(batch.zone.clone(), StagedChanges { position: batch.position, values });
        self.version = version;
    }

    /// Makes a sender's staged changes visible at `version`. A name that was taken in the
    /// meantime is skipped, unless the sender `may_write` the resources of that owner.
    pub fn publish_staged(
        &mut self,
        zone: Option<&str>,
        may_write: impl Fn(&Owner) -> bool,
        version: u64,
    ) {
        let Some(staged) = self.staged.remove(&zone.map(Arc::from)) else { return };

        for (key, value) in staged.values {
            let existing = self.get(&key);
            if existing.is_some_and(|existing| !may_write(&existing.owner)) {
                continue;
            }
            let Some(resource) = value else {
                self.remove(&key, version);
                continue;
            };

            let mut resource = Arc::unwrap_or_clone(resource);
            if let Some(existing) = existing {
                resource.modified_at = existing.modified_at;
                if **existing == resource {
                    continue;
                }
            }
            resource.modified_at = version;
            self.put(Arc::new(resource));
        }

        if zone.is_none() {
            self.upstream = Some(staged.position);
        }
    }

    /// Discards what a zone has staged.
    pub(super) fn discard_staged(&mut self, zone: &str) {
        self.staged.remove(&Some(Arc::from(zone)));
    }

    /// Returns each sender's staged changes as one batch, whose resources keep their `modified_at`.
    pub fn staged_batches(&self) -> Vec<SyncBatch> {
        let mut batches = Vec::new();
        for (zone, staged) in &self.staged {
            let mut batch = SyncBatch {
                zone: zone.clone(),
                position: staged.position,
                base_version: None,
                upserts: Vec::new(),
                removed: Vec::new(),
                is_partial: true,
            };
            for (key, value) in &staged.values {
                match value {
                    Some(resource) => batch.upserts.push(Resource::clone(resource)),
                    None => batch.removed.push(key.clone()),
                }
            }
            batches.push(batch);
        }
        batches
    }

    /// Iterates over the staged resources of all senders.
    pub(super) fn staged_resources(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.staged.values().flat_map(|staged| staged.values.values().flatten())
    }

    /// Returns the resource that the global staged for `key`.
    pub(super) fn staged_from_global(&mut self, key: &Key) -> Option<&mut Arc<Resource>> {
        self.staged.get_mut(&None)?.values.get_mut(key)?.as_mut()
    }
}

/// Restores what [`Snapshot::staged_batches`] returned, in any number of pieces.
pub(super) fn from_batches(batches: Vec<SyncBatch>) -> Staged {
    let mut all = Staged::new();
    for batch in batches {
        let empty = || StagedChanges { position: batch.position, values: OrdMap::new() };
        let staged = all.entry(batch.zone).or_insert_with(empty);
        for key in batch.removed {
            staged.values.insert(key, None);
        }
        for resource in batch.upserts {
            staged.values.insert(resource.key.clone(), Some(Arc::new(resource)));
        }
    }
    all
}
