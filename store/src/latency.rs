//! Latency histograms for metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bucket bounds in microseconds, ranging from an fdatasync on fast NVMe to delays that cause
/// missed heartbeats and client timeouts.
pub(crate) const BOUNDS_US: [u64; 12] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 250_000, 1_000_000, 5_000_000];

/// A lock-free histogram. Reads may be slightly stale and are not atomic across buckets.
#[derive(Debug, Default)]
pub(crate) struct LatencyHistogram {
    total_us: AtomicU64,
    /// One count per bound, plus an overflow bucket.
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
}

/// Histogram values accumulated since the store was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatencyCounts {
    /// Sum of all observations in microseconds.
    pub(crate) total_us: u64,
    /// Non-cumulative counts for `BOUNDS_US`, followed by the overflow bucket.
    pub(crate) buckets: [u64; BOUNDS_US.len() + 1],
}

impl LatencyHistogram {
    pub(crate) fn observe(&self, elapsed: Duration) {
        let us = micros(elapsed);
        self.total_us.fetch_add(us, Relaxed);
        let bucket = BOUNDS_US.partition_point(|bound| *bound < us);
        self.buckets[bucket].fetch_add(1, Relaxed);
    }

    pub(crate) fn counts(&self) -> LatencyCounts {
        LatencyCounts {
            total_us: self.total_us.load(Relaxed),
            buckets: std::array::from_fn(|i| self.buckets[i].load(Relaxed)),
        }
    }
}

impl LatencyCounts {
    pub(crate) fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

/// Converts a duration to whole microseconds.
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
