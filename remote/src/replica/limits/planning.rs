//! The sharing of a replica's cores between the owners of its proxies.
//!
//! An owner's policies decide how long the plans of its proxies take. Plans therefore never occupy the
//! runtime's workers, and each owner has a limited number of threads, which the kernel schedules fairly.

use higuma_serve::{Turns, run_blocking};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// How many owners can use all their threads at once.
const CONCURRENT_OWNERS: usize = 8;

/// The threads that plan proxies.
pub(crate) struct Planners {
    by_owner: Turns,
    /// Twice as many, so that one owner leaves threads to the rest of its mesh.
    by_mesh: Turns,
    total: Semaphore,
}

impl Planners {
    pub(super) fn new() -> Self {
        let threads = Handle::current().metrics().num_workers();
        Self {
            by_owner: Turns::new(threads),
            by_mesh: Turns::new(2 * threads),
            total: Semaphore::new(threads * CONCURRENT_OWNERS),
        }
    }

    /// Waits for a turn of `owner` and of its `mesh`, and then runs `plan`.
    pub(crate) async fn run<T>(&self, mesh: &str, owner: &str, plan: impl FnOnce() -> T) -> T {
        let _turn = self.by_owner.acquire(owner).await;
        let _mesh_turn = self.by_mesh.acquire(mesh).await;
        let _thread = self.total.acquire().await;
        run_blocking(plan)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use tokio::task::JoinSet;

    use super::*;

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
            let slow_plan = move || {
                started.add_permits(1);
                released.wait();
            };
            tasks.spawn(async move { planners.run("default", "evil", slow_plan).await });
        }
        drop(started.acquire_many(2).await);

        tasks.spawn(
            async move { planners.run("default", "shop", || released.set(()).unwrap()).await },
        );
        tasks.join_all().await;
    }
}
