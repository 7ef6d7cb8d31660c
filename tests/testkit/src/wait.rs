//! Helpers that wait for a condition and report the last state on failure.

use std::fmt::Debug;
use std::future::Future;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// Short relative to a test, but long relative to a loopback call.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the watched value satisfies `predicate`, and returns it.
///
/// # Errors
/// Fails after `timeout` or if the sender is dropped. The error includes `what` and the last value.
pub async fn wait_for<T, P>(
    watched: &mut watch::Receiver<T>,
    what: &str,
    timeout: Duration,
    mut predicate: P,
) -> Result<T, String>
where
    T: Clone + Debug,
    P: FnMut(&T) -> bool,
{
    let wait =
        async { watched.wait_for(|value| predicate(value)).await.map(|value| value.clone()) };
    let reason = match tokio::time::timeout(timeout, wait).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(_)) => "sender dropped".to_owned(),
        Err(_) => format!("waited {timeout:?}"),
    };
    Err(format!("{what}: {reason}; last seen: {:?}", *watched.borrow()))
}

/// Calls `probe` until its result satisfies `predicate`, and returns that result. Use it for state
/// that cannot be watched, such as another process or a file.
///
/// # Errors
/// Fails after `timeout`, even if a probe hangs. The error includes `what` and the last result.
pub async fn poll_until<T, F, Fut, P>(
    what: &str,
    timeout: Duration,
    mut probe: F,
    mut predicate: P,
) -> Result<T, String>
where
    T: Debug,
    F: FnMut() -> Fut,
    Fut: Future<Output = T>,
    P: FnMut(&T) -> bool,
{
    let deadline = Instant::now() + timeout;
    let mut last = None;
    loop {
        match timeout_at(deadline, probe()).await {
            Ok(value) if predicate(&value) => return Ok(value),
            Ok(value) => last = Some(value),
            Err(_) => break,
        }
        if Instant::now() + PROBE_INTERVAL > deadline {
            break;
        }
        sleep(PROBE_INTERVAL).await;
    }
    let last = last.map_or_else(|| "nothing".to_owned(), |last| format!("{last:?}"));
    Err(format!("{what}: waited {timeout:?}; last seen: {last}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(60);
    const LONG: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn wait_for_returns_match_or_reports_last_value() {
        let (sender, mut watched) = watch::channel(1);
        let timed_out = wait_for(&mut watched, "three", SHORT, |n| *n == 3).await;
        assert_eq!(timed_out, Err("three: waited 60ms; last seen: 1".to_owned()));

        sender.send_replace(3);
        assert_eq!(wait_for(&mut watched, "three", LONG, |n| *n == 3).await, Ok(3));

        drop(sender);
        let closed = wait_for(&mut watched, "four", LONG, |n| *n == 4).await;
        assert_eq!(closed, Err("four: sender dropped; last seen: 3".to_owned()));
    }

    #[tokio::test]
    async fn poll_until_returns_match_or_reports_last_value() {
        let mut calls = 0;
        let probe = || {
            calls += 1;
            std::future::ready(calls)
        };
        assert_eq!(poll_until("three", LONG, probe, |n| *n == 3).await, Ok(3));

        let timed_out =
            poll_until("up", SHORT, || std::future::ready("down"), |s| *s == "up").await;
        assert_eq!(timed_out, Err("up: waited 60ms; last seen: \"down\"".to_owned()));

        let hung = poll_until("up", SHORT, std::future::pending::<u8>, |_| true).await;
        assert_eq!(hung, Err("up: waited 60ms; last seen: nothing".to_owned()));
    }
}
