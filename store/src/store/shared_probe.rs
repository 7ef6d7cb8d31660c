//! Lets concurrent callers share a probe that involves the other members.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// Time for which a probe collects callers. It bounds the load that health checks cause.
const COLLECTION_DELAY: Duration = Duration::from_millis(100);

/// The result of a probe.
pub(crate) trait ProbeResult: Clone {
    fn is_failure(&self) -> bool;
}

pub(crate) struct SharedProbe<T> {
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

impl<T: ProbeResult> SharedProbe<T> {
    /// Returns the result of a probe that started after this call, or a failure that was in
    /// progress. A failure usually involves timeouts, and the caller would not wait for them twice.
    pub(super) async fn run(&self, probe: impl Future<Output = T>) -> T {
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
        let answers_until = if result.is_failure() { Instant::now() } else { started };
        *latest = Some(Completed { result: result.clone(), answers_until });
        result
    }
}
