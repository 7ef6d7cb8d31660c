//! Limits how fast a sidecar's outbound listeners are replaced.
//!
//! Envoy keeps a replaced or removed listener for its whole drain time. An owner that changes its services or producer
//! policies constantly could therefore multiply the memory of all its clients.

use std::time::Duration;

use tokio::time::Instant;

/// The time in which all of a proxy's outbounds, and [`EXTRA_LISTENERS`] more, can be replaced. No plan waits longer.
const WINDOW: Duration = Duration::from_secs(15);
/// These take about 7 MB while they drain.
const EXTRA_LISTENERS: usize = 128;

/// A leaky bucket of drained listeners.
pub(super) struct Pacer {
    empty_at: Instant,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self { empty_at: Instant::now() }
    }

    /// Records that `drained` listeners were replaced or removed in a proxy that now has `outbounds`.
    pub(super) fn record(&mut self, drained: usize, outbounds: usize) {
        let now = Instant::now();
        let cost =
            WINDOW.mul_f64(drained as f64 / (outbounds.max(drained) + EXTRA_LISTENERS) as f64);
        self.empty_at = (self.empty_at.max(now) + cost).min(now + 2 * WINDOW);
    }

    /// Lets the next plan start at once.
    pub(super) fn skip_delay(&mut self) {
        self.empty_at -= self.delay();
    }

    /// Returns how long the next plan must wait.
    pub(super) fn delay(&self) -> Duration {
        self.empty_at.saturating_duration_since(Instant::now() + WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delays_only_repeated_replacements() {
        let mut pacer = Pacer::new();
        pacer.record(5000, 5000);
        assert_eq!(pacer.delay(), Duration::ZERO, "a change can be undone at once");

        pacer.record(5000, 5000);
        assert!(pacer.delay() > WINDOW / 2);

        tokio::time::advance(WINDOW).await;
        assert_eq!(pacer.delay(), Duration::ZERO);
    }
}
