//! Pacing for requests that are batched and pipelined.

use std::time::Duration;

use tokio::time::Instant;

/// The longest that a batch waits for the previous one to complete. On a LAN the response usually
/// arrives first, so batches grow with the load. On a WAN the wait is small next to a round trip.
const MAX_DELAY: Duration = Duration::from_millis(5);

/// Decides when the next batch may be sent, like Nagle's algorithm with a short timer.
#[derive(Debug)]
pub(super) struct Pacer {
    max_in_flight: usize,
    last_sent: Instant,
}

impl Pacer {
    pub(super) fn new(max_in_flight: usize) -> Self {
        Self { max_in_flight, last_sent: Instant::now() }
    }

    /// Waits until a batch may follow the `in_flight` ones. Never completes at the limit, so the
    /// caller must also wait for responses.
    pub(super) async fn ready(&self, in_flight: usize) {
        if in_flight >= self.max_in_flight {
            std::future::pending::<()>().await;
        }

        let next = self.last_sent + MAX_DELAY;
        if in_flight > 0 && Instant::now() < next {
            tokio::time::sleep_until(next).await;
        }
    }

    pub(super) fn record_sent(&mut self) {
        self.last_sent = Instant::now();
    }
}
