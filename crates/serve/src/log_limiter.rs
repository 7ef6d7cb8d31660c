//! Rate limiting for log messages that unauthenticated clients can trigger.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Maximum lines per [`PERIOD`]: enough to diagnose a problem, but too few to fill a disk.
const MAX_LINES: u64 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// A rate limiter for one log message.
#[derive(Debug, Default)]
pub struct LogRateLimiter(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    start: Option<Instant>,
    lines: u64,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Calls `emit` with the number of messages suppressed since the last one, unless the limit is
    /// reached.
    pub fn log(&self, emit: impl FnOnce(u64)) {
        if let Some(suppressed) = self.try_acquire(Instant::now()) {
            emit(suppressed);
        }
    }

    fn try_acquire(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if window.start.is_none_or(|start| now - start >= PERIOD) {
            (window.start, window.lines) = (Some(now), 0);
        }
        if window.lines == MAX_LINES {
            window.suppressed += 1;
            return None;
        }
        window.lines += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_suppressed_messages() {
        let (limiter, start) = (LogRateLimiter::default(), Instant::now());
        for _ in 0..MAX_LINES {
            assert_eq!(limiter.try_acquire(start), Some(0));
        }
        assert_eq!(limiter.try_acquire(start), None);
        assert_eq!(limiter.try_acquire(start + PERIOD / 2), None);
        assert_eq!(limiter.try_acquire(start + PERIOD), Some(2));
        assert_eq!(limiter.try_acquire(start + PERIOD), Some(0));
    }
}
