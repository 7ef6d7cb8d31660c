//! The sharing of the runtime's workers between the clients of the proxy port.
//!
//! The runtime is fair to tasks, and a client decides how many of those it has and how long its requests take to parse.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use higuma_serve::Turns;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

/// The CPU time of each poll that is not charged.
const FREE_CPU_TIME: Duration = Duration::from_millis(2);
/// Beyond that, a group gets one part in this many of a core.
const CORE_SHARES: u32 = 4;
/// How many requests of a client run between other tasks. If a fleet connects one proxy at a time, the early ones get a
/// separate update for each of the later ones.
const BATCH_SIZE: usize = 16;

/// Who pays for a request.
pub(crate) struct Payer {
    pub(super) client: Arc<str>,
    /// Contains all clients that one tenant can create.
    pub(super) group: Arc<str>,
}

pub(crate) struct Throttle {
    turns: Turns,
    /// While its group is in debt, a client runs one request at a time.
    turns_in_debt: Turns,
    /// When each group has paid for its expensive requests. This is not a lock, because a client can stop its own
    /// requests from being polled.
    debts: Mutex<HashMap<Arc<str>, Instant>>,
}

#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Throttle {
    pub(super) fn new() -> Self {
        Self {
            turns: Turns::new(BATCH_SIZE),
            turns_in_debt: Turns::new(1),
            debts: Mutex::default(),
        }
    }

    /// Runs `request` so that the requests of its client take turns with other tasks. It has no turn while it waits.
    pub(crate) async fn run<T>(&self, payer: Payer, request: impl Future<Output = T>) -> T {
        let wakeup = Arc::<Wakeup>::default();
        let waker = Waker::from(wakeup.clone());
        let mut request = pin!(request);
        loop {
            let turn = self.turns.acquire(&payer.client).await;
            tokio::task::yield_now().await;
            let turn_in_debt = self.wait_until_paid(&payer).await;

            let start = Instant::now();
            let cpu_time_at_start = higuma_meter::thread_cpu_time();
            let poll = request.as_mut().poll(&mut Context::from_waker(&waker));
            let cpu_time = higuma_meter::thread_cpu_time().saturating_sub(cpu_time_at_start);
            // A simulation's clock stands still meanwhile, which keeps it deterministic.
            self.charge(&payer.group, start, cpu_time.min(start.elapsed()));
            drop(turn_in_debt);
            drop(turn);

            match poll {
                Poll::Ready(response) => return response,
                Poll::Pending => wakeup.0.notified().await,
            }
        }
    }

    async fn wait_until_paid(&self, payer: &Payer) -> Option<OwnedSemaphorePermit> {
        let paid_at =
            || self.debts().get(&payer.group).copied().filter(|time| *time > Instant::now());
        paid_at()?;

        let turn = self.turns_in_debt.acquire(&payer.client).await;
        // Another client of the group may wake first, and run up a new debt.
        while let Some(time) = paid_at() {
            tokio::time::sleep_until(time).await;
        }
        Some(turn)
    }

    fn charge(&self, group: &Arc<str>, start: Instant, cpu_time: Duration) {
        let Some(excess) = cpu_time.checked_sub(FREE_CPU_TIME) else { return };
        let mut debts = self.debts();
        debts.retain(|_, paid_at| *paid_at > start);
        *debts.entry(group.clone()).or_insert(start) += excess * CORE_SHARES;
    }

    fn debts(&self) -> MutexGuard<'_, HashMap<Arc<str>, Instant>> {
        self.debts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    fn payer(client: &str, group: &str) -> Payer {
        Payer { client: client.into(), group: group.into() }
    }

    #[tokio::test]
    async fn request_overtakes_the_flood_of_another_client() {
        let throttle = Arc::new(Throttle::new());
        let mut requests = JoinSet::new();
        for client in ["evil"; 100].into_iter().chain(["shop"]) {
            let throttle = throttle.clone();
            requests
                .spawn(async move { throttle.run(payer(client, client), async { client }).await });
        }
        assert!(requests.join_all().await[..3 * BATCH_SIZE].contains(&"shop"));
    }

    #[tokio::test(start_paused = true)]
    async fn expensive_request_delays_only_its_group() {
        let throttle = Throttle::new();
        let start = Instant::now();
        throttle.charge(&"evil".into(), start, Duration::from_secs(1));

        throttle.run(payer("web", "shop"), async {}).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        throttle.run(payer("another", "evil"), async {}).await;
        assert!(start.elapsed() > Duration::from_secs(3));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_of_a_group_pay_for_one_request_after_the_other() {
        let throttle = Throttle::new();
        let start = Instant::now();
        let spend = || throttle.charge(&"evil".into(), Instant::now(), Duration::from_secs(1));
        spend();

        let request = |client| throttle.run(payer(client, "evil"), async { spend() });
        tokio::join!(request("a"), request("b"), request("c"));
        assert!(start.elapsed() > Duration::from_secs(11), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn waiting_request_does_not_block_its_client() {
        let throttle = Throttle::new();
        let event = Notify::new();
        tokio::join!(
            throttle.run(payer("web", "shop"), event.notified()),
            throttle.run(payer("web", "shop"), async { event.notify_one() }),
        );
    }
}
