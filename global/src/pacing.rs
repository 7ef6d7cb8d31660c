//! Rate limiting for the reconcilers that follow the store.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::Snapshot;
use tokio::sync::watch;

/// The shortest time between two passes of a reconciler.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the state has changed and the next pass is due, so that a burst of writes wakes a
/// reconciler once instead of once per write. Cancel safe.
///
/// # Errors
/// Fails if the store has stopped.
pub(crate) async fn next_change(
    snapshots: &mut watch::Receiver<Arc<Snapshot>>,
) -> Result<(), watch::error::RecvError> {
    tokio::time::sleep(MIN_INTERVAL).await;
    snapshots.changed().await
}
