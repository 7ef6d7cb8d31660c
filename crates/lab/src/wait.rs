//! Polling with a timeout.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use tokio::time::{Instant, sleep, timeout_at};

/// The time after which an operation is considered hung, even on a busy machine.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The longest pause between checks, which bounds how late a change is noticed.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How much longer the pause is than the check before it. This keeps an expensive check, such as
/// one that runs the CLI, from starving the processes that it waits for.
const PAUSE_FACTOR: u32 = 4;

/// Retries `check` until it succeeds. Fails with its last error after [`HANG_TIMEOUT`].
pub async fn eventually<T, F>(condition: &str, check: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    eventually_within(HANG_TIMEOUT, condition, check).await
}

/// Retries `check` until it succeeds. Fails with its last error after `timeout`.
pub async fn eventually_within<T, F: Future<Output = Result<T>>>(
    timeout: Duration,
    condition: &str,
    mut check: impl FnMut() -> F,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    let mut last_error = anyhow!("the check never completed");
    while Instant::now() < deadline {
        let start = Instant::now();
        match timeout_at(deadline, check()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last_error = error,
            Err(_) => break,
        }

        let pause = start.elapsed() * PAUSE_FACTOR;
        sleep(pause.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
    Err(last_error).context(format!("timed out after {timeout:?} waiting until {condition}"))
}
