//! A rate limit for each client: the generic cell rate algorithm, with a burst of one minute's allowance.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

const BURST: Duration = Duration::from_secs(60);

/// Tracks the work that each client has caused. Work is charged after it was allowed, so its size
/// need not be known beforehand.
#[derive(Debug, Default)]
pub struct Throttle {
    /// For each client, the time at which its whole allowance is available again.
    restored_at: Mutex<HashMap<String, Instant>>,
}

impl Throttle {
    /// Charges `units` to a client that is allowed `per_minute`, which must not be zero.
    pub fn charge(&self, client: &str, units: u64, per_minute: u64) {
        let now = Instant::now();
        let mut clients = self.lock();
        // Sweeping only a full table keeps this cheap with thousands of clients.
        if clients.len() == clients.capacity() {
            clients.retain(|_, restored_at| *restored_at > now);
            let remaining = clients.len();
            clients.reserve(remaining);
        }

        let restored_at = clients.entry(client.to_owned()).or_insert(now);
        *restored_at = now.max(*restored_at) + BURST.mul_f64(units as f64 / per_minute as f64);
    }

    /// Returns how long a client must wait until it is within its limit again.
    pub fn delay(&self, client: &str) -> Duration {
        self.debt(client).saturating_sub(BURST)
    }

    /// Returns whether a client has at least half of its allowance left.
    pub fn has_spare_capacity(&self, client: &str) -> bool {
        self.debt(client) <= BURST / 2
    }

    fn debt(&self, client: &str) -> Duration {
        let restored_at = self.lock().get(client).copied();
        restored_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        self.restored_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_only_the_client_that_exceeds_its_burst() {
        let throttle = Throttle::default();
        throttle.charge("shop", 60, 60);
        assert_eq!(throttle.delay("shop"), Duration::ZERO);
        assert!(!throttle.has_spare_capacity("shop"));

        throttle.charge("shop", 3, 60);
        assert_eq!(throttle.delay("shop"), Duration::from_secs(3));
        assert_eq!(throttle.delay("billing"), Duration::ZERO);

        tokio::time::advance(Duration::from_secs(33)).await;
        assert_eq!(throttle.delay("shop"), Duration::ZERO);
        assert!(throttle.has_spare_capacity("shop"));
    }
}
