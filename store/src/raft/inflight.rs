//! Limits on in-flight writes at the leader. A write over the limit is rejected as retryable before
//! it is proposed.

use higuma_model::MAX_ENTRY_BYTES;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Four times the number of clients that saturate a disk, in etcd's benchmarks and ours.
const MAX_WRITES: usize = 1024;

/// Total size of in-flight writes. Each is copied several times (proposal, log, one message per
/// member), so worst-case memory use is a few hundred megabytes.
const MAX_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct InflightLimit {
    writes: Semaphore,
    bytes: Semaphore,
}

/// Capacity for one write, released on drop.
#[derive(Debug)]
pub(super) struct InflightPermit<'a> {
    _write: SemaphorePermit<'a>,
    _bytes: SemaphorePermit<'a>,
}

impl InflightLimit {
    pub(super) fn new() -> Self {
        Self { writes: Semaphore::new(MAX_WRITES), bytes: Semaphore::new(MAX_BYTES) }
    }

    /// Reserves capacity for a write, or returns a message naming the exceeded limit.
    pub(super) fn try_acquire(&self, bytes: usize) -> Result<InflightPermit<'_>, String> {
        let Ok(write) = self.writes.try_acquire() else {
            return Err(format!("{MAX_WRITES} writes are in flight"));
        };
        // Clamp to the limit so that every write fits eventually.
        let permits = u32::try_from(bytes.min(MAX_BYTES)).unwrap_or(u32::MAX);
        let Ok(bytes_permit) = self.bytes.try_acquire_many(permits) else {
            let in_flight = MAX_BYTES - self.bytes.available_permits();
            return Err(format!("{in_flight} bytes of writes are in flight (limit {MAX_BYTES})"));
        };
        Ok(InflightPermit { _write: write, _bytes: bytes_permit })
    }
}

const _: () = assert!(MAX_BYTES >= 8 * MAX_ENTRY_BYTES, "several maximum-size writes must fit");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_inflight_writes_by_count_and_bytes() {
        let limit = InflightLimit::new();
        let small: Vec<_> =
            (0..MAX_WRITES).map(|_| limit.try_acquire(1_000).expect("capacity")).collect();
        let error = limit.try_acquire(1).expect_err("full");
        assert_eq!(error, "1024 writes are in flight");
        drop(small);

        let mut large: Vec<_> =
            (0..32).map(|_| limit.try_acquire(MAX_ENTRY_BYTES).expect("capacity")).collect();
        let error = limit.try_acquire(1).expect_err("full");
        assert!(error.contains("67108864 bytes of writes are in flight"), "{error}");
        large.pop();
        assert!(limit.try_acquire(MAX_ENTRY_BYTES).is_ok(), "a completed write frees capacity");
    }
}
