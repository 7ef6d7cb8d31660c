//! The sharing of a replica's cores between the owners of its proxies.
//!
//! An owner's policies decide how long the plans of its proxies take. Plans therefore never occupy the
//! runtime's workers, and each owner has a limited number of threads, which the kernel schedules fairly.
//! Updates, plans and slow plans have separate queues, so that cheap work never waits for expensive work.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use higuma_meter::Limits;
use higuma_serve::Turns;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;

/// How many owners can use all their threads at once.
const CONCURRENT_OWNERS: usize = 8;
/// Each owner can have one of them, and each mesh all but one.
const CONCURRENT_SLOW_PLANS: usize = 3;

const UPDATE_LIMITS: Limits = Limits { memory: 32 << 20, cpu_time: Duration::from_millis(100) };
/// Enough for a sidecar that calls a thousand services.
const PLAN_LIMITS: Limits = Limits { memory: 32 << 20, cpu_time: Duration::from_millis(500) };
const SLOW_PLAN_LIMITS: Limits = Limits { cpu_time: Duration::from_secs(20), ..Limits::UNLIMITED };

/// A stream runs only while its client reads. If it does not start its turn in this time, it must queue again.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);

/// Who pays for a plan.
#[derive(Clone)]
pub(crate) struct PlanOwner {
    pub(crate) mesh: String,
    /// The namespace or service of the proxy's credential.
    pub(crate) name: String,
    /// The `planning` quota in bytes, or `None` for an ingress or an egress, whose plan limits each mesh.
    pub(crate) max_memory: Option<u64>,
}

/// The kinds of work, each of which has its own queue and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Job {
    /// A part of a configuration.
    Update,
    Plan,
    /// A plan that has exceeded the limits of a [`Job::Plan`].
    SlowPlan,
}

/// The right to use a thread, until it is dropped.
pub(crate) struct Turn {
    pub(crate) limits: Limits,
    _permits: [OwnedSemaphorePermit; 3],
}

struct Queue {
    limits: Limits,
    by_owner: Turns,
    by_mesh: Turns,
    total: Arc<Semaphore>,
}

impl Queue {
    fn new(limits: Limits, threads_per_owner: usize, total_threads: usize) -> Arc<Self> {
        Arc::new(Self {
            limits,
            by_owner: Turns::new(threads_per_owner),
            // One owner must leave threads to the rest of its mesh.
            by_mesh: Turns::new(2 * threads_per_owner),
            total: Arc::new(Semaphore::new(total_threads)),
        })
    }

    async fn acquire(&self, owner: &PlanOwner) -> Arc<Turn> {
        let limits = match owner.max_memory {
            Some(memory) => Limits { memory: memory.min(self.limits.memory), ..self.limits },
            None => Limits::UNLIMITED,
        };

        let of_owner = self.by_owner.acquire(&owner.name).await;
        let of_mesh = self.by_mesh.acquire(&owner.mesh).await;
        let thread =
            self.total.clone().acquire_owned().await.expect("invariant: it is never closed");
        Arc::new(Turn { limits, _permits: [of_owner, of_mesh, thread] })
    }

    /// Waits in a separate task, so that a caller that is no longer polled does not block the queue.
    async fn wait(self: Arc<Self>, owner: PlanOwner) -> Arc<Turn> {
        loop {
            if let Some(turn) = self.acquire(&owner).now_or_never() {
                return turn;
            }

            let (sender, offer) = oneshot::channel();
            let queue = self.clone();
            let owner = owner.clone();
            let mut waiting = JoinSet::new();
            waiting.spawn(async move {
                let turn = queue.acquire(&owner).await;
                if sender.send(Arc::downgrade(&turn)).is_ok() {
                    tokio::time::sleep(TURN_TIMEOUT).await;
                }
            });

            if let Some(turn) = offer.await.unwrap_or_default().upgrade() {
                return turn;
            }
        }
    }
}

/// The threads that plan proxies.
pub(crate) struct Planners {
    updates: Arc<Queue>,
    plans: Arc<Queue>,
    slow_plans: Arc<Queue>,
}

impl Planners {
    pub(super) fn new() -> Self {
        let threads = Handle::current().metrics().num_workers();
        Self {
            updates: Queue::new(UPDATE_LIMITS, threads, threads * CONCURRENT_OWNERS),
            plans: Queue::new(PLAN_LIMITS, threads, threads * CONCURRENT_OWNERS),
            slow_plans: Queue::new(SLOW_PLAN_LIMITS, 1, CONCURRENT_SLOW_PLANS),
        }
    }

    /// Waits for a turn of `owner` and of its mesh.
    pub(crate) fn turn(
        &self,
        job: Job,
        owner: PlanOwner,
    ) -> impl Future<Output = Arc<Turn>> + use<> {
        let queue = match job {
            Job::Update => &self.updates,
            Job::Plan => &self.plans,
            Job::SlowPlan => &self.slow_plans,
        };
        queue.clone().wait(owner)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    fn owner(name: &str) -> PlanOwner {
        PlanOwner { mesh: "default".to_owned(), name: name.to_owned(), max_memory: Some(1 << 30) }
    }

    #[tokio::test]
    async fn full_queue_blocks_no_other_owner_or_job() {
        let planners = Planners::new();
        let try_turn = |job, name| planners.turn(job, owner(name)).now_or_never();

        let mut turns = Vec::new();
        for job in [Job::SlowPlan, Job::Plan, Job::Update] {
            turns.push(try_turn(job, "evil").unwrap());
            assert!(try_turn(job, "evil").is_none());
            turns.push(try_turn(job, "shop").unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_that_is_not_polled_loses_its_turn() {
        let planners = Planners::new();
        let first = planners.turn(Job::Plan, owner("evil")).await;

        let mut stalled = pin!(planners.turn(Job::Plan, owner("evil")));
        assert!(stalled.as_mut().now_or_never().is_none());
        tokio::task::yield_now().await;
        drop(first);

        let next = planners.turn(Job::Plan, owner("evil"));
        let next = tokio::time::timeout(2 * TURN_TIMEOUT, next).await.unwrap();
        assert!(stalled.as_mut().now_or_never().is_none());

        drop(next);
        stalled.await;
    }
}
