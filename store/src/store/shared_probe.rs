//! Lets concurrent callers share a probe that involves other nodes.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// Time for which a probe collects callers. It bounds the load that health checks cause.
const COLLECTION_DELAY: Duration = Duration::from_millis(100);

/// Runs one probe at a time, and gives its result of type `T` to all callers that waited for it.
pub struct SharedProbe<T> {
    latest: Mutex<Option<Completed<T>>>,
}

struct Completed<T> {
    result: T,
    /// Calls from before this time get the result.
    answers_until: Instant,
}

impl<T> Default for SharedProbe<T> {
    fn default() -> Self {
        Self { latest: Mutex::new(None) }
    }
}

impl<T: Clone> SharedProbe<T> {
    /// Returns the result of a probe that started after this call, or a failure that was in
    /// progress. A failure usually involves timeouts, and the caller would not wait for them twice.
    pub async fn run(
        &self,
        probe: impl Future<Output = T>,
        is_failure: impl FnOnce(&T) -> bool,
    ) -> T {
        let called = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some(completed) = &*latest
            && called < completed.answers_until
        {
            return completed.result.clone();
        }
        tokio::time::sleep(COLLECTION_DELAY).await;

        let started = Instant::now();
        let result = probe.await;
        let answers_until = if is_failure(&result) { Instant::now() } else { started };
        *latest = Some(Completed { result: result.clone(), answers_until });
        result
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use tokio::sync::Notify;

    use super::*;

    /// Makes one call, and three more during its probe. Returns the number of the probe that
    /// answered each.
    async fn overlapping_calls(is_failure: fn(&u32) -> bool) -> Vec<u32> {
        let shared = SharedProbe::default();
        let count = Cell::new(0);
        let started = Notify::new();
        let probe = async || {
            count.set(count.get() + 1);
            started.notify_waiters();
            // The other calls arrive, and then the probe takes a second.
            tokio::task::yield_now().await;
            tokio::time::advance(Duration::from_secs(1)).await;
            count.get()
        };

        let call = async |position| {
            if position > 0 {
                started.notified().await;
            }
            shared.run(probe(), is_failure).await
        };
        join_all((0..4).map(call)).await
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_calls_share_next_probe() {
        assert_eq!(overlapping_calls(|_| false).await, [1, 2, 2, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_calls_share_failure_in_progress() {
        assert_eq!(overlapping_calls(|_| true).await, [1; 4]);
    }
}
