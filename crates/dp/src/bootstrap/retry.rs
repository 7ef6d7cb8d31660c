//! Retry backoff and log rate limiting.

use std::time::Duration;

use higuma_model::Backoff;
use tokio::time::Instant;

/// A restarting control plane is back within a second.
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// Limits a zone with 4,000 proxies to about 1,000 requests per second.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Retry interval after a temporary rejection, which is cheap for the control plane.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between repeated log lines for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the backoff to use while all replicas fail.
pub(crate) fn failure_backoff() -> Backoff {
    jittered(INITIAL_BACKOFF, MAX_BACKOFF)
}

/// Returns the delay after a temporary rejection.
pub(crate) fn rejection_delay() -> Duration {
    jittered(POLL_INTERVAL, POLL_INTERVAL).next_delay()
}

fn jittered(initial: Duration, max: Duration) -> Backoff {
    // Jitter only spreads load, so a fixed seed is a safe fallback.
    Backoff::with_jitter(initial, max, getrandom::u64().unwrap_or_default())
}

/// Suppresses repeated log lines for the same reason.
#[derive(Debug, Default)]
pub(crate) struct LogRateLimiter {
    last: Option<(String, Instant)>,
}

impl LogRateLimiter {
    /// Returns true if `reason` changed and, if `repeats` is set, every 10 s.
    pub(crate) fn should_log(&mut self, reason: &str, repeats: bool, now: Instant) -> bool {
        let suppress = self.last.as_ref().is_some_and(|(last, logged_at)| {
            last == reason && !(repeats && now.duration_since(*logged_at) >= LOG_INTERVAL)
        });
        if !suppress {
            self.last = Some((reason.to_owned(), now));
        }
        !suppress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_repeated_reasons() {
        let mut limiter = LogRateLimiter::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(limiter.should_log("refused", false, at(0)));
        assert!(!limiter.should_log("refused", false, at(3_600)));
        assert!(limiter.should_log("no route", false, at(3_601)));
        assert!(limiter.should_log("Mesh not found", true, at(4_000)));
        assert!(!limiter.should_log("Mesh not found", true, at(4_009)));
        assert!(limiter.should_log("Mesh not found", true, at(4_010)));
        assert!(!limiter.should_log("Mesh not found", true, at(4_019)));
    }
}
