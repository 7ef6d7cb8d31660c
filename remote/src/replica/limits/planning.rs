//! The sharing of a replica's cores between the owners of its proxies.
//!
//! An owner's policies decide how long the plans of its proxies take. Plans therefore never occupy the
//! runtime's workers, and each owner has a limited number of threads, which the kernel schedules fairly.
//! A plan that is not done quickly starts again in a queue of its own, so that it holds up no ordinary one.

use std::time::Duration;

use higuma_meter::{Interrupted, Limits};
use higuma_serve::{Turns, run_blocking};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// How many owners can use all their threads at once.
const CONCURRENT_OWNERS: usize = 8;

/// Enough for a sidecar that calls a thousand services.
const ORDINARY_PLAN: Limits = Limits { memory: 32 << 20, cpu_time: Duration::from_millis(500) };
const MAX_CPU_TIME: Duration = Duration::from_secs(20);
/// Each owner can have one of them, and each mesh all but one.
const CONCURRENT_LARGE_PLANS: usize = 3;

/// Who pays for a plan.
pub(crate) struct PlanOwner {
    pub(crate) mesh: String,
    /// The namespace or service of the proxy's credential.
    pub(crate) name: String,
    /// The `planning` quota in bytes, or `None` for an ingress or an egress, whose plan limits each mesh.
    pub(crate) max_memory: Option<u64>,
}

/// The threads that plan proxies.
pub(crate) struct Planners {
    by_owner: Turns,
    /// Twice as many, so that one owner leaves threads to the rest of its mesh.
    by_mesh: Turns,
    total: Semaphore,
    large_by_owner: Turns,
    large_by_mesh: Turns,
    large_total: Semaphore,
}

impl Planners {
    pub(super) fn new() -> Self {
        let threads = Handle::current().metrics().num_workers();
        Self {
            by_owner: Turns::new(threads),
            by_mesh: Turns::new(2 * threads),
            total: Semaphore::new(threads * CONCURRENT_OWNERS),
            large_by_owner: Turns::new(1),
            large_by_mesh: Turns::new(CONCURRENT_LARGE_PLANS - 1),
            large_total: Semaphore::new(CONCURRENT_LARGE_PLANS),
        }
    }

    /// Waits for a turn of `owner` and of its mesh, and then calls `plan` with the limits of an ordinary plan.
    pub(crate) async fn run_ordinary<T>(
        &self,
        owner: &PlanOwner,
        plan: impl FnOnce(Limits) -> T,
    ) -> T {
        let limits = match owner.max_memory {
            Some(memory) => Limits { memory: memory.min(ORDINARY_PLAN.memory), ..ORDINARY_PLAN },
            None => Limits::UNLIMITED,
        };

        // tonic flushes a stream's responses when it first waits, and does not poll it again until the client
        // has read them. That must not happen while it is queued, or it would hold a turn indefinitely.
        tokio::task::yield_now().await;

        let _turn = self.by_owner.acquire(&owner.name).await;
        let _mesh_turn = self.by_mesh.acquire(&owner.mesh).await;
        let _thread = self.total.acquire().await;
        run_blocking(|| plan(limits))
    }

    /// Like [`run_ordinary`](Self::run_ordinary), but repeats an interrupted plan with the owner's full limits.
    pub(crate) async fn run<T>(
        &self,
        owner: &PlanOwner,
        mut plan: impl FnMut(Limits) -> Result<T, Interrupted>,
    ) -> Result<T, Interrupted> {
        if let Ok(planned) = self.run_ordinary(owner, &mut plan).await {
            return Ok(planned);
        }

        let limits =
            Limits { memory: owner.max_memory.unwrap_or(u64::MAX), cpu_time: MAX_CPU_TIME };
        let _turn = self.large_by_owner.acquire(&owner.name).await;
        let _mesh_turn = self.large_by_mesh.acquire(&owner.mesh).await;
        let _thread = self.large_total.acquire().await;
        run_blocking(|| plan(limits))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use tokio::task::JoinSet;

    use super::*;

    fn owner(name: &str) -> PlanOwner {
        PlanOwner { mesh: "default".to_owned(), name: name.to_owned(), max_memory: Some(1 << 30) }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_plans_of_many_owners_block_no_ordinary_plan() {
        let planners = Arc::new(Planners::new());
        let interrupted = Arc::new(Semaphore::new(0));
        let released = Arc::new(OnceLock::new());

        let mut tasks = JoinSet::new();
        for number in 0..100 {
            let planners = planners.clone();
            let interrupted = interrupted.clone();
            let released = released.clone();
            let large_plan = move |limits: Limits| {
                if limits == ORDINARY_PLAN {
                    interrupted.add_permits(1);
                    return Err(Interrupted::Memory(limits.memory));
                }
                released.wait();
                Ok(())
            };
            tasks.spawn(async move { planners.run(&owner(&number.to_string()), large_plan).await });
        }
        drop(interrupted.acquire_many(100).await);

        planners.run_ordinary(&owner("shop"), |_| released.set(()).unwrap()).await;
        assert!(tasks.join_all().await.iter().all(Result::is_ok));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_plans_of_one_owner_do_not_block_another() {
        let planners = Arc::new(Planners::new());
        let started = Arc::new(Semaphore::new(0));
        let released = Arc::new(OnceLock::new());

        let mut tasks = JoinSet::new();
        for _ in 0..100 {
            let planners = planners.clone();
            let started = started.clone();
            let released = released.clone();
            let slow_plan = move |_| {
                started.add_permits(1);
                released.wait();
            };
            tasks.spawn(async move { planners.run_ordinary(&owner("evil"), slow_plan).await });
        }
        drop(started.acquire_many(2).await);

        tasks.spawn(async move {
            planners.run_ordinary(&owner("shop"), |_| released.set(()).unwrap()).await
        });
        tasks.join_all().await;
    }
}
