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

/// The origin of staged changes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Global,
    Zone(Arc<str>),
    Adoption,
}

impl Source {
    /// Returns the backlog of `zone`, or of the global if it is `None`.
    fn backlog(zone: Option<&str>) -> Self {
        match zone {
            Some(zone) => Self::Zone(Arc::from(zone)),
            None => Self::Global,
        }
    }

    fn of(batch: &SyncBatch) -> Self {
        match batch.adoption_part {
            Some(_) => Self::Adoption,
            None => Self::backlog(batch.zone.as_deref()),
        }
    }
}

/// The parts that have arrived from one source.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct StagedChanges {
    position: Upstream,
    /// The number of the latest part, if the source is an adoption.
    adoption_part: Option<u32>,
    /// The new value of each key, or `None` for a removal.
    values: OrdMap<Key, Option<Arc<Resource>>>,
}

pub(super) type Staged = OrdMap<Source, StagedChanges>;

impl Snapshot {
    /// Returns the position from which this zone resumes its sync. It is ahead of the
    /// [`upstream`](Self::upstream) position while changes are staged.
    pub fn resume_position(&self) -> Option<Upstream> {
        match self.staged.get(&Source::Global) {
            Some(staged) => Some(staged.position),
            None => self.upstream,
        }
    }

    /// Returns whether a backlog from `zone`, or from the global if it is `None`, is incomplete.
    pub fn has_staged(&self, zone: Option<&str>) -> bool {
        self.staged.contains_key(&Source::backlog(zone))
    }

    /// Iterates over the keys that a sender has staged, each with its value or `None` for a removal.
    pub fn staged_changes(
        &self,
        zone: Option<&str>,
    ) -> impl Iterator<Item = (&Key, Option<&Resource>)> + use<'_> {
        let staged = self.staged.get(&Source::backlog(zone));
        let values = staged.into_iter().flat_map(|staged| &staged.values);
        values.map(|(key, value)| (key, value.as_deref()))
    }

    /// Returns whether `batch` is a later part of an adoption whose previous part is not staged.
    pub fn lacks_previous_part(&self, batch: &SyncBatch) -> bool {
        let Some(previous) = batch.adoption_part.and_then(|part| part.checked_sub(1)) else {
            return false;
        };
        self.staged.get(&Source::Adoption).is_none_or(|staged| {
            staged.position != batch.position || staged.adoption_part != Some(previous)
        })
    }

    /// Stores a batch at `version`, without changing any visible resource.
    pub fn stage(&mut self, batch: &SyncBatch, version: u64) {
        // An interrupted adoption is abandoned when the zone syncs, or starts another adoption.
        if batch.zone.is_none() && matches!(batch.adoption_part, None | Some(0)) {
            self.staged.remove(&Source::Adoption);
        }

        let previous = self.staged.remove(&Source::of(batch));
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

        // A complete adoption takes the place of the backlog.
        let source = if batch.is_partial {
            Source::of(batch)
        } else {
            Source::backlog(batch.zone.as_deref())
        };
        let staged =
            StagedChanges { position: batch.position, adoption_part: batch.adoption_part, values };
        self.staged.insert(source, staged);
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
        let Some(staged) = self.staged.remove(&Source::backlog(zone)) else { return };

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
        self.staged.remove(&Source::backlog(Some(zone)));
    }

    /// Returns each source's staged changes as one batch, whose resources keep their `modified_at`.
    pub fn staged_batches(&self) -> Vec<SyncBatch> {
        let mut batches = Vec::new();
        for (source, staged) in &self.staged {
            let zone = match source {
                Source::Zone(zone) => Some(zone.clone()),
                Source::Global | Source::Adoption => None,
            };
            let mut batch = SyncBatch {
                zone,
                position: staged.position,
                base_version: None,
                upserts: Vec::new(),
                removed: Vec::new(),
                is_partial: true,
                adoption_part: staged.adoption_part,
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

    /// Iterates over the staged resources of all sources.
    pub(super) fn staged_resources(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.staged.values().flat_map(|staged| staged.values.values().flatten())
    }

    /// Replaces the resources that the global staged for `key`, wherever `replace` returns one.
    pub(super) fn replace_staged(
        &mut self,
        key: &Key,
        replace: impl Fn(&Resource) -> Option<Arc<Resource>>,
    ) {
        for source in [Source::Global, Source::Adoption] {
            if let Some(staged) = self.staged.get_mut(&source)
                && let Some(Some(resource)) = staged.values.get_mut(key)
                && let Some(replacement) = replace(resource)
            {
                *resource = replacement;
            }
        }
    }
}

/// Restores what [`Snapshot::staged_batches`] returned, in any number of pieces.
pub(super) fn from_batches(batches: Vec<SyncBatch>) -> Staged {
    let mut all = Staged::new();
    for batch in batches {
        let empty = || StagedChanges {
            position: batch.position,
            adoption_part: batch.adoption_part,
            values: OrdMap::new(),
        };
        let staged = all.entry(Source::of(&batch)).or_insert_with(empty);
        for key in batch.removed {
            staged.values.insert(key, None);
        }
        for resource in batch.upserts {
            staged.values.insert(resource.key.clone(), Some(Arc::new(resource)));
        }
    }
    all
}
