//! The thread that writes applied changes to the history database.

use std::any::Any;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use higuma_model::Backoff;

use super::backfill::Backfill;
use super::change::{Change, apply_command};
use super::db::{Extent, HistoryDb, HistoryDbError};
use super::quarantine::quarantine;
use super::ring::{Mark, RingEntry};
use super::trim::Trim;
use super::{BaseState, History, ReplaySource, Shared};
use crate::host;
use crate::machine::Machine;
use crate::raft::types::{Entry, Payload};

/// Maximum bytes of changes per batch.
const BATCH_BYTES: usize = 1 << 20;
/// Delay between batches unless a reader is waiting. sled has a high per-batch cost, and without
/// the delay each batch would hold only a few changes under load.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum lag of the on-disk mark when there are no changes to write. The log cannot be purged
/// past the mark, and is replayed from it after a restart.
const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// Idle time after which the on-disk mark is updated.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);
/// Backoff after a transient error such as a full disk.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Corruptions per process lifetime that indicate a bad disk or a bug, and disable the history.
const MAX_CORRUPTIONS: u32 = 8;

const NOT_POISONED: &str = "invariant: the lock is not poisoned";

type Result<T> = std::result::Result<T, HistoryDbError>;

/// A handle to the history writer thread.
pub(crate) struct HistoryWriter {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Writer {
    shared: Arc<Shared>,
    source: Box<dyn ReplaySource>,
}

pub(super) enum Step {
    Stop,
    Fail(HistoryDbError),
    /// Changes, the mark they reach, and whether that mark is the head.
    Write(Vec<RingEntry>, Mark, bool),
    /// The next change was evicted from the ring and must be replayed from the log.
    Rebuild,
    Sweep(u64),
    Trim(Trim),
    Backfill(Backfill),
    /// Only the progress mark needs to be written.
    WriteMark,
}

impl HistoryWriter {
    /// Starts the thread. It learns from `history` which log entries are committed.
    pub(crate) fn start(history: &History, source: Box<dyn ReplaySource>) -> std::io::Result<Self> {
        if host::is_simulated() {
            // sled's threads and files cannot be simulated, so do not retain the log for it.
            source.release_log(u64::MAX);
            return Ok(Self { shared: history.shared.clone(), thread: None });
        }
        let writer = Writer { shared: history.shared.clone(), source };
        let thread = thread::Builder::new().name("history".to_owned());
        let thread = thread.spawn(move || writer.run())?;
        Ok(Self { shared: history.shared.clone(), thread: Some(thread) })
    }

    /// Writes the pending changes and waits for the thread to exit.
    pub(crate) fn join(mut self) {
        self.stop();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("history writer panicked");
        }
    }

    fn stop(&self) {
        self.shared.lock().stopping = true;
        self.shared.wake.notify_one();
    }
}

impl Drop for HistoryWriter {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Writer {
    fn run(self) {
        let (mut corruptions, mut backoff) = (0, Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF));
        loop {
            let result = panic::catch_unwind(AssertUnwindSafe(|| self.write_loop()));
            let error = match result {
                Ok(Ok(())) => return self.close(None),
                Ok(Err(error)) => error,
                Err(panic) => HistoryDbError::Panicked(panic_message(&*panic)),
            };
            let mut failure = error.to_string();
            if !error.is_transient() {
                corruptions += 1;
                failure = self.quarantine(&error);
            }
            self.close(Some(failure.clone()));
            if corruptions >= MAX_CORRUPTIONS {
                tracing::error!(failure, "history disabled until this node is restarted");
                // Stop retaining the log for the history.
                self.source.release_log(u64::MAX);
                return;
            }
            if error.is_transient() {
                tracing::warn!(failure, "failed to write history; retrying");
                if self.wait_for_stop(backoff.next_delay()) {
                    return;
                }
            }
        }
    }

    fn quarantine(&self, error: &HistoryDbError) -> String {
        let path = self.shared.path.display();
        match quarantine(&self.shared.path) {
            Ok(new_path) => {
                let new_path = new_path.display();
                tracing::warn!(%error, "history in {path} is unusable; quarantined as {new_path}, \
                    rebuilding from the log");
                format!("rebuilding from the log: {error}")
            }
            Err(rename_error) => format!("{error}; failed to rename {path}: {rename_error}"),
        }
    }

    fn close(&self, failure: Option<String>) {
        let mut state = self.shared.lock();
        (state.db, state.read_error, state.failure) = (None, None, failure);
        drop(state);
        self.shared.written.send_replace(None);
    }

    /// Waits up to `timeout` and returns whether shutdown was requested.
    fn wait_for_stop(&self, timeout: Duration) -> bool {
        let state = self.shared.lock();
        let result = self.shared.wake.wait_timeout_while(state, timeout, |state| !state.stopping);
        result.is_ok_and(|(state, _)| state.stopping)
    }

    /// Opens the database and writes to it until shutdown.
    fn write_loop(&self) -> Result<()> {
        let (db, extent) = HistoryDb::open(&self.shared.path, self.shared.cluster)?;
        let db = Arc::new(db);
        let mut extent = extent.unwrap_or_else(Extent::empty);
        self.verify_against_log(&extent)?;
        let mut on_disk = extent.mark;
        let mut swept = 0;
        let (mut next_batch_at, mut last_mark_at) = (Instant::now(), Instant::now());
        self.source.release_log(on_disk.last.index);
        self.publish(&db, extent);
        loop {
            match self.next_step(&extent, (swept, next_batch_at), extent.mark != on_disk) {
                Step::Stop => {
                    db.write(&[], &mut extent)?;
                    return db.flush();
                }
                Step::Fail(error) => return Err(error),
                Step::Write(changes, mark, caught_up) => {
                    extent.mark = mark;
                    if caught_up {
                        next_batch_at = Instant::now() + BATCH_INTERVAL;
                    }
                    if !changes.is_empty() || last_mark_at.elapsed() > MARK_INTERVAL {
                        db.write(&changes, &mut extent)?;
                        (on_disk, last_mark_at) = (mark, Instant::now());
                        self.source.release_log(mark.last.index);
                    }
                }
                Step::Rebuild => {
                    self.rebuild(&db, &mut extent)?;
                    on_disk = extent.mark;
                    self.source.release_log(on_disk.last.index);
                }
                Step::WriteMark => {
                    db.write(&[], &mut extent)?;
                    on_disk = extent.mark;
                    self.source.release_log(on_disk.last.index);
                }
                Step::Backfill(backfill) => {
                    db.prepend(&backfill, &mut extent)?;
                    swept = swept.min(extent.compacted);
                }
                Step::Trim(trim) => {
                    if !db.trim(&trim, &mut extent)? {
                        self.shared.lock().trims.retain(|other| *other != trim);
                    }
                }
                Step::Sweep(until) => {
                    if !db.sweep(until, &mut extent)? {
                        swept = until;
                    }
                }
            }
            self.publish(&db, extent);
        }
    }

    /// Verifies that the log contains the last entry written to the history. If the disk lost
    /// synced writes, the log may now have different entries at the same indexes.
    fn verify_against_log(&self, extent: &Extent) -> Result<()> {
        let stored = extent.mark.last;
        if extent.mark.version == 0 {
            return Ok(());
        }
        let entry = self.source.entries(stored.index, stored.index + 1).pop();
        let same = match entry {
            Some(entry) => entry.log_id == stored,
            // The entry was purged if later entries exist, and lost otherwise.
            None => !self.source.entries(stored.index, u64::MAX).is_empty(),
        };
        if same {
            return Ok(());
        }
        let (version, stored) = (extent.mark.version, stored.leader_id.term);
        Err(HistoryDbError::Diverged { version, term: stored })
    }

    fn publish(&self, db: &Arc<HistoryDb>, extent: Extent) {
        let mut state = self.shared.lock();
        state.db = Some((db.clone(), extent));
        state.failure = None;
        drop(state);
        self.shared.written.send_replace(Some(extent.mark.version));
    }

    fn next_step(
        &self,
        extent: &Extent,
        (swept, next_batch_at): (u64, Instant),
        mark_is_stale: bool,
    ) -> Step {
        let mut state = self.shared.lock();
        loop {
            if let Some(error) = state.read_error.take() {
                return Step::Fail(error);
            }
            let version = extent.mark.version;
            let stored = extent.mark.last.index;
            let has_changes = state.ring.head().is_some_and(|head| head.last.index > stored);
            // Trims use the pauses between batches, because the mesh may never stop writing.
            if let Some(trim) = state.trims.first()
                && !state.stopping
                && (!has_changes || Instant::now() < next_batch_at)
            {
                return Step::Trim(trim.clone());
            }
            if has_changes {
                state.pushed_at_pause =
                    state.pushed_at_pause.or_else(|| Some(state.ring.pushed_bytes()));
                let delay = next_batch_at.saturating_duration_since(Instant::now());
                if !delay.is_zero() && state.can_defer_write() {
                    state = self.shared.wake.wait_timeout(state, delay).expect(NOT_POISONED).0;
                    continue;
                }
                state.pushed_at_pause = None;
                return match state.ring.after(version, BATCH_BYTES) {
                    Some((changes, mark)) => {
                        let caught_up = state.ring.head() == Some(mark);
                        Step::Write(changes, mark, caught_up)
                    }
                    // The changes are replayed from the log after the next start.
                    None if state.stopping => Step::Stop,
                    None => Step::Rebuild,
                };
            }
            if state.stopping {
                return Step::Stop;
            }
            let until = state.ring.compacted().max(extent.compacted);
            if until > swept && until <= version {
                return Step::Sweep(until);
            }
            if let Some(step) = state.take_backfill(extent.compacted) {
                return step;
            }
            let wake = &self.shared.wake;
            if !mark_is_stale {
                state = wake.wait(state).expect(NOT_POISONED);
                continue;
            }
            let (next, result) = wake.wait_timeout(state, IDLE_TIMEOUT).expect(NOT_POISONED);
            if result.timed_out() {
                return Step::WriteMark;
            }
            state = next;
        }
    }

    /// Replays the log until the ring contains all remaining changes.
    fn rebuild(&self, db: &Arc<HistoryDb>, extent: &mut Extent) -> Result<()> {
        let version = extent.mark.version;
        tracing::info!(version, "rebuilding history from the log");
        let base = self.source.base(version).map_err(HistoryDbError::Base)?;
        let (mut machine, mut next) = match base {
            None => (Machine::new(self.shared.cluster).with_keys(self.source.keys()), 0),
            Some(base) => {
                self.reset_to_base(db, extent, &base)?;
                (base.machine, base.last.index + 1)
            }
        };
        loop {
            let state = self.shared.lock();
            let in_ring = state.ring.after(extent.mark.version, 0).is_some();
            if in_ring || state.stopping || state.read_error.is_some() {
                return Ok(());
            }
            let end = state.ring.head().map_or(0, |head| head.last.index + 1);
            drop(state);
            let entries = self.source.entries(next, end);
            let Some(first) = entries.first() else { return Ok(()) };
            // A log starts at index 0 or 1.
            if first.log_id.index > next.max(1) {
                return Err(HistoryDbError::Gap { from: next, to: first.log_id.index });
            }
            let mut changes = Vec::new();
            let mut mark = extent.mark;
            for entry in entries {
                next = entry.log_id.index + 1;
                let change = replay(&mut machine, &entry)?;
                let version = machine.snapshot().version();
                if version > extent.mark.version {
                    mark = Mark { last: entry.log_id, version };
                    changes.extend(change.map(|change| (entry.log_id, Arc::new(change))));
                }
            }
            if mark != extent.mark {
                extent.mark = mark;
                db.write(&changes, extent)?;
                self.publish(db, *extent);
            }
        }
    }
}

impl Writer {
    /// Resets the history to `base` if `base` is ahead of it, because the entries in between have
    /// been purged.
    fn reset_to_base(
        &self,
        db: &Arc<HistoryDb>,
        extent: &mut Extent,
        base: &BaseState,
    ) -> Result<()> {
        let version = base.machine.snapshot().version();
        if version <= extent.mark.version {
            return Ok(());
        }
        if extent.mark.version > 0 {
            tracing::warn!(version, "resetting history: earlier entries were purged from the log");
        }
        let mark = Mark { last: base.last, version };
        // Hide the database from readers while it is cleared.
        self.shared.lock().db = None;
        *extent = db.reset_to(base.machine.snapshot(), mark)?;
        self.publish(db, *extent);
        Ok(())
    }
}

fn replay(machine: &mut Machine, entry: &Entry) -> Result<Option<Change>> {
    let id = entry.log_id;
    match &entry.payload {
        Payload::Blank { nonce } => {
            machine.begin_term(id.leader_id.term, id.index, *nonce);
            Ok(None)
        }
        Payload::Membership(_) => Ok(None),
        Payload::Command(command) => match apply_command(machine, id.index, &command.0) {
            Ok((_, change)) => Ok(change),
            Err(error) => {
                Err(HistoryDbError::Decode { index: id.index, reason: error.to_string() })
            }
        },
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}
