//! Per-zone rate limiting of stream error logs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;

/// Minimum interval between log lines for one zone. A rejected zone reconnects within seconds.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of tracked zones. It exceeds any real deployment and bounds the memory that
/// forged zone names can use.
const MAX_ZONES: usize = 1024;

/// Recent log activity by zone.
#[derive(Debug, Clone, Default)]
pub(super) struct LogRateLimiter(Arc<Mutex<BTreeMap<Arc<str>, LogState>>>);

#[derive(Debug)]
struct LogState {
    logged_at: Instant,
    /// Number of messages suppressed since `logged_at`.
    suppressed: u64,
}

impl LogRateLimiter {
    /// Logs a stream error unless it is rate limited, with the number of suppressed messages.
    pub(super) fn warn(&self, zone: &Arc<str>, status: &Status, message: &'static str) {
        let Some(suppressed) = self.check(zone, Instant::now()) else { return };
        if suppressed == 0 {
            tracing::warn!(%zone, %status, "{message}");
        } else {
            tracing::warn!(%zone, %status, suppressed, "{message}; earlier messages were \
                suppressed");
        }
    }

    /// Returns the number of suppressed messages if logging is allowed now.
    fn check(&self, zone: &Arc<str>, now: Instant) -> Option<u64> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.len() >= MAX_ZONES {
            state.retain(|_, state| now - state.logged_at < LOG_INTERVAL);
        }
        if let Some(state) = state.get_mut(zone) {
            if now - state.logged_at < LOG_INTERVAL {
                state.suppressed += 1;
                return None;
            }
            state.logged_at = now;
            return Some(std::mem::take(&mut state.suppressed));
        }
        if state.len() >= MAX_ZONES {
            return None;
        }
        state.insert(zone.clone(), LogState { logged_at: now, suppressed: 0 });
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_zone_and_interval() {
        let limiter = LogRateLimiter::default();
        let (east, west): (Arc<str>, Arc<str>) = ("east".into(), "west".into());
        let start = Instant::now();
        assert_eq!(limiter.check(&east, start), Some(0));
        assert_eq!(limiter.check(&east, start), None);
        assert_eq!(limiter.check(&east, start + LOG_INTERVAL / 2), None);
        assert_eq!(limiter.check(&west, start), Some(0), "zones are limited independently");
        assert_eq!(limiter.check(&east, start + LOG_INTERVAL), Some(2));
        assert_eq!(limiter.check(&east, start + LOG_INTERVAL), None);
    }

    #[test]
    fn bounds_tracked_zones() {
        let limiter = LogRateLimiter::default();
        let start = Instant::now();
        for n in 0..MAX_ZONES * 2 {
            limiter.check(&format!("z{n}").into(), start);
        }
        assert_eq!(limiter.0.lock().unwrap().len(), MAX_ZONES);
        assert_eq!(
            limiter.check(&"east".into(), start + LOG_INTERVAL),
            Some(0),
            "expired entries are evicted"
        );
    }
}
