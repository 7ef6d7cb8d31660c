//! Reporting of degraded mode to probes and agents. A replica without a quorum is degraded: it may
//! have missed revocations and cannot register proxies.

use std::sync::Arc;

use higuma_serve::Readiness;
use higuma_serve::axum::extract::State;
use higuma_serve::axum::http::HeaderValue;
use higuma_serve::axum::response::Response;
use tokio::sync::watch;

use crate::replica::peers::QuorumStatus;
use crate::zone::Zone;

/// Response header that tells an agent to prefer another replica.
const HEADER: &str = "higuma-degraded";

pub(crate) const DEGRADED: &str = "this replica is degraded: it has no quorum, and serves only \
    proxies that are already registered; restore its connection to the other replicas";

/// Middleware that marks the responses of a degraded replica.
pub(super) async fn mark(State(zone): State<Arc<Zone>>, mut response: Response) -> Response {
    if zone.is_degraded() {
        response.headers_mut().insert(HEADER, HeaderValue::from_static("true"));
    }
    response
}

/// Keeps `/ready` up to date until the zone stops. Once the replica has started to serve, the status
/// stays 200: a load balancer must not remove the last replica.
pub(crate) async fn report(
    zone: Arc<Zone>,
    mut quorum: watch::Receiver<QuorumStatus>,
    ready: watch::Sender<Readiness>,
) -> anyhow::Result<()> {
    // A replica starts as partitioned, and rejects requests until it finds a quorum or gives up.
    tokio::select! {
        () = zone.stop.cancelled() => return Ok(()),
        serving = quorum.wait_for(|status| *status != QuorumStatus::Partitioned) => drop(serving?),
    }

    loop {
        let current = *quorum.borrow_and_update();
        ready.send_modify(|ready| match current {
            QuorumStatus::Healthy => ready.done("quorum"),
            QuorumStatus::Partitioned | QuorumStatus::LastResort => ready.note("quorum", DEGRADED),
        });
        tokio::select! {
            () = zone.stop.cancelled() => return Ok(()),
            changed = quorum.changed() => changed?,
        }
    }
}
