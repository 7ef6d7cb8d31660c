//! Confirms a policy only once this replica knows the pods and Services as they were when the policy arrived. Otherwise
//! a denial could count as applied while it misses a pod that it selects.

use std::sync::Arc;
use std::time::Duration;

use higuma_kubernetes::Watcher;
use higuma_model::{Key, Kind, Snapshot};
use higuma_xds::Versions;
use tokio::sync::watch;

use crate::zone::Zone;

/// Each catch-up writes to the API server.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Publishes the versions that the watches have caught up with, until the zone stops.
pub(crate) async fn run(
    zone: Arc<Zone>,
    watcher: Watcher,
    ceilings: watch::Sender<Versions>,
) -> anyhow::Result<()> {
    zone.stop.run_until_cancelled(raise_ceiling(&zone, &watcher, &ceilings)).await;
    Ok(())
}

/// Returns whether the effect of a resource depends on the labels of pods. A Mesh has constraints.
fn selects_proxies(key: &Key) -> bool {
    key.kind().info().policy.is_some() || matches!(key.kind(), Kind::Mesh | Kind::MeshIdentity)
}

async fn raise_ceiling(zone: &Zone, watcher: &Watcher, ceilings: &watch::Sender<Versions>) {
    let mut views = zone.views.clone();
    let mut confirmed: Option<Arc<Snapshot>> = None;
    loop {
        let view = views.borrow_and_update().clone();
        let snapshot = view.snapshot.clone();
        let versions = view.world.versions();
        drop(view);

        let has_new_policy = confirmed
            .is_none_or(|confirmed| snapshot.since(&confirmed).keys().any(selects_proxies));
        confirmed = Some(snapshot);
        if has_new_policy {
            watcher.catch_up().await;
        }
        ceilings.send_replace(versions);

        if has_new_policy {
            tokio::time::sleep(MIN_INTERVAL).await;
        }
        if views.changed().await.is_err() {
            // The zone is stopping.
            std::future::pending::<()>().await;
        }
    }
}
