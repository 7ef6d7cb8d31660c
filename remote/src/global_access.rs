//! Finds the global nodes that this replica could fail over to. Its open connection says nothing
//! about the other nodes, or about a certificate that has since become invalid.

use std::time::Duration;

use futures::future::join_all;
use higuma_api::query::GlobalAccess;
use higuma_kds::{ProbeOutcome, Prober};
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
    pub(crate) async fn get(&self, prober: &Prober) -> GlobalAccess {
        let requested = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some(Measurement { access, finished }) = &*latest {
            let is_healthy = access.errors.is_empty() && access.survives_failures();
            if *finished >= requested || (is_healthy && finished.elapsed() < MAX_AGE) {
                return access.clone();
            }
        }

        let access = measure(prober).await;
        *latest = Some(Measurement { access: access.clone(), finished: Instant::now() });
        access
    }
}

async fn measure(prober: &Prober) -> GlobalAccess {
    let mut access = GlobalAccess::default();
    let mut sizes = Vec::new();
    for ProbeOutcome { address, result } in prober.probe_all(PROBE_TIMEOUT).await {
        match result {
            Ok(node) => {
                access.nodes.insert(node.id);
                sizes.push(node.members);
            }
            Err(error) => {
                access.errors.insert(address, error);
            }
        }
    }
    // Nodes of older releases cannot be told apart, so with one of them the size stays unknown.
    access.members = sizes.into_iter().min().unwrap_or_default();
    if access.nodes.is_empty() || access.survives_failures() {
        return access;
    }

    let repeats = (0..REPEATS).map(|_| prober.probe_all(REPEAT_TIMEOUT));
    for outcome in join_all(repeats).await.concat() {
        if let Ok(node) = outcome.result {
            access.nodes.insert(node.id);
        }
    }
    access
}
