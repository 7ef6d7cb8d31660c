//! Sends each Secret to the zones whose external services use it, and withdraws it from the others.

use std::time::Duration;

use higuma_model::{Operation, SECRET_INPUTS, secret_updates};
use higuma_store::Store;
use tokio_util::sync::CancellationToken;

use crate::pacing;
use crate::zones::compare_and_swap;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs on every node until `stop`. One of several concurrent writes succeeds.
pub(crate) async fn run(store: Store, stop: CancellationToken) -> anyhow::Result<()> {
    let reconcile = async {
        let mut snapshots = store.watch();
        loop {
            let mut state = snapshots.borrow_and_update().clone();
            // One Secret can fill most of a transaction.
            if let Some(draft) = secret_updates(&state).pop() {
                let write = compare_and_swap(&state, vec![Operation::Put(draft)]);
                if let Err(error) = store.write(&write).await {
                    tracing::debug!(%error, "failed to update the zones of a Secret; retrying");
                }
                drop(tokio::time::timeout(RETRY_DELAY, snapshots.changed()).await);
                continue;
            }
            loop {
                pacing::next_change(&mut snapshots).await?;
                let before = std::mem::replace(&mut state, snapshots.borrow_and_update().clone());
                if state.since(&before).keys().any(|key| SECRET_INPUTS.contains(&key.kind())) {
                    break;
                }
            }
        }
    };
    stop.run_until_cancelled(reconcile).await.unwrap_or(Ok(()))
}
