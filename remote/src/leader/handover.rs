//! Transfers leadership away from a replica that cannot reach the global control plane. Only the
//! leader syncs, so a firewall rule or a bad route on one host would otherwise cut off the zone.

use std::convert::Infallible;
use std::time::Duration;

use higuma_api::query::{Query, parse};
use higuma_kds::ClientState;
use higuma_store::NodeId;

use crate::query;
use crate::zone::Zone;

/// The time between two searches for a better leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Runs on the leader.
pub(super) async fn run(zone: &Zone) -> Infallible {
    let Some(global) = zone.global.get().filter(|_| zone.replicas.is_some()) else {
        std::future::pending().await
    };

    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let is_cut_off = match global.state() {
            Some(ClientState::Connecting { last_error }) => last_error.is_some(),
            // The state does not show a failed connection while the zone is fenced.
            Some(ClientState::Fenced { .. }) => !global.can_sync(&zone.name).await,
            Some(ClientState::Syncing | ClientState::Synced { .. }) | None => false,
        };
        if !is_cut_off {
            continue;
        }

        let candidates = connected_peers(zone).await;
        // This probe comes last, so that the global's return does not look like a local fault.
        if candidates.is_empty() || global.can_sync(&zone.name).await {
            continue;
        }

        for replica in candidates {
            tracing::warn!(replica, "transferring leadership to a replica that reaches the global");
            match zone.store.transfer_leader(Some(replica)).await {
                Ok(_) => break,
                Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
            }
        }
    }
}

/// Returns the other replicas that could sync from the global control plane.
async fn connected_peers(zone: &Zone) -> Vec<NodeId> {
    let probe = Query::ProbeGlobal;
    let mut connected = Vec::new();
    for peer in query::peers(zone) {
        let call = query::call_peer(zone, peer, &probe);
        if let Ok(reply) = tokio::time::timeout(probe.timeout(), call).await
            && parse(reply) == Ok(true)
        {
            connected.push(peer);
        }
    }
    connected
}
