//! Limits how fast a proxy's configuration is replaced.
//!
//! Envoy keeps a replaced or removed listener for its whole drain time. An owner that changes its services or producer
//! policies constantly could therefore multiply the memory of all its clients.
//!
//! A changed cluster warms until its first health check ends. An owner whose servers do not respond could therefore keep
//! its clients from ever starting, or from confirming a version.

use std::time::Duration;

use tokio::time::Instant;

/// The time in which all of a proxy's outbounds, and [`EXTRA_LISTENERS`] more, can be replaced.
const WINDOW: Duration = Duration::from_secs(15);
/// These take about 7 MB while they drain.
const EXTRA_LISTENERS: usize = 128;
/// How long a configuration waits for the previous one to warm. A producer's health check takes at most a third of this.
const WARMING_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Pacer {
    warming_deadline: Option<Instant>,
    /// When the leaky bucket of drained listeners is empty.
    empty_at: Instant,
}

impl Pacer {
    pub(super) fn new() -> Self {
        Self { warming_deadline: None, empty_at: Instant::now() }
    }

    /// Records that `drained` listeners were replaced or removed in a proxy that now has `outbounds`.
    pub(super) fn record(&mut self, drained: usize, outbounds: usize) {
        let now = Instant::now();
        let cost =
            WINDOW.mul_f64(drained as f64 / (outbounds.max(drained) + EXTRA_LISTENERS) as f64);
        self.empty_at = (self.empty_at.max(now) + cost).min(now + 2 * WINDOW);
    }

    pub(super) fn start_warming(&mut self) {
        self.warming_deadline = Some(Instant::now() + WARMING_TIMEOUT);
    }

    pub(super) fn is_warming(&self) -> bool {
        self.warming_deadline.is_some()
    }

    pub(super) fn finish_warming(&mut self) {
        self.warming_deadline = None;
    }

    /// Returns how long the next configuration must wait.
    pub(super) fn delay(&self) -> Duration {
        let warming = self
            .warming_deadline
            .map(|deadline| deadline.saturating_duration_since(Instant::now()));
        self.drain_delay().max(warming.unwrap_or_default())
    }

    fn drain_delay(&self) -> Duration {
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
