//! Flow control for writes. An entry waits for all entries before it, so the writes in flight must
//! be few enough for a narrow link to carry them within a request's timeout. The others wait
//! outside the log, where they can still be rejected without effect.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bytes in flight per size class, which take under a second at 10 Mbit/s. A larger write takes
/// the whole window.
const WINDOW_BYTES: usize = 1 << 20;

/// The least that a write counts for. It allows 1,024 writes in flight, four times the number of
/// clients that saturate a disk.
const MIN_WRITE_BYTES: usize = 1 << 10;

/// The largest sizes of a small and of a medium write.
const MAX_SMALL_BYTES: usize = 4 << 10;
const MAX_MEDIUM_BYTES: usize = 128 << 10;

/// Each class has its own window and queue, so that a flood of large writes cannot keep out a small
/// one, such as the revocation of the sender's token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SizeClass {
    Large,
    Medium,
    Small,
}

impl SizeClass {
    /// The order in which a batch acquires capacity. One order for all batches prevents deadlock.
    const ALL: [Self; 3] = [Self::Large, Self::Medium, Self::Small];

    fn of(bytes: usize) -> Self {
        if bytes <= MAX_SMALL_BYTES {
            Self::Small
        } else if bytes <= MAX_MEDIUM_BYTES {
            Self::Medium
        } else {
            Self::Large
        }
    }
}

/// The limit on the writes that this node has proposed or forwarded, and whose outcome is open.
#[derive(Debug)]
pub(crate) struct InflightLimit {
    windows: [Arc<Semaphore>; SizeClass::ALL.len()],
}

/// Capacity for a batch of writes, released on drop. It must be held until the writes have an
/// outcome, even if their caller stops waiting.
#[derive(Debug, Default)]
pub(crate) struct InflightPermit {
    windows: [Option<OwnedSemaphorePermit>; SizeClass::ALL.len()],
}

impl InflightLimit {
    pub(super) fn new() -> Self {
        Self { windows: SizeClass::ALL.map(|_| Arc::new(Semaphore::new(WINDOW_BYTES))) }
    }

    /// Reserves capacity for writes of the given `sizes` in bytes. Waits for up to half of their
    /// `timeout`, which leaves the other half for the commit.
    ///
    /// # Errors
    /// Returns a message if the wait times out.
    pub(crate) async fn acquire(
        &self,
        sizes: &[usize],
        timeout: Duration,
    ) -> Result<InflightPermit, String> {
        let permit = tokio::time::timeout(timeout / 2, self.wait_for_capacity(sizes)).await;
        permit.map_err(|_| "writes arrive faster than the members can replicate them".to_owned())
    }

    async fn wait_for_capacity(&self, sizes: &[usize]) -> InflightPermit {
        let mut permit = InflightPermit::default();
        for (position, class) in SizeClass::ALL.into_iter().enumerate() {
            let mut bytes = 0;
            for size in sizes.iter().filter(|size| SizeClass::of(**size) == class) {
                bytes += MIN_WRITE_BYTES.max(*size);
            }
            if bytes == 0 {
                continue;
            }

            let bytes = u32::try_from(bytes.min(WINDOW_BYTES)).expect("invariant: a window fits");
            let acquired = self.windows[position].clone().acquire_many_owned(bytes).await;
            permit.windows[position] = Some(acquired.expect("invariant: a window is never closed"));
        }
        permit
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::MAX_ENTRY_BYTES;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn limits_small_writes_by_count() {
        let limit = InflightLimit::new();
        let _most = limit.acquire(&[10; 1023], TIMEOUT).await.unwrap();
        let last = limit.acquire(&[10], TIMEOUT).await.unwrap();
        limit.acquire(&[10], TIMEOUT).await.expect_err("1,024 writes are in flight");

        drop(last);
        limit.acquire(&[10], TIMEOUT).await.expect("a completed write frees capacity");
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_take_turns_and_do_not_keep_out_smaller_ones() {
        let limit = InflightLimit::new();
        let first = limit.acquire(&[MAX_ENTRY_BYTES], TIMEOUT).await.unwrap();
        limit.acquire(&[MAX_MEDIUM_BYTES + 1], TIMEOUT).await.expect_err("the window is full");

        let smaller = async {
            limit.acquire(&[MAX_MEDIUM_BYTES, 10], TIMEOUT).await.expect("other windows");
            drop(first);
        };
        let (second, ()) = tokio::join!(limit.acquire(&[MAX_ENTRY_BYTES], TIMEOUT), smaller);
        second.expect("it waits for the first write");
    }
}
