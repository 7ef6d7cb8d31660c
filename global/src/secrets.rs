//! Sends each Secret to the zones whose external services use it, and withdraws it from the others.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use higuma_model::{Kind, Operation, SECRET_INPUTS, Snapshot, secret_updates};
use higuma_serve::run_blocking;
use higuma_store::Store;
use tokio_util::sync::CancellationToken;

use crate::pacing;
use crate::zones::compare_and_swap;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The meshes whose Secrets may need an update. They take turns, one transaction at a time.
#[derive(Default)]
struct MeshQueue {
    order: VecDeque<String>,
    queued: BTreeSet<String>,
}

impl MeshQueue {
    fn push(&mut self, mesh: &str) {
        if self.queued.insert(mesh.to_owned()) {
            self.order.push_back(mesh.to_owned());
        }
    }

    fn push_changed(&mut self, before: &Snapshot, after: &Snapshot) {
        for key in after.since(before).keys() {
            if SECRET_INPUTS.contains(&key.kind())
                && let Some(mesh) = key.owning_mesh()
            {
                self.push(mesh);
            }
        }
    }

    fn pop(&mut self) -> Option<String> {
        let mesh = self.order.pop_front()?;
        self.queued.remove(&mesh);
        Some(mesh)
    }
}

/// Runs on every node until `stop`. One of several concurrent writes succeeds.
pub(crate) async fn run(store: Store, stop: CancellationToken) -> anyhow::Result<()> {
    stop.run_until_cancelled(reconcile(&store)).await.unwrap_or(Ok(()))
}

async fn reconcile(store: &Store) -> anyhow::Result<()> {
    let mut snapshots = store.watch();
    let mut state = snapshots.borrow_and_update().clone();

    let mut meshes = MeshQueue::default();
    for mesh in state.of_kind(Kind::Mesh) {
        meshes.push(mesh.key.name());
    }

    loop {
        if let Some(mesh) = meshes.pop() {
            let drafts = run_blocking(|| secret_updates(&state, &mesh));
            if drafts.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }

            let operations = drafts.into_iter().map(Operation::Put).collect();
            if let Err(error) = store.write(&compare_and_swap(&state, operations)).await {
                tracing::debug!(%error, mesh, "failed to update the zones of Secrets; retrying");
            }
            meshes.push(&mesh);
            drop(tokio::time::timeout(RETRY_DELAY, snapshots.changed()).await);
        } else {
            pacing::next_change(&mut snapshots).await?;
        }

        let latest = snapshots.borrow_and_update().clone();
        meshes.push_changed(&state, &latest);
        state = latest;
    }
}
