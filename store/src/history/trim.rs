//! Removal of one mesh's oldest changes, so that its writes do not push those of other meshes out of the history.
//!
//! Unlike compaction, each node decides this for itself. The edits of a resource refer only to each other, so those of
//! one mesh can be folded into the base state without the rest.

use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use higuma_model::Key;

use super::History;
use super::compact::RetentionLimits;
use super::db::{Extent, Group, HistoryDb, Result, WriteBatch};
use super::record::{StoredChange, encode_entry};

/// Each mesh keeps one part in this many of the size limit, or a smaller one if there are many meshes.
const MIN_SHARES: u64 = 8;
/// Maximum number of groups rewritten per batch.
const BATCH_GROUPS: usize = 16;
/// The multiple of the size limit above which compaction no longer leaves the large meshes to trimming.
const HEADROOM: u64 = 2;
/// After this long, the size is checked again.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A request to remove the changes of a mesh up to a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Trim {
    pub(super) mesh: String,
    pub(super) until: u64,
}

impl History {
    /// Trims the largest meshes if the history exceeds its size limit, and returns the limits for the next compaction.
    ///
    /// These are higher while there is something to trim, because its mesh may delay the trim or write during it.
    pub(super) async fn trim(&self, limits: RetentionLimits) -> RetentionLimits {
        let relaxed = RetentionLimits { bytes: limits.bytes.saturating_mul(HEADROOM), ..limits };
        let bytes = self.shared.lock().db.as_ref().map_or(0, |(_, extent)| extent.bytes);
        let excess = limits.excess(bytes);
        if excess == 0 {
            return relaxed;
        }

        match self.read(move |db| db.plan_trims(excess, limits.bytes)).await {
            Ok(trims) if trims.is_empty() => return limits,
            Ok(trims) => self.apply_trims(trims).await,
            Err(error) => tracing::debug!(%error, "failed to trim history"),
        }
        relaxed
    }

    pub(super) async fn apply_trims(&self, trims: Vec<Trim>) {
        for Trim { mesh, until } in &trims {
            tracing::info!(
                mesh,
                until,
                "the history is full; removing the oldest changes of a large mesh"
            );
        }

        let mut written = self.shared.written.subscribe();
        self.shared.lock().trims = trims;
        self.shared.wake.notify_one();
        let done = written.wait_for(|_| self.shared.lock().trims.is_empty());
        drop(tokio::time::timeout(TIMEOUT, done).await);
    }
}

impl HistoryDb {
    /// Returns the trims that free up to `excess` bytes. Each step shortens whichever mesh is then the largest, until all
    /// are within their share of `limit`.
    fn plan_trims(&self, mut excess: u64, limit: u64) -> Result<Vec<Trim>> {
        let mut meshes = self.bytes_by_mesh()?;
        // Together, the shares are less than what a compaction leaves.
        let share = limit / MIN_SHARES.max(2 * meshes.len() as u64);

        let mut by_size = BinaryHeap::new();
        for (mesh, groups) in &meshes {
            by_size.push((groups.values().sum::<u64>(), mesh.clone()));
        }

        let mut trimmed = BTreeMap::new();
        while excess > 0
            && let Some((size, mesh)) = by_size.pop()
            && size > share
            && let Some((last, bytes)) = meshes.get_mut(&mesh).and_then(BTreeMap::pop_first)
        {
            excess = excess.saturating_sub(bytes);
            trimmed.insert(mesh.clone(), last);
            by_size.push((size - bytes, mesh));
        }
        Ok(trimmed.into_iter().map(|(mesh, until)| Trim { mesh, until }).collect())
    }

    /// Returns the size of each mesh's edits, by the last version of their group.
    fn bytes_by_mesh(&self) -> Result<BTreeMap<String, BTreeMap<u64, u64>>> {
        let mut meshes = BTreeMap::<String, BTreeMap<u64, u64>>::new();
        for group in self.groups_from(0)? {
            let (first, index) = group?;
            for (_, framed) in self.read_group(first)? {
                let edits = StoredChange::decode(&framed)?.edits;
                let values: usize =
                    edits.iter().flat_map(|edit| &edit.after).map(|value| value.size()).sum();
                for edit in &edits {
                    let overhead = framed.len().saturating_sub(values) / edits.len();
                    let bytes = overhead + edit.after.as_ref().map_or(0, |value| value.size());
                    let groups = meshes.entry(mesh_of(&edit.key).to_owned()).or_default();
                    *groups.entry(index.last).or_default() += bytes as u64;
                }
            }
        }
        Ok(meshes)
    }

    /// Applies a trim to the next batch of groups. Returns whether more may remain.
    pub(super) fn trim(&self, Trim { mesh, until }: &Trim, extent: &mut Extent) -> Result<bool> {
        let start = self.trimmed_version(Some(mesh));
        let mut end = start;
        let mut batch = WriteBatch::default();
        let mut base_values = BTreeMap::new();
        for group in self.groups_from(start + 1)?.take(BATCH_GROUPS) {
            let (first, index) = group?;
            if index.last > *until {
                break;
            }
            end = end.max(index.last);

            let mut kept = Group::new(first);
            for (_, framed) in self.read_group(first)? {
                let mut stored = StoredChange::decode(&framed)?;
                for edit in stored.edits.extract_if(.., |edit| mesh_of(&edit.key) == mesh) {
                    base_values.insert(edit.key, edit.after);
                }
                if !stored.edits.is_empty() {
                    kept.push(&stored, &encode_entry(&stored));
                }
            }
            self.delete_group(&mut batch, first)?;
            batch.put_group(&kept);
        }
        if end == start {
            return Ok(false);
        }

        self.rebase(&mut batch, base_values)?;
        let _no_readers = self.exclude_readers();
        self.trimmed().insert(mesh.clone(), end);
        self.commit(batch, extent)?;
        Ok(true)
    }

    /// Returns the version up to which changes of `mesh`, or else of any mesh, were removed.
    pub(super) fn trimmed_version(&self, mesh: Option<&str>) -> u64 {
        let trimmed = self.trimmed();
        let version = match mesh {
            Some(mesh) => trimmed.get(mesh),
            None => trimmed.values().max(),
        };
        version.copied().unwrap_or(0)
    }
}

/// The resources that belong to no mesh count as one without a name.
pub(super) fn mesh_of(key: &Key) -> &str {
    key.owning_mesh().unwrap_or_default()
}
