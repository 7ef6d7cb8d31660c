//! Retry backoff and log rate limiting.

use std::time::Duration;

use tokio::time::Instant;

/// A restarting control plane is back within a second.
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// Limits a zone with 4,000 proxies to about 1,000 requests per second.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Retry interval after a temporary rejection, which is cheap for the control plane.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between repeated log lines for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Exponential backoff with jitter.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Returns the delay after all replicas failed. It doubles from 200 ms to 5 s, minus up to 50%
    /// jitter so that proxies do not retry in lockstep.
    pub(crate) fn after_failure(&mut self) -> Duration {
        let doubled = INITIAL_BACKOFF.saturating_mul(1 << self.failures.min(16));
        self.failures = self.failures.saturating_add(1);
        with_jitter(doubled.min(MAX_BACKOFF), random_byte())
    }

    /// Returns the delay after a temporary rejection, and resets the backoff.
    pub(crate) fn after_rejection(&mut self) -> Duration {
        self.failures = 0;
        with_jitter(POLL_INTERVAL, random_byte())
    }
}

/// Shortens `delay`: a `jitter` of 0 keeps it, and 255 halves it.
fn with_jitter(delay: Duration, jitter: u8) -> Duration {
    delay.mul_f64(1.0 - f64::from(jitter) / 510.0)
}

fn random_byte() -> u8 {
    let mut byte = [0];
    // Jitter only spreads load, so it is safe to omit.
    match getrandom::fill(&mut byte) {
        Ok(()) => byte[0],
        Err(_) => 0,
    }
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
    fn backoff_is_bounded_and_jittered() {
        assert_eq!(with_jitter(MAX_BACKOFF, 0), MAX_BACKOFF);
        assert_eq!(with_jitter(MAX_BACKOFF, 255), MAX_BACKOFF / 2);
        let mut backoff = Backoff::default();
        let delays: Vec<_> = (0..40).map(|_| backoff.after_failure()).collect();
        assert!(delays[0] <= INITIAL_BACKOFF, "{delays:?}");
        assert!(delays[39] >= MAX_BACKOFF / 2 && delays[39] <= MAX_BACKOFF, "{delays:?}");
        assert!(delays[8..].iter().any(|delay| *delay != delays[39]), "{delays:?}");
        backoff.after_rejection();
        assert!(backoff.after_failure() <= INITIAL_BACKOFF);
    }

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
