//! Limits the time that a node spends on decoding one zone's messages. A few compressed kilobytes can expand to 10 MiB.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use tokio::time::Instant;

/// A zone gets one part in this many of a core.
const CORE_SHARES: u32 = 4;
/// How far a zone can be ahead of its share.
const BURST: Duration = Duration::from_millis(200);
/// A longer time means that the process was suspended.
const MAX_CHARGE: Duration = Duration::from_secs(1);

/// When each zone has paid for its messages.
#[derive(Default)]
pub(super) struct DecodingTime(Mutex<HashMap<Arc<str>, Instant>>);

impl DecodingTime {
    /// Returns the next of a zone's `messages`, once the zone is within its share. Cancel safe.
    pub(super) async fn next<S: Stream + Unpin>(
        &self,
        zone: &Arc<str>,
        messages: &mut S,
    ) -> Option<S::Item> {
        loop {
            let attempt = poll_fn(|cx| {
                // Another stream of the zone may have used the share while this one waited.
                let delay = self.delay(zone);
                if !delay.is_zero() {
                    return Poll::Ready(Err(delay));
                }

                let start = Instant::now();
                let message = messages.poll_next_unpin(cx);
                self.charge(zone, start, start.elapsed());
                message.map(Ok)
            });
            match attempt.await {
                Ok(message) => return message,
                Err(delay) => tokio::time::sleep(delay).await,
            }
        }
    }

    fn delay(&self, zone: &str) -> Duration {
        let Some(paid_at) = self.by_zone().get(zone).copied() else { return Duration::ZERO };
        paid_at.saturating_duration_since(Instant::now() + BURST)
    }

    fn charge(&self, zone: &Arc<str>, start: Instant, time: Duration) {
        let mut by_zone = self.by_zone();
        let paid_at = by_zone.entry(zone.clone()).or_insert(start);
        *paid_at = start.max(*paid_at) + time.min(MAX_CHARGE) * CORE_SHARES;
    }

    fn by_zone(&self) -> MutexGuard<'_, HashMap<Arc<str>, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn expensive_message_delays_only_its_zone() {
        let decoding = DecodingTime::default();
        let mut messages = futures::stream::repeat(());
        let start = Instant::now();
        decoding.charge(&"evil".into(), start, MAX_CHARGE);

        decoding.next(&"east".into(), &mut messages).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        decoding.next(&"evil".into(), &mut messages).await;
        assert!(start.elapsed() > 3 * MAX_CHARGE);
    }
}
