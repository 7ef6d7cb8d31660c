//! Coarse timers. Thousands of connections each have periodic checks, and waking the process costs
//! far more than a check, so their deadlines are aligned to whole seconds.

use std::pin::Pin;
use std::sync::LazyLock;
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use tokio::time::Instant;

/// Shorter periods are not aligned.
const MIN_PERIOD: Duration = Duration::from_secs(5);

/// Returns the time `period` from now, or up to a second earlier.
pub fn coarse_deadline(period: Duration) -> Instant {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let (epoch, deadline) = (*EPOCH, Instant::now() + period);
    if period < MIN_PERIOD {
        return deadline;
    }
    deadline - Duration::from_nanos(deadline.duration_since(epoch).subsec_nanos().into())
}

/// A timer for hyper that fires up to a second late.
pub(crate) struct CoarseTimer;

impl Timer for CoarseTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        let slack = if duration < MIN_PERIOD { Duration::ZERO } else { Duration::from_secs(1) };
        TokioTimer::new().sleep_until(coarse_deadline(duration + slack).into_std())
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deadlines_coincide_and_are_never_late() {
        let (period, mut deadlines) = (Duration::from_secs(30), Vec::new());
        for _ in 0..10 {
            let deadline = coarse_deadline(period);
            assert!(
                (Instant::now() + period).checked_duration_since(deadline).unwrap().as_secs() == 0
            );
            deadlines.push(deadline);
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        deadlines.dedup();
        assert!(deadlines.len() <= 2, "{deadlines:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn timer_is_never_early() {
        for millis in [100, 4_999, 5_000, 10_300, 60_000] {
            let (duration, start) = (Duration::from_millis(millis), Instant::now());
            CoarseTimer.sleep_until((start + duration).into_std()).await;
            let late = start.elapsed().checked_sub(duration).unwrap();
            assert!(late <= Duration::from_millis(1_001), "{millis} ms: {late:?}");
        }
    }
}
