//! Log counters for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::latency::{LatencyCounts, LatencyHistogram};
use crate::log::CommitStats;

/// Counters updated by the writer thread, except for `payload`. Reads may be slightly stale and are
/// not atomic across counters.
#[derive(Debug, Default)]
pub(crate) struct LogCounters {
    /// Payload bytes of all entries added to memory, including those replayed at startup.
    payload: AtomicU64,
    entries: AtomicU64,
    bytes: AtomicU64,
    syncs: LatencyHistogram,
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
    }
}
