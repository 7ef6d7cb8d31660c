//! Sizes the batches that a zone sends to the global.
//!
//! Every other write at the global waits while a batch is replicated, so a batch must be small on a
//! narrow link. Only one is in flight, so it must be large on a distant link or a slow disk.

use std::time::Duration;

/// The size to start with, and to fall back to.
const MIN_BYTES: usize = 48 << 10;

/// How much longer than a small batch one may take for the next to be twice as large, and to be as
/// large. Other writes are therefore delayed by about a second.
const GROWTH_DELAY: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(1);

/// Derives the size of the next batch from the time that the last one took.
#[derive(Debug)]
pub(super) struct Pacer {
    target_bytes: usize,
    /// The time that a small batch takes: round trips and syncs.
    latency: Option<Duration>,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self { target_bytes: MIN_BYTES, latency: None }
    }

    /// Returns the size up to which versions are packed into the next batch.
    pub(super) fn target_bytes(&self) -> usize {
        self.target_bytes
    }

    /// Records that a batch of `bytes` was acknowledged after `elapsed`.
    pub(super) fn record(&mut self, bytes: usize, elapsed: Duration) {
        let is_small = bytes <= MIN_BYTES;
        if is_small || self.latency.is_some_and(|latency| elapsed < latency) {
            self.latency = Some(elapsed);
        }

        let delay = elapsed.saturating_sub(self.latency.unwrap_or_default());
        let target_bytes = if delay <= GROWTH_DELAY {
            bytes * 2
        } else if delay <= MAX_DELAY {
            bytes
        } else {
            bytes / 2
        };
        self.target_bytes = target_bytes.max(MIN_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Path {
        latency: Duration,
        bytes_per_second: u32,
    }

    const DISTANT: Path = Path { latency: Duration::from_secs(2), bytes_per_second: 100_000_000 };
    const NARROW: Path = Path { latency: Duration::from_millis(300), bytes_per_second: 100_000 };

    /// Sends `count` full batches, and returns their sizes.
    fn send(pacer: &mut Pacer, path: &Path, count: usize) -> Vec<usize> {
        let mut sizes = Vec::new();
        for _ in 0..count {
            let bytes = pacer.target_bytes();
            let transfer = Duration::from_secs(bytes as u64) / path.bytes_per_second;
            pacer.record(bytes, path.latency + transfer);
            sizes.push(bytes);
        }
        sizes
    }

    #[test]
    fn batches_grow_on_distant_path() {
        let sizes = send(&mut Pacer::new(), &DISTANT, 6);
        assert_eq!(sizes[5], 1536 << 10, "{sizes:?}");
    }

    #[test]
    fn batches_stay_small_on_narrow_path() {
        let sizes = send(&mut Pacer::new(), &NARROW, 50);
        assert_eq!(sizes.iter().max(), Some(&(192 << 10)), "{sizes:?}");
    }

    #[test]
    fn batches_follow_changes_of_the_path() {
        let mut pacer = Pacer::new();
        send(&mut pacer, &DISTANT, 5);
        let sizes = send(&mut pacer, &NARROW, 10);
        assert!(sizes[9] <= 192 << 10, "{sizes:?}");

        let sizes = send(&mut pacer, &DISTANT, 8);
        assert!(sizes[7] >= 1 << 20, "{sizes:?}");
    }

    #[test]
    fn small_batch_does_not_confirm_bandwidth() {
        let mut pacer = Pacer::new();
        send(&mut pacer, &DISTANT, 5);

        pacer.record(100, DISTANT.latency);
        assert_eq!(pacer.target_bytes(), MIN_BYTES);
    }
}
