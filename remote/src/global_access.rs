//! Finds the global nodes that this replica could fail over to. Its open connection says nothing
//! about the other nodes, or about a certificate that has since become invalid.

use std::time::Duration;

use futures::future::join_all;
use higuma_api::query::GlobalAccess;
use higuma_kds::{ProbeOutcome, Prober};
use higuma_model::ClusterId;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The time for the first probe of each address, and for the repeated ones. Their sum is less than
/// the timeout of the query.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const REPEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of connections that reveal the nodes behind a load balancer. If it picks one of three
/// nodes at random, all reach the same one with a probability of two in a million.
const REPEATS: usize = 12;

/// How long a result without problems is reused, because the GUI requests one every few seconds.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The latest result. Concurrent callers share one measurement.
#[derive(Default)]
pub(crate) struct AccessCache(Mutex<Option<Measurement>>);

struct Measurement {
    access: GlobalAccess,
    finished: Instant,
}

impl AccessCache {
    pub(crate) async fn get(&self, prober: &Prober, upstream: Option<ClusterId>) -> GlobalAccess {
        let requested = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some(Measurement { access, finished }) = &*latest {
            let is_healthy = access.errors.is_empty() && access.survives_failures();
            if *finished >= requested || (is_healthy && finished.elapsed() < MAX_AGE) {
                return access.clone();
            }
        }

        let access = measure(prober, upstream).await;
        *latest = Some(Measurement { access: access.clone(), finished: Instant::now() });
        access
    }
}

async fn measure(prober: &Prober, upstream: Option<ClusterId>) -> GlobalAccess {
    let mut outcomes = prober.probe_all(PROBE_TIMEOUT).await;
    let access = summarize(&outcomes, upstream);
    if access.nodes.is_empty() || access.survives_failures() {
        return access;
    }

    let repeats = (0..REPEATS).map(|_| prober.probe_all(REPEAT_TIMEOUT));
    let repeated = join_all(repeats).await.concat();
    outcomes.extend(repeated.into_iter().filter(|outcome| outcome.result.is_ok()));
    summarize(&outcomes, upstream)
}

/// `upstream` is the cluster from which the zone last received a change.
fn summarize(outcomes: &[ProbeOutcome], upstream: Option<ClusterId>) -> GlobalAccess {
    // A restored global has a new ID, which the zone stores only with its next change.
    let nodes = outcomes.iter().filter_map(|outcome| outcome.result.as_ref().ok());
    let clusters: Vec<ClusterId> = nodes.filter_map(|node| node.cluster).collect();
    let expected =
        upstream.filter(|id| clusters.contains(id)).or_else(|| clusters.first().copied());

    let mut access = GlobalAccess::default();
    let mut sizes = Vec::new();
    for ProbeOutcome { address, result } in outcomes {
        match result {
            Ok(node) if node.cluster.is_some() && node.cluster != expected => {
                access.errors.insert(address.clone(), "it belongs to another cluster".to_owned());
            }
            Ok(node) => {
                access.nodes.insert(node.id);
                sizes.push(node.members);
            }
            Err(error) => {
                access.errors.insert(address.clone(), error.clone());
            }
        }
    }
    // Nodes of older releases cannot be told apart, so with one of them the size stays unknown.
    access.members = sizes.into_iter().min().unwrap_or_default();
    access
}

#[cfg(test)]
mod tests {
    use higuma_kds::inbox::GlobalNode;

    use super::*;

    fn response(id: u64, cluster: u128) -> ProbeOutcome {
        let node = GlobalNode { id, cluster: Some(ClusterId(cluster)), members: 3 };
        ProbeOutcome { address: format!("global-{id}"), result: Ok(node) }
    }

    #[test]
    fn node_of_another_cluster_is_an_error() {
        let access = summarize(&[response(1, 8), response(2, 7)], Some(ClusterId(7)));
        assert!(!access.survives_failures());
        assert_eq!(access.errors["global-1"], "it belongs to another cluster");
    }

    #[test]
    fn restored_cluster_is_not_another_cluster() {
        let access = summarize(&[response(1, 8), response(2, 8)], Some(ClusterId(7)));
        assert!(access.survives_failures());
        assert!(access.errors.is_empty());
    }
}
