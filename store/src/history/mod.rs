//! Change history: every version of the operator-managed resources, stored on the node's own disk.
//! A dedicated thread writes it asynchronously after entries are applied. It can be rebuilt from
//! the log and is never the source of truth.
//!
//! ```text
//! applied entries ──► Ring (bounded, in memory) ──► watches
//!                        └──► writer ──► HistoryDb (sled) ──► history, at, diff, lagging watches
//! log ── changes evicted from the ring before they were written ──► writer
//! ```

mod backfill;
mod change;
mod compact;
mod db;
mod lookup;
mod quarantine;
mod read;
mod record;
mod ring;
mod trim;
mod watch;
mod writer;

use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use higuma_model::ClusterId;
use tokio::sync::{Semaphore, watch as channel};

use crate::machine::Machine;
use crate::raft::types::{Entry, LogId};
use crate::secrets::SecretsKeys;

pub use change::{Change, Edit, has_history};
pub use read::{Filter, HistoryError, Page};
pub use watch::{WatchEvent, Watcher};

pub(crate) use backfill::{Backfiller, MAX_BACKFILL_CHANGES};
pub(crate) use change::apply_command;
pub(crate) use compact::Compactor;
pub(crate) use ring::Mark;
pub(crate) use writer::HistoryWriter;

use backfill::Backfill;
use db::{Extent, HistoryDb, HistoryDbError};
use ring::Ring;
use trim::Trim;
use writer::Step;

/// The threads that read from disk at a time. Hundreds of watches can be behind at once.
const MAX_READERS: usize = 4;

/// Bytes that may accumulate while the writer pauses. Far below the ring's capacity.
const MAX_PENDING_BYTES: u64 = 1 << 20;

/// The log and snapshots from which the history is rebuilt.
pub(crate) trait ReplaySource: Send {
    /// Returns a prefix of the log entries in `from..to`, in order. Empty if the log has none.
    fn entries(&self, from: u64, to: u64) -> Vec<Entry>;

    /// Returns a state to replay the log from: the newest at or below `version`, otherwise the
    /// oldest available. `None` means replay starts at the first entry.
    fn base(&self, version: u64) -> Result<Option<BaseState>, String>;

    /// Signals that the history no longer needs log entries up to `index`.
    fn release_log(&self, index: u64);

    /// Returns the keys that decrypt secrets in the log.
    fn keys(&self) -> SecretsKeys;
}

/// A state machine and the last entry applied to it.
pub(crate) struct BaseState {
    pub(crate) last: LogId,
    pub(crate) machine: Machine,
}

/// The history of one node. Cheap to clone.
#[derive(Clone)]
pub struct History {
    shared: Arc<Shared>,
}

struct Shared {
    path: PathBuf,
    cluster: ClusterId,
    state: Mutex<State>,
    /// Wakes the writer thread.
    wake: Condvar,
    /// The latest version whose change, if any, has been pushed to the ring.
    head: channel::Sender<u64>,
    /// The latest version written to the database, or `None` while it is closed.
    written: channel::Sender<Option<u64>>,
    readers: Arc<Semaphore>,
}

struct State {
    ring: Ring,
    db: Option<(Arc<HistoryDb>, Extent)>,
    /// Changes fetched from a peer that precede the database's base state.
    backfill: Option<Backfill>,
    /// The trims that the writer has yet to finish.
    trims: Vec<Trim>,
    /// Corruption detected by a reader.
    read_error: Option<HistoryDbError>,
    /// The reason the database is unavailable.
    failure: Option<String>,
    /// The highest version a reader is waiting for.
    requested_version: u64,
    /// While the writer pauses between batches, the total bytes pushed when the pause began.
    pushed_at_pause: Option<u64>,
    stopping: bool,
}

impl History {
    pub(crate) fn new(path: PathBuf, cluster: ClusterId) -> Self {
        Self::with_ring(path, cluster, Ring::new())
    }

    fn with_ring(path: PathBuf, cluster: ClusterId, ring: Ring) -> Self {
        let state = State {
            ring,
            db: None,
            backfill: None,
            trims: Vec::new(),
            read_error: None,
            failure: None,
            requested_version: 0,
            pushed_at_pause: None,
            stopping: false,
        };
        let shared = Shared {
            path,
            cluster,
            state: Mutex::new(state),
            wake: Condvar::new(),
            head: channel::Sender::new(0),
            written: channel::Sender::new(None),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Records the changes applied up to `head`. Never blocks on the disk.
    pub(crate) fn record_applied(
        &self,
        changes: impl IntoIterator<Item = (LogId, Change)>,
        head: Mark,
        compacted: u64,
    ) {
        let mut state = self.shared.lock();
        for (entry, change) in changes {
            state.ring.push(entry, change);
        }
        state.ring.advance(head, compacted);
        let wake = !state.can_defer_write();
        drop(state);
        if wake {
            self.shared.wake.notify_one();
        }
        self.shared.head.send_if_modified(|current| {
            let changed = *current != head.version;
            *current = head.version;
            changed
        });
    }

    /// Resets to an installed snapshot. The changes leading up to it are not recorded.
    pub(crate) fn reset_to(&self, mark: Mark, compacted: u64) {
        self.shared.lock().ring.reset_to(mark, compacted);
        self.shared.wake.notify_one();
        self.shared.head.send_replace(mark.version);
    }

    /// Returns the version up to which the history of any mesh has been compacted.
    pub fn compacted(&self) -> u64 {
        self.shared.lock().compacted()
    }
}

impl Shared {
    /// Makes the writer persist changes up to `version` without pausing.
    fn request_flush(&self, version: u64) {
        let mut state = self.lock();
        state.requested_version = state.requested_version.max(version);
        drop(state);
        self.wake.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("invariant: the lock is not poisoned")
    }
}

impl State {
    fn compacted(&self) -> u64 {
        self.compacted_in(None)
    }

    /// Returns the version above which no change of `mesh`, or else of any mesh, is missing.
    fn compacted_in(&self, mesh: Option<&str>) -> u64 {
        self.compacted_in_all_meshes().max(self.trimmed_version(mesh))
    }

    fn trimmed_version(&self, mesh: Option<&str>) -> u64 {
        self.db.as_ref().map_or(0, |(db, _)| db.trimmed_version(mesh))
    }

    fn compacted_in_all_meshes(&self) -> u64 {
        let on_disk = self.db.as_ref().map_or(0, |(_, extent)| extent.compacted);
        self.ring.compacted().max(on_disk)
    }

    /// Returns whether the writer is paused and has no reason to resume early.
    fn can_defer_write(&self) -> bool {
        let written = self.db.as_ref().map_or(0, |(_, extent)| extent.mark.version);
        let below_limit = |pushed| self.ring.pushed_bytes() - pushed < MAX_PENDING_BYTES;
        let idle = !self.stopping && self.read_error.is_none() && self.requested_version <= written;
        idle && self.pushed_at_pause.is_some_and(below_limit)
    }
}

#[cfg(test)]
mod tests;
