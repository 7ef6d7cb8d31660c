//! Limits the scrapes of a port that anyone can call.
//!
//! Envoy renders its metrics on the thread that applies its configuration, and keeps a response until the client reads it.

use std::time::Duration;

use higuma_serve::Turns;
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// The least time between the starts of any two scrapes.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_WAITING_PER_ADDRESS: usize = 8;

/// Lets the addresses of scrapers take turns.
pub(super) struct ScrapeQueue {
    waiting: Turns,
    running: Turns,
    /// The lock is fair, and at most one scrape of each address waits for it.
    next_start: Mutex<Instant>,
}

impl ScrapeQueue {
    pub(super) fn new() -> Self {
        Self {
            waiting: Turns::new(MAX_WAITING_PER_ADDRESS),
            running: Turns::new(1),
            next_start: Mutex::new(Instant::now()),
        }
    }

    /// Waits for a turn, which lasts until it is dropped. Returns `None` if too many scrapes from `address` wait.
    pub(super) async fn wait_for_turn(&self, address: &str) -> Option<OwnedSemaphorePermit> {
        let _waiting = self.waiting.try_acquire(address)?;
        let turn = self.running.acquire(address).await;

        let mut next_start = self.next_start.lock().await;
        sleep_until(*next_start).await;
        *next_start = Instant::now() + MIN_INTERVAL;
        Some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_address_delays_another_by_one_interval() {
        let queue = ScrapeQueue::new();
        let _stalled = queue.wait_for_turn("10.0.0.1").await.unwrap();
        let mut waiting = Vec::new();
        for _ in 0..MAX_WAITING_PER_ADDRESS {
            let mut scrape = Box::pin(queue.wait_for_turn("10.0.0.1"));
            assert!(futures::poll!(&mut scrape).is_pending());
            waiting.push(scrape);
        }
        assert!(queue.wait_for_turn("10.0.0.1").await.is_none());

        let start = Instant::now();
        assert!(queue.wait_for_turn("10.0.0.2").await.is_some());
        assert_eq!(start.elapsed(), MIN_INTERVAL);
    }
}
