//! openraft's log storage. Reads are served from memory and writes go through the writer thread.
//!
//! ```text
//! openraft core ── append, vote, truncate, purge ──► LogCache, immediately
//!               └─► Queue (bounded) ──► writer thread ──► Log ──► callbacks, in order
//! ```
//! As openraft requires, the cache is ahead of the disk. It cannot be rolled back after a disk
//! error, so [`LogStorage::failure`] signals that the process must exit.

use std::fmt::Debug;
use std::io;
use std::ops::{RangeBounds, RangeInclusive};
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, entry::RaftEntry};
use prost::Message as _;

use super::log_cache::LogCache;
use super::log_counters::LogCounters;
use super::log_writer::{self, Failure, FatalSignal, LogWriter, Queue};
use super::types::{Entry, LogId, Payload, Types, Vote};
use crate::codec;
use crate::host::Directory;
use crate::identity::{DataDir, DataDirError, Identity};
use crate::log::disk::Disk;
use crate::log::{Batch, Log, MAX_LOG_ENTRY_BYTES, OpenError, Options, Record};
use crate::proto;

/// An error opening the log storage.
#[derive(Debug, thiserror::Error)]
pub enum OpenLogError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Log(#[from] OpenError),
    #[error("failed to start the log writer thread: {0}")]
    Thread(io::Error),
}

/// This node's log. Dropping it stops the writer thread.
pub(crate) struct LogStorage {
    cache: Arc<Mutex<LogCache>>,
    queue: Queue,
    counters: Arc<LogCounters>,
    /// Records that need no sync of their own, and are written with the next batch.
    deferred: Batch,
}

/// A read-only handle to the log.
#[derive(Clone, Default)]
pub(crate) struct LogReader {
    cache: Arc<Mutex<LogCache>>,
}

impl LogStorage {
    /// Claims `data_dir` and opens the log in it. All recovered entries are durable.
    pub(crate) fn open(
        data_dir: &DataDir,
        identity: Identity,
        options: Options,
    ) -> Result<(Self, LogWriter), OpenLogError> {
        data_dir.claim(&identity)?;
        let must_exist = data_dir.had_log()?;
        let disk = Directory::new(data_dir.log_path()?, options.sync_mode);
        let opened = Self::start(disk, identity, options, must_exist, data_dir.clone())?;
        data_dir.mark_log_created(&identity)?;
        Ok(opened)
    }

    /// Opens the log on `disk`. `guard` is held until the writer exits.
    fn start<D: Disk, H: Send + 'static>(
        disk: D,
        identity: Identity,
        options: Options,
        must_exist: bool,
        guard: H,
    ) -> Result<(Self, LogWriter), OpenLogError> {
        let mut cache = LogCache::default();
        let log = Log::open(disk, identity, options, must_exist, &mut |r| cache.replay(r))?;
        let counters = Arc::<LogCounters>::default();
        counters.add_payload(cache.payload_bytes());
        let cache = Arc::new(Mutex::new(cache));
        let shared = (Arc::clone(&cache), Arc::clone(&counters));
        let result = log_writer::start(log, shared.0, shared.1, guard);
        let (queue, writer) = result.map_err(OpenLogError::Thread)?;
        Ok((Self { cache, queue, counters, deferred: Batch::default() }, writer))
    }

    /// Returns a reader that can be used from any thread.
    pub(crate) fn reader(&self) -> LogReader {
        LogReader { cache: Arc::clone(&self.cache) }
    }

    /// Returns a channel that is set once, when the log fails.
    pub(crate) fn failure(&self) -> Failure {
        self.queue.failure()
    }

    /// Returns a handle with which other components can report a fatal error.
    pub(crate) fn fatal_signal(&self) -> FatalSignal {
        self.queue.fatal_signal()
    }

    /// Returns the last entry known to be committed and the term of the last vote.
    pub(crate) async fn committed_and_term(&mut self) -> io::Result<(Option<LogId>, u64)> {
        let committed = self.read_committed().await?;
        let term = self.cache().vote.map_or(0, |vote| vote.leader_id.term);
        Ok((committed, term))
    }

    /// Returns the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.cache().state().last_purged_log_id
    }

    /// Reconciles the log with the snapshot that the node starts from. A crash during installation
    /// can leave the snapshot file in place before the log is purged. In that case, entries up to
    /// `last` are discarded, as are later entries if the log conflicts at `last`.
    pub(crate) async fn reconcile_with_snapshot(&mut self, last: LogId) -> io::Result<()> {
        let state = self.cache().state();
        let ends_before = state.last_log_id.is_none_or(|id| id.index < last.index);
        let local_id = self.cache().read(last.index..=last.index).first().map(|entry| entry.log_id);
        let differs = local_id.is_some_and(|id| id != last);
        if !ends_before && !differs {
            return Ok(());
        }
        tracing::warn!(index = last.index, "log is behind or conflicts with the snapshot; purging");
        if differs {
            let before = self.cache().read(..last.index).last().map(|entry| entry.log_id);
            self.truncate_after(before.or(state.last_purged_log_id)).await?;
        }
        self.purge(last).await
    }

    pub(crate) fn counters(&self) -> Arc<LogCounters> {
        Arc::clone(&self.counters)
    }

    fn cache(&self) -> MutexGuard<'_, LogCache> {
        self.cache.lock().expect("invariant: the lock is not poisoned")
    }

    /// Adds entries to the cache, which makes them readable, and encodes them as a batch.
    fn stage_entries(&self, entries: Vec<Entry>) -> io::Result<Batch> {
        let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidInput, reason);
        let mut cache = self.cache();
        let mut next = cache.next_index();
        let mut batch = Batch::default();
        for entry in &entries {
            let index = entry.index();
            if let Some(next) = next.filter(|next| *next != index) {
                return Err(invalid(format!("expected entry {next}, found {index}")));
            }
            next = Some(index + 1);
            let bytes = proto::Entry::from(entry).encode_to_vec();
            if bytes.len() > MAX_LOG_ENTRY_BYTES {
                let length = bytes.len();
                return Err(invalid(format!("entry {index} of {length} bytes is too large")));
            }
            if let Payload::Command(command) = &entry.payload
                && codec::peek_encrypt(&command.0).is_some()
            {
                // Earlier entries contain secrets in plaintext or under a key being retired.
                batch.begin_segment();
            }
            batch.push(Record::Append { index, entry: &bytes });
        }
        let before = cache.payload_bytes();
        cache.append(entries);
        self.counters.add_payload(cache.payload_bytes() - before);
        Ok(batch)
    }

    async fn submit_one(
        &mut self,
        record: Record<'_>,
        flushed: IOFlushed<Types>,
    ) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.push(record);
        self.submit(batch, flushed).await
    }

    async fn submit(&mut self, batch: Batch, flushed: IOFlushed<Types>) -> io::Result<()> {
        let mut combined = std::mem::take(&mut self.deferred);
        combined.append(batch);
        self.queue.submit(combined, flushed).await
    }
}

impl RaftLogStorage<Types> for LogStorage {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(self.cache().state())
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader { cache: Arc::clone(&self.cache) }
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let bytes = proto::Vote::from(*vote).encode_to_vec();
        let previous = self.cache().vote;
        if previous.is_some_and(|previous| previous.leader_id == vote.leader_id) {
            // The term and the candidate are already durable, which is all that Raft requires. This
            // record only adds that the candidate won, so a failover need not wait for it.
            self.deferred = Batch::default();
            self.deferred.push(Record::Vote(&bytes));
        } else {
            let (sender, synced) = Types::oneshot();
            self.submit_one(Record::Vote(&bytes), IOFlushed::signal(sender)).await?;
            synced.await.map_err(io::Error::other)??;
        }
        self.cache().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.cache().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let cache = self.cache();
        // Entries lost from a corrupt log tail cannot be applied.
        Ok(cache.committed.filter(|id| Some(id.index + 1) <= cache.next_index()))
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        match self.stage_entries(entries.into_iter().collect()) {
            Ok(batch) => self.submit(batch, flushed).await,
            Err(error) => {
                let copy = io::Error::new(error.kind(), error.to_string());
                flushed.io_completed(Err(copy));
                Err(error)
            }
        }
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let index = last.map(|id| id.index);
        self.cache().truncate_after(index);
        self.submit_one(Record::TruncateAfter { index }, IOFlushed::noop()).await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        self.cache().purge(id);
        let bytes = proto::LogId::from(id).encode_to_vec();
        let record = Record::Purge { index: id.index, id: &bytes };
        self.submit_one(record, IOFlushed::noop()).await
    }
}

impl LogReader {
    /// Returns the latest vote. Its term and candidate are durable.
    pub(super) fn vote(&self) -> Option<Vote> {
        self.cache().vote
    }

    /// Returns whether the log has an entry with this term and index.
    pub(super) fn contains(&self, id: LogId) -> bool {
        let entries = self.cache().read(id.index..=id.index);
        entries.first().is_some_and(|entry| entry.log_id == id)
    }

    /// Returns a size-limited prefix of the entries in `start..end`.
    pub(crate) fn read_limited(&self, start: u64, end: u64) -> Vec<Entry> {
        self.cache().read_limited(start, end)
    }

    /// Returns the cumulative payload bytes up to `index`, comparable with the log counters.
    pub(super) fn payload_up_to(&self, index: u64) -> u64 {
        self.cache().payload_up_to(index)
    }

    /// Returns the payload bytes of the entries in `range`.
    pub(super) fn payload_in(&self, range: RangeInclusive<u64>) -> u64 {
        self.cache().payload_in(range)
    }

    /// Returns the index just before the longest run ending at `last` that fits both limits.
    pub(super) fn tail_start(&self, last: u64, entries: u64, bytes: u64) -> u64 {
        self.cache().tail_start(last, entries, bytes)
    }

    fn cache(&self) -> MutexGuard<'_, LogCache> {
        self.cache.lock().expect("invariant: the lock is not poisoned")
    }
}

impl RaftLogReader<Types> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        Ok(self.cache().read(range))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.cache().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.cache().read_limited(start, end))
    }
}

#[cfg(test)]
mod tests;
