//! Policy for building snapshots and purging the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::log_counters::LogCounters;
use super::log_storage::LogReader;
use super::node::Raft;
use super::state_machine::{AppliedState, SnapshotFiles};
use super::types::LogId;
use crate::disk_space::MIN_FREE_BYTES;
use crate::log::SEGMENT_BYTES;

/// Snapshot frequency, log retention and disk space limits.
#[derive(Debug, Clone, Copy)]
pub struct Retention {
    /// Entries between snapshots. At 1,000 writes per second the default is about one snapshot per
    /// minute, whose 29 MB for 100,000 resources is well below the log's own write volume.
    pub entries: u64,
    /// Payload bytes between snapshots, for large entries. The in-memory log and the replay at
    /// startup are bounded by twice this value and twice `entries`.
    pub bytes: u64,
    /// Entries retained before the newest snapshot, capped at a quarter of `bytes`. A member that
    /// was briefly down catches up from them instead of from a snapshot.
    pub keep: u64,
    /// Required free disk space, in addition to space for two snapshots. Below this the disk counts
    /// as nearly full.
    pub min_free_bytes: u64,
    /// Size of a new log segment, a multiple of 8. It also limits the entry size. Existing segments
    /// keep their size.
    pub segment_bytes: u32,
}

impl Retention {
    /// Small limits for fault tests, so that a few seconds of writes trigger snapshots, purges and
    /// rotations. A segment still fits the largest batch that zones send in those tests.
    pub const SMALL: Self = Self {
        entries: 100,
        bytes: 1 << 20,
        keep: 20,
        min_free_bytes: MIN_FREE_BYTES,
        segment_bytes: 256 << 10,
    };
}

impl Default for Retention {
    fn default() -> Self {
        let (entries, bytes) = (50_000, 128 << 20);
        Self {
            entries,
            bytes,
            keep: 10_000,
            min_free_bytes: MIN_FREE_BYTES,
            segment_bytes: SEGMENT_BYTES,
        }
    }
}

/// Purges advance by at least this fraction of the retention, as a watermark may move every entry.
const PURGE_STEPS: u64 = 10;

/// Minimum number of entries before an ignored snapshot request is repeated.
const MIN_RETRY_ENTRIES: u64 = 1000;

/// Progress of other log consumers. A consumer that derives data not contained in snapshots reports
/// how far that data is durable.
#[derive(Debug, Clone)]
pub(crate) struct Watermarks(Arc<watch::Sender<BTreeMap<&'static str, u64>>>);

impl Default for Watermarks {
    fn default() -> Self {
        Self(Arc::new(watch::channel(BTreeMap::new()).0))
    }
}

impl Watermarks {
    /// Records that `consumer` needs only the entries above `index`.
    pub(crate) fn set(&self, consumer: &'static str, index: u64) {
        self.0.send_if_modified(|marks| marks.insert(consumer, index) != Some(index));
    }

    fn lowest(&self) -> Option<u64> {
        self.0.borrow().values().min().copied()
    }
}

/// Returns the last entry that may be purged. Purged entries must be covered by the older snapshot,
/// in case the newest is corrupted, and must not be above `tail_start` or any watermark.
fn purge_bound(older: Option<u64>, tail_start: u64, watermark: Option<u64>) -> Option<u64> {
    let bound = older?.min(tail_start).min(watermark.unwrap_or(u64::MAX));
    Some(bound).filter(|bound| *bound > 0)
}

/// A task that triggers snapshots and purges the log.
pub(crate) struct LogCompactor {
    raft: Raft,
    files: Arc<SnapshotFiles>,
    log: LogReader,
    counters: Arc<LogCounters>,
    retention: Retention,
    watermarks: Watermarks,
    /// Cumulative log payload at the newest snapshot, comparable with `counters`.
    snapshot_payload: u64,
    /// The newest snapshot's last index, and the cached index after which entries are retained.
    tail_start: (u64, u64),
    state: watch::Receiver<AppliedState>,
}

impl LogCompactor {
    pub(crate) fn new(
        raft: Raft,
        files: Arc<SnapshotFiles>,
        (log, counters): (LogReader, Arc<LogCounters>),
        retention: Retention,
        (watermarks, state): (Watermarks, watch::Receiver<AppliedState>),
    ) -> Self {
        let snapshot_payload =
            log.payload_up_to(files.newest().map_or(0, |file| file.position.last.index));
        let tail_start = (0, 0);
        Self {
            raft,
            files,
            log,
            counters,
            retention,
            watermarks,
            snapshot_payload,
            tail_start,
            state,
        }
    }

    /// Runs until the store or Raft stops.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut metrics = self.raft.data_metrics();
        let mut marks = self.watermarks.0.subscribe();
        // The applied and snapshot indexes at the last snapshot request, and the last requested
        // purge index.
        let (mut requested, mut scheduled) = (None, 0);
        loop {
            let (applied, newest, purged) = {
                let current = metrics.borrow_watched();
                let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
                (index(current.last_applied), index(current.snapshot), index(current.purged))
            };
            let encrypted_at =
                self.encrypted_index().filter(|encrypted_at| *encrypted_at <= applied);
            // Both snapshots must postdate re-encryption before the log can be purged up to it.
            let predates_key =
                encrypted_at.filter(|encrypted_at| Some(*encrypted_at) > self.files.older_index());
            let has_stale_secrets = predates_key.is_some() && applied > newest;
            if self.is_snapshot_due((applied, newest), requested, has_stale_secrets) {
                requested = Some((applied, newest));
                self.snapshot_payload = self.counters.payload();
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
            if let Some(bound) = self.purge_target(newest, purged.max(scheduled), encrypted_at) {
                scheduled = bound;
                if self.raft.trigger().purge_log(bound).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { return },
                // Never closed, because `self` also holds the sender.
                _ = marks.changed() => {}
            }
        }
    }

    /// Returns whether to request a snapshot. No request is made while one is pending, because
    /// openraft would ignore it. openraft also drops a build that an installed snapshot overtakes,
    /// so the request is repeated after another interval.
    fn is_snapshot_due(
        &self,
        (applied, newest): (u64, u64),
        requested: Option<(u64, u64)>,
        has_stale_secrets: bool,
    ) -> bool {
        let entries = applied.saturating_sub(newest);
        let bytes = self.counters.payload().saturating_sub(self.snapshot_payload);
        let due = entries >= self.retention.entries
            || (entries > 0 && bytes >= self.retention.bytes)
            || has_stale_secrets;
        let pending = requested.is_some_and(|(requested_at, snapshot_then)| {
            snapshot_then == newest
                && applied < requested_at + self.retention.entries.max(MIN_RETRY_ENTRIES)
        });
        due && !pending
    }

    /// Returns the index from which all secrets use the active key, if some once did not. Earlier
    /// entries are purged promptly, because they contain plaintext or need an old key.
    fn encrypted_index(&self) -> Option<u64> {
        let state = self.state.borrow();
        let since = state.snapshot.encryption()?.since?;
        since.checked_sub(state.base).filter(|index| *index > 0)
    }

    /// Returns the index to purge up to, if the step is large enough to justify a purge record.
    fn purge_target(&mut self, newest: u64, purged: u64, encrypted_at: Option<u64>) -> Option<u64> {
        let Retention { keep, bytes, .. } = self.retention;
        if self.tail_start.0 != newest {
            self.tail_start = (newest, self.log.tail_start(newest, keep, bytes / 4));
        }
        let has_stale_secrets = encrypted_at.is_some_and(|encrypted_at| purged + 1 < encrypted_at);
        let tail_start = if has_stale_secrets { newest } else { self.tail_start.1 };
        let bound = purge_bound(self.files.older_index(), tail_start, self.watermarks.lowest())?;
        let step = if has_stale_secrets { 1 } else { (keep / PURGE_STEPS).max(1) };
        let is_large_enough = bound >= purged + step
            || self.log.payload_in(purged + 1..=bound) >= bytes / PURGE_STEPS;
        (bound > purged && is_large_enough).then_some(bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_bound_is_minimum_of_all_constraints() {
        assert_eq!(purge_bound(None, 90, None), None, "a single snapshot has no fallback");
        assert_eq!(purge_bound(Some(50), 90, None), Some(50));
        assert_eq!(purge_bound(Some(95), 90, None), Some(90));
        assert_eq!(purge_bound(Some(95), 90, Some(7)), Some(7));
        assert_eq!(purge_bound(Some(3), 0, None), None);
        let marks = Watermarks::default();
        assert_eq!(marks.lowest(), None);
        marks.set("history", 9);
        marks.set("audit", 4);
        assert_eq!(marks.lowest(), Some(4));
    }
}
