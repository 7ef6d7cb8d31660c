//! Retry delays. The caller sleeps and supplies any randomness, so simulations are deterministic.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// An endless sequence of delays that double up to a maximum.
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Backoff {
    /// Creates a backoff without jitter.
    pub fn new(initial: Duration, max: Duration) -> Self {
        Self(builder(initial, max, 0).build())
    }

    /// Creates a backoff that shortens each delay by up to half, to spread out clients' retries.
    pub fn with_jitter(initial: Duration, max: Duration, seed: u64) -> Self {
        // `backon` adds up to 100% after applying the maximum.
        Self(builder(initial / 2, max / 2, seed).with_jitter().build())
    }

    /// Returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.0.next().expect("invariant: attempts are unlimited")
    }
}

fn builder(min: Duration, max: Duration, seed: u64) -> ExponentialBuilder {
    let unlimited = ExponentialBuilder::new().without_max_times();
    unlimited.with_min_delay(min).with_max_delay(max).with_jitter_seed(seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_bounded_and_seeded() {
        let [initial, max] = [1, 5].map(Duration::from_secs);
        let delays = |mut backoff: Backoff| [(); 6].map(|()| backoff.next_delay());
        let exact = delays(Backoff::new(initial, max));
        assert_eq!(exact, [1, 2, 4, 5, 5, 5].map(Duration::from_secs));
        let [a, b, c] = [1, 1, 2].map(|seed| delays(Backoff::with_jitter(initial, max, seed)));
        assert!(a == b && a != c);
        assert!(a.iter().zip(exact).all(|(delay, max)| (max / 2..=max).contains(delay)), "{a:?}");
    }
}
