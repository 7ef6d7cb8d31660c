//! Zone leases. Each node closes its own subscriptions, but a dead or partitioned node cannot. The
//! leader therefore polls all nodes and marks a zone offline if no node reports it for a lease
//! period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use higuma_model::spec::ZoneInsight;
use higuma_model::{ClusterVersion, Kind, Snapshot};
use higuma_store::Store;
use prost::bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::insights::{self, Plan};
use super::peers::connected_zones;
use super::{ZoneRegistry, now, statuses};

/// The first cluster version in which all nodes report their connected zones.
const MIN_CLUSTER_VERSION: ClusterVersion = ClusterVersion(7);

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time without a connection before a zone is marked offline. Failover takes far less.
const LEASE_TTL: Duration = Duration::from_secs(12);

/// With more online zones than this, expiry of a majority suggests that the leader is partitioned.
const MASS_EXPIRY_THRESHOLD: usize = 3;

/// The time each zone was last seen connected. Kept in memory, so a new leader restarts all leases.
#[derive(Debug, Default)]
struct Leases {
    renewed: BTreeMap<String, Instant>,
    /// Whether expiry is suspended because most leases expired together.
    suspended: bool,
}

impl Leases {
    /// Renews the leases of connected zones and returns the zones whose leases expired.
    fn tick(
        &mut self,
        online: &BTreeSet<String>,
        connected: &BTreeSet<String>,
        now: Instant,
    ) -> BTreeSet<String> {
        self.renewed.retain(|zone, _| online.contains(zone));
        for zone in online {
            let renewed = self.renewed.entry(zone.clone()).or_insert(now);
            if connected.contains(zone) {
                *renewed = now;
            }
        }
        let expired = self.renewed.iter().filter(|(_, renewed)| now - **renewed >= LEASE_TTL);
        let expired: BTreeSet<String> = expired.map(|(zone, _)| zone.clone()).collect();
        let was_suspended = std::mem::replace(
            &mut self.suspended,
            online.len() > MASS_EXPIRY_THRESHOLD && expired.len() * 2 > online.len(),
        );
        if self.suspended && !was_suspended {
            tracing::warn!(
                zones = expired.len(),
                online = online.len(),
                "most zone leases expired; not marking zones offline because this node may \
                 be partitioned"
            );
        }
        if self.suspended { BTreeSet::new() } else { expired }
    }
}

/// Expires leases while this node is the leader.
pub(crate) async fn run(registry: ZoneRegistry, stop: CancellationToken) -> anyhow::Result<()> {
    let store = &registry.store;
    let (mut leases, mut status_leases) = (Leases::default(), Leases::default());
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let is_leader = store.leader() == Some(store.node());
        if !is_leader || store.snapshot().cluster_version() < MIN_CLUSTER_VERSION {
            (leases, status_leases) = (Leases::default(), Leases::default());
            continue;
        }
        let mut replies: Vec<_> = store.query_peers(Bytes::new()).await.into_values().collect();
        replies.push(registry.reports.handle_query(&[]));
        let (snapshot, connected, at) =
            (store.snapshot(), connected_zones(replies), Instant::now());
        let expired = leases.tick(&online(&snapshot), &connected, at);
        if write(store, insights::plan_disconnect(&snapshot, &expired, now())).await {
            tracing::warn!(zones = ?expired, "zone leases expired; marked offline");
        }
        if snapshot.cluster_version() < Kind::ZoneStatus.info().since {
            continue;
        }
        let expired = status_leases.tick(&statuses::expected_online(&snapshot), &connected, at);
        if write(store, statuses::plan(&snapshot, &expired, &connected)).await {
            tracing::info!(offline = ?expired, "zone statuses updated");
        }
    }
}

/// Applies the plan and returns whether anything was written.
async fn write(store: &Store, plan: Plan) -> bool {
    if plan.is_empty() {
        return false;
    }
    let result = insights::write(store, plan).await;
    if let Err(error) = &result {
        tracing::debug!(%error, "failed to write zone state; retrying");
    }
    result.is_ok()
}

fn online(snapshot: &Snapshot) -> BTreeSet<String> {
    let insights = snapshot.of_kind(Kind::ZoneInsight);
    let online = insights
        .filter(|insight| insight.decode::<ZoneInsight>().is_ok_and(|insight| insight.is_online()));
    online.map(|insight| insight.key.name().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(zones: &[&str]) -> BTreeSet<String> {
        zones.iter().map(|zone| (*zone).to_owned()).collect()
    }

    #[test]
    fn disconnected_zone_expires_after_ttl() {
        let (mut leases, start) = (Leases::default(), Instant::now());
        let (both, none) = (set(&["east", "west"]), set(&[]));
        assert_eq!(leases.tick(&both, &both, start), none);
        assert_eq!(leases.tick(&both, &set(&["east"]), start + LEASE_TTL / 2), none);
        assert_eq!(leases.tick(&both, &set(&["east"]), start + LEASE_TTL), set(&["west"]));
        assert_eq!(leases.tick(&both, &both, start + LEASE_TTL), none, "reconnected");
        assert_eq!(leases.tick(&both, &none, start + LEASE_TTL * 2), both, "both expired");
        let fresh = Leases::default().tick(&both, &none, start + LEASE_TTL * 9);
        assert_eq!(fresh, none, "a new leader restarts the leases");
    }

    #[test]
    fn mass_expiry_is_suspended() {
        let (mut leases, start) = (Leases::default(), Instant::now());
        let all = set(&["a", "b", "c", "d"]);
        leases.tick(&all, &all, start);
        assert_eq!(leases.tick(&all, &set(&["a"]), start + LEASE_TTL), set(&[]));
        assert_eq!(leases.tick(&all, &set(&["a", "b"]), start + LEASE_TTL), set(&["c", "d"]));
    }
}
