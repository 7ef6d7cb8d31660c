//! Log counters for metrics.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::Instant;

use crate::latency::{LatencyCounts, LatencyHistogram};
use crate::log::CommitStats;
use crate::store::lock;

/// Counters updated by the writer thread, except for `payload`. Reads may be slightly stale and are
/// not atomic across counters.
#[derive(Debug, Default)]
pub(crate) struct LogCounters {
    /// Payload bytes of all entries added to memory, including those replayed at startup.
    payload: AtomicU64,
    entries: AtomicU64,
    bytes: AtomicU64,
    syncs: LatencyHistogram,
    recent_sync: Mutex<RecentSync>,
}

#[derive(Debug, Default)]
struct RecentSync {
    last_duration: Duration,
    /// The start of the commit in progress.
    started: Option<Instant>,
}

/// Counter values accumulated since the log was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogCounts {
    pub entries: u64,
    /// Total size of the written frames.
    pub bytes: u64,
    pub syncs: LatencyCounts,
}

impl LogCounters {
    pub(crate) fn counts(&self) -> LogCounts {
        LogCounts {
            entries: self.entries.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            syncs: self.syncs.counts(),
        }
    }

    /// Returns the duration of the latest sync, or of the commit in progress if that is longer, so
    /// that a disk that hangs shows up. It is zero before the first sync.
    pub(crate) fn sync_time(&self) -> Duration {
        let recent = lock(&self.recent_sync);
        let current = recent.started.map(|started| started.elapsed());
        recent.last_duration.max(current.unwrap_or_default())
    }

    pub(super) fn begin_commit(&self) {
        lock(&self.recent_sync).started = Some(Instant::now());
    }

    pub(super) fn add_payload(&self, bytes: u64) {
        self.payload.fetch_add(bytes, Relaxed);
    }

    pub(super) fn payload(&self) -> u64 {
        self.payload.load(Relaxed)
    }

    pub(super) fn record_commit(&self, entries: u64, stats: &CommitStats) {
        self.entries.fetch_add(entries, Relaxed);
        self.bytes.fetch_add(stats.bytes, Relaxed);
        for sync in &stats.syncs {
            self.syncs.observe(*sync);
        }

        let last_duration = stats.syncs.last().copied().unwrap_or_default();
        *lock(&self.recent_sync) = RecentSync { last_duration, started: None };
    }
}
