//! Detection of nodes that have different state at the same version.

use std::time::Duration;

use higuma_serve::Metrics;
use higuma_store::Store;
use prometheus_client::metrics::gauge::Gauge;
use tokio_util::sync::CancellationToken;

/// Interval between checks. Divergence is permanent, and a check costs one small RPC per node.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Logs each set of diverged nodes once, and exports a gauge for as long as they diverge.
pub(crate) async fn monitor(
    store: Store,
    metrics: Metrics,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let diverged: Gauge = Gauge::default();
    metrics.register(|registry| {
        let help = "Number of nodes whose state differs from another node at the same version";
        registry.register("higuma_store_diverged_nodes", help, diverged.clone());
    });
    let mut logged = Vec::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
        let divergences = store.cluster().await.divergences();
        let nodes: usize = divergences.iter().map(|divergence| divergence.members.len()).sum();
        diverged.set(i64::try_from(nodes).unwrap_or(i64::MAX));
        for divergence in &divergences {
            if !logged.contains(&divergence.members) {
                tracing::error!(
                    version = divergence.version,
                    nodes = ?divergence.members,
                    "nodes have different state at the same version; run `higuma inspect \
                     cluster`"
                );
                logged.push(divergence.members.clone());
            }
        }
        if divergences.is_empty() {
            logged.clear();
        }
    }
}
