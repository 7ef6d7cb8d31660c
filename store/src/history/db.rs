//! On-disk change history, stored in a single sled tree. Each update is one atomic batch.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use higuma_model::{ClusterId, Key, Resource, Snapshot};
use sled::Batch;

use super::change::{Change, has_history};
use super::lookup::GroupIndex;
use super::record::{self, CorruptRecord, MARK_KEY, StoredChange};
use super::ring::{Mark, RingEntry};
use crate::codec;
use crate::proto;
use crate::raft::wire::log_id;

/// sled stores values larger than a quarter of a segment in separate files that it never syncs.
const SEGMENT_BYTES: usize = 8 << 20;
/// sled uses several times this amount. Frequently read changes are served from the ring.
const CACHE_BYTES: u64 = 16 << 20;
/// Writes lost in a power failure are replayed from the log.
const FLUSH_INTERVAL_MS: u64 = 1_000;
/// Target size of a group of changes. Grouping amortizes sled's per-record cost, but reading one
/// change requires scanning its group.
const GROUP_BYTES: usize = 16 << 10;
/// Maximum number of groups deleted per batch.
const SWEEP_BATCH_GROUPS: usize = 16;
/// Values written per batch when the history is reset to a snapshot.
const RESET_BATCH_VALUES: usize = 256;

/// An error accessing the history database.
#[derive(Debug, thiserror::Error)]
pub(super) enum HistoryDbError {
    #[error(transparent)]
    Record(#[from] CorruptRecord),
    #[error("sled: {0}")]
    Sled(#[from] sled::Error),
    #[error("the database belongs to another cluster or has an unsupported format")]
    Incompatible,
    #[error("history version {version} from term {term} is not in the log")]
    Diverged { version: u64, term: u64 },
    #[error("entries {from} to {to} are missing from both the log and the history")]
    Gap { from: u64, to: u64 },
    #[error("failed to read the base snapshot: {0}")]
    Base(String),
    #[error("failed to decode log entry {index}: {reason}")]
    Decode { index: u64, reason: String },
    #[error("the change for version {0} is missing")]
    Missing(u64),
    #[error("panicked: {0}")]
    Panicked(String),
}

impl HistoryDbError {
    /// Returns whether a retry with the same database may succeed, for example after a full disk.
    pub(super) fn is_transient(&self) -> bool {
        use io::ErrorKind::{
            PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull, WouldBlock,
        };
        if matches!(self, Self::Base(_) | Self::Gap { .. }) {
            // The log was purged during the read.
            return true;
        }
        let Self::Sled(sled::Error::Io(error)) = self else { return false };
        // A reader still has the database open. sled gives this error no kind of its own.
        if error.to_string().starts_with("could not acquire lock") {
            return true;
        }
        matches!(
            error.kind(),
            PermissionDenied | QuotaExceeded | ReadOnlyFilesystem | StorageFull | WouldBlock
        )
    }
}

pub(super) type Result<T> = std::result::Result<T, HistoryDbError>;

/// The version range and size of the stored history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) mark: Mark,
    pub(super) compacted: u64,
    pub(super) bytes: u64,
}

pub(super) struct HistoryDb {
    pub(super) tree: sled::Db,
    cluster: ClusterId,
    /// For each [trimmed](super::trim) mesh, the version up to which its changes are gone.
    trimmed: Mutex<BTreeMap<String, u64>>,
    /// A group that is read while it is rewritten would look corrupt.
    rewrites: RwLock<()>,
}

impl Extent {
    pub(super) fn empty() -> Self {
        Self { mark: Mark { last: log_id(0, 0), version: 0 }, compacted: 0, bytes: 0 }
    }
}

impl HistoryDb {
    pub(super) fn open(path: &Path, cluster: ClusterId) -> Result<(Self, Option<Extent>)> {
        let config = sled::Config::new()
            .path(path)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(Some(FLUSH_INTERVAL_MS));
        let tree = config.open()?;
        // Owner-only, like everything else in the data directory.
        fs::set_permissions(path, Permissions::from_mode(0o700)).map_err(sled::Error::Io)?;
        let db = Self { tree, cluster, trimmed: Mutex::default(), rewrites: RwLock::default() };
        let extent = match db.tree.get(MARK_KEY)? {
            Some(bytes) => Some(db.load_mark(&bytes)?),
            None if db.tree.is_empty() => None,
            None => return Err(CorruptRecord("missing progress mark").into()),
        };
        Ok((db, extent))
    }

    pub(super) fn trimmed(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.trimmed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn exclude_trims(&self) -> RwLockReadGuard<'_, ()> {
        self.rewrites.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn exclude_readers(&self) -> RwLockWriteGuard<'_, ()> {
        self.rewrites.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn load_mark(&self, bytes: &[u8]) -> Result<Extent> {
        let mark: proto::HistoryMark = record::unframe(bytes)?;
        let cluster = codec::cluster_id(&mark.cluster).ok();
        if cluster != Some(self.cluster) || mark.format != record::FORMAT {
            return Err(HistoryDbError::Incompatible);
        }
        let last = mark.last.ok_or(CorruptRecord("progress mark without a log ID"))?.into();
        let compacted =
            if mark.trimmed.is_empty() { mark.compacted } else { mark.compacted_in_all_meshes };
        *self.trimmed() = mark.trimmed;
        Ok(Extent { mark: Mark { last, version: mark.version }, compacted, bytes: mark.bytes })
    }

    /// Atomically writes changes and the progress mark.
    pub(super) fn write(&self, changes: &[RingEntry], extent: &mut Extent) -> Result<()> {
        let mut batch = WriteBatch::default();
        if !changes.is_empty() {
            let newest = self.take_newest(&mut batch)?;
            batch.put_changes(newest, changes.iter().map(|(_, change)| &**change));
        }
        self.commit(batch, extent)
    }

    /// Removes the newest group so that it can be rewritten with more changes. A full group is left
    /// unchanged.
    fn take_newest(&self, batch: &mut WriteBatch) -> Result<Option<Group>> {
        let Some((first, index)) = self.group_before(u64::MAX)? else { return Ok(None) };
        let Some(bytes) = self.value(&record::group_key(first))? else { return Ok(None) };
        if bytes.len() >= GROUP_BYTES {
            return Ok(None);
        }
        self.delete_group(batch, first)?;
        Ok(Some(Group { first, index, bytes }))
    }

    /// Clears the database and stores `state` as the base, with no earlier changes.
    pub(super) fn reset_to(&self, state: &Snapshot, mark: Mark) -> Result<Extent> {
        self.tree.clear()?;
        self.trimmed().clear();
        let mut extent = Extent { mark, compacted: mark.version, bytes: 0 };
        let resources: Vec<&Arc<Resource>> =
            state.iter().filter(|r| has_history(r.key.kind())).collect();
        let mut chunks = resources.chunks(RESET_BATCH_VALUES).peekable();
        let mut batch = WriteBatch::default();
        while let Some(chunk) = chunks.next() {
            for resource in chunk {
                batch.put(&record::resource_key(&resource.key), &record::encode_value(resource));
            }
            if chunks.peek().is_some() {
                extent.bytes = extent.bytes.saturating_add_signed(batch.size_delta);
                // No mark is written yet, so an interrupted reset starts over.
                self.tree.apply_batch(std::mem::take(&mut batch).batch)?;
            }
        }
        self.commit(batch, &mut extent)?;
        Ok(extent)
    }

    pub(super) fn commit(&self, mut batch: WriteBatch, extent: &mut Extent) -> Result<()> {
        extent.bytes = extent.bytes.saturating_add_signed(batch.size_delta);
        let trimmed = self.trimmed().clone();
        let mark = proto::HistoryMark {
            format: record::FORMAT,
            cluster: codec::cluster_bytes(self.cluster),
            last: Some(extent.mark.last.into()),
            version: extent.mark.version,
            compacted: extent.compacted.max(self.trimmed_version(None)),
            compacted_in_all_meshes: if trimmed.is_empty() { 0 } else { extent.compacted },
            trimmed,
            bytes: extent.bytes,
        };
        batch.batch.insert(MARK_KEY, record::frame(&mark));
        Ok(self.tree.apply_batch(batch.batch)?)
    }

    /// Deletes a batch of groups up to version `until` and folds their values into the base state.
    /// Returns whether more may remain.
    pub(super) fn sweep(&self, until: u64, extent: &mut Extent) -> Result<bool> {
        let (mut batch, mut values) = (WriteBatch::default(), BTreeMap::new());
        let expired =
            |group: &Result<GroupIndex>| group.as_ref().map_or(true, |(_, i)| i.last <= until);
        let expired = self
            .groups_from(0)?
            .take_while(expired)
            .take(SWEEP_BATCH_GROUPS)
            .collect::<Result<Vec<_>>>()?;
        for (first, _) in &expired {
            for (_, stored) in self.read_group(*first)? {
                let edits = StoredChange::decode(&stored)?.edits;
                values.extend(edits.into_iter().map(|edit| (edit.key, edit.after)));
            }
            self.delete_group(&mut batch, *first)?;
        }
        self.rebase(&mut batch, values)?;
        extent.compacted = extent.compacted.max(until);
        let has_more = expired.len() == SWEEP_BATCH_GROUPS;
        if !has_more {
            self.trimmed().retain(|_, version| *version > until);
        }
        self.commit(batch, extent)?;
        Ok(has_more)
    }

    /// Sets the base values that precede the oldest change.
    pub(super) fn rebase(
        &self,
        batch: &mut WriteBatch,
        values: BTreeMap<Key, Option<Arc<Resource>>>,
    ) -> Result<()> {
        for (key, value) in values {
            let prefix = record::resource_key(&key);
            self.delete(batch, &prefix)?;
            if let Some(value) = value {
                batch.put(&prefix, &record::encode_value(&value));
            }
        }
        Ok(())
    }

    pub(super) fn delete_group(&self, batch: &mut WriteBatch, first: u64) -> Result<()> {
        self.delete(batch, &record::group_key(first))?;
        self.delete(batch, &record::index_key(first))
    }

    fn delete(&self, batch: &mut WriteBatch, prefix: &[u8]) -> Result<()> {
        for part in self.tree.scan_prefix(prefix) {
            let (key, value) = part?;
            batch.remove(key.to_vec(), value.len());
        }
        Ok(())
    }

    pub(super) fn flush(&self) -> Result<()> {
        self.tree.flush()?;
        Ok(())
    }

    pub(super) fn value(&self, prefix: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut value = None;
        for part in self.tree.scan_prefix(prefix) {
            let (_, bytes) = part?;
            value.get_or_insert_with(Vec::new).extend_from_slice(&bytes);
        }
        Ok(value)
    }
}

/// Consecutive changes stored as one record, oldest first.
pub(super) struct Group {
    first: u64,
    index: proto::HistoryIndex,
    bytes: Vec<u8>,
}

impl Group {
    pub(super) fn new(first: u64) -> Self {
        let index = proto::HistoryIndex { oldest_ms: i64::MAX, ..Default::default() };
        Self { first, index, bytes: Vec::new() }
    }

    pub(super) fn push(&mut self, change: &StoredChange, entry: &[u8]) {
        self.index.last = change.version;
        self.index.oldest_ms = self.index.oldest_ms.min(change.at.0);
        self.index.keys.extend(change.edits.iter().map(|edit| record::hash(&edit.key)));
        self.bytes.extend(entry);
    }
}

/// A sled batch and its effect on the history size.
#[derive(Default)]
pub(super) struct WriteBatch {
    batch: Batch,
    size_delta: i64,
}

impl WriteBatch {
    /// Writes changes, oldest first, appending to `newest` until it is full.
    pub(super) fn put_changes<'a>(
        &mut self,
        newest: Option<Group>,
        changes: impl IntoIterator<Item = &'a Change>,
    ) {
        let mut open = newest;
        for change in changes {
            let change = &StoredChange::from(change);
            let entry = record::encode_entry(change);
            if let Some(full) = open.take_if(|open| open.bytes.len() + entry.len() > GROUP_BYTES) {
                self.put_group(&full);
            }
            open.get_or_insert_with(|| Group::new(change.version)).push(change, &entry);
        }
        if let Some(open) = open {
            self.put_group(&open);
        }
    }

    pub(super) fn put_group(&mut self, group: &Group) {
        if group.bytes.is_empty() {
            return;
        }
        self.put(&record::group_key(group.first), &group.bytes);
        self.put(&record::index_key(group.first), &record::frame(&group.index));
    }

    pub(super) fn put(&mut self, prefix: &[u8], value: &[u8]) {
        for (number, bytes) in record::parts(value) {
            let key = record::part_key(prefix.to_vec(), number);
            self.size_delta += signed(key.len() + bytes.len());
            self.batch.insert(key, bytes);
        }
    }

    fn remove(&mut self, key: Vec<u8>, value_bytes: usize) {
        self.size_delta -= signed(key.len() + value_bytes);
        self.batch.remove(key);
    }
}

fn signed(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
