//! Leader-only tasks: syncing from the global, allocating VIPs, removing disconnected proxies,
//! rolling out mTLS changes and mirroring with Kuma. A new leader resumes them from the stored state.

pub(crate) mod adopt;
pub(crate) mod gc;
pub(crate) mod global;
mod handover;
mod inbox;
mod mtls;
pub(crate) mod services;
pub(crate) mod vips;

use std::sync::Arc;

use futures::future::try_join;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::zone::Zone;

pub(crate) struct Leader {
    pub(crate) zone: Arc<Zone>,
    pub(crate) leader_since: watch::Sender<Option<Instant>>,
}

impl Leader {
    /// Runs the leader tasks whenever this replica is the leader, until shutdown.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        loop {
            tokio::select! {
                biased;
                () = self.zone.stop.cancelled() => return Ok(()),
                () = wait_for_leadership(&self.zone, true) => {}
            }
            self.leader_since.send_replace(Some(Instant::now()));
            if self.zone.replicas.is_some() {
                tracing::info!("acquired zone leadership");
            }
            tokio::select! {
                biased;
                result = self.lead() => return result,
                () = wait_for_leadership(&self.zone, false) => {}
            }
            self.leader_since.send_replace(None);
            tracing::info!("lost zone leadership");
        }
    }

    /// Runs the leader tasks until shutdown.
    async fn lead(&self) -> anyhow::Result<()> {
        // Boxed, because an unoptimized build copies these large futures on the stack.
        let sync = Box::pin(async {
            match self.zone.global.get() {
                Some(global) => global.run(&self.zone).await,
                None => Ok(()),
            }
        });
        let tasks = try_join(Box::pin(mtls::run(&self.zone)), sync);
        tokio::select! {
            biased;
            result = tasks => result.map(drop),
            never = Box::pin(self.zone.mirroring.reconcile()) => match never {},
            never = Box::pin(handover::run(&self.zone)) => match never {},
        }
    }
}

/// Waits until this replica's leadership matches `is_leader`. A single replica is always the
/// leader.
pub(crate) async fn wait_for_leadership(zone: &Zone, is_leader: bool) {
    if zone.replicas.is_none() {
        if !is_leader {
            std::future::pending::<()>().await;
        }
        return;
    }
    let (own_id, mut leader) = (Some(zone.store.node()), zone.store.leader());
    while (leader == own_id) != is_leader {
        leader = match zone.store.leader_changed(leader).await {
            Ok(leader) => leader,
            // The store's task reports the error.
            Err(_) => std::future::pending().await,
        };
    }
}
