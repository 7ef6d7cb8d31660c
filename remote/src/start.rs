//! The startup latch, which delays serving until the zone has state.
//!
//! Configuration generated from an empty data directory would remove the routes of running proxies.
//! A federated zone therefore serves nothing until its first sync from the global.

use std::sync::Arc;

use higuma_model::{Role, Snapshot};
use higuma_rest::ApiError;
use higuma_serve::Readiness;
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::middleware::Next;
use higuma_serve::axum::response::{IntoResponse, Response};
use tokio::sync::watch;

use crate::zone::{PARTITIONED, Zone};

/// Message for requests that arrive before the first sync.
pub(crate) const NOT_SYNCED: &str = "this zone control plane is empty and waiting for its first \
    sync from the global; running proxies keep their configuration";

pub(crate) const SAFE_MODE: &str = "the zone runs in safe mode, and serves no proxies";

/// A latch that opens once the zone can serve.
#[derive(Clone)]
pub(crate) struct StartLatch(Arc<watch::Sender<bool>>);

impl StartLatch {
    /// Creates a latch that is open if the zone is standalone or has synced before.
    pub(crate) fn new(role: &Role, snapshot: &Snapshot) -> Self {
        // Before cluster version 15, a partial first version leaves the position at 0.
        let has_synced = snapshot.upstream().is_some_and(|position| position.version > 0);
        let can_serve = matches!(role, Role::Standalone(_)) || has_synced;
        Self(Arc::new(watch::Sender::new(can_serve)))
    }

    pub(crate) fn is_open(&self) -> bool {
        *self.0.borrow()
    }

    /// Opens the latch after a complete sync.
    pub(crate) fn open(&self) {
        self.0.send_if_modified(|is_open| !std::mem::replace(is_open, true));
    }

    /// Waits until the latch is open.
    pub(crate) async fn wait(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|is_open| *is_open).await;
    }
}

/// Opens the latch once the leader's first sync has been replicated to this replica.
pub(crate) async fn open_after_leader_sync(
    zone: Arc<Zone>,
    ready: watch::Sender<Readiness>,
) -> anyhow::Result<()> {
    let mut snapshots = zone.store.watch();
    let can_serve = snapshots.wait_for(|snapshot| StartLatch::new(&zone.role, snapshot).is_open());
    tokio::select! {
        () = zone.stop.cancelled() => return Ok(()),
        result = can_serve => drop(result?),
    }
    zone.start.open();
    ready.send_modify(|ready| ready.done("global"));
    zone.stop.cancelled().await;
    Ok(())
}

/// REST paths that do not depend on mesh state.
const ALWAYS_SERVED: [&str; 8] = [
    "/gui",
    "/openapi.json",
    "/_resources",
    "/who-am-i",
    "/_local-admin",
    "/_kds",
    "/_cluster",
    "/_backup",
];

/// Middleware that rejects REST requests before the first sync and while the replica is
/// partitioned.
pub(crate) async fn require_ready(
    State(zone): State<Arc<Zone>>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    if path == "/" || ALWAYS_SERVED.iter().any(|prefix| path.starts_with(prefix)) {
        return next.run(request).await;
    }
    if !zone.start.is_open() {
        return not_ready().into_response();
    }
    if zone.is_partitioned() {
        return ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Partitioned", PARTITIONED)
            .into_response();
    }
    next.run(request).await
}

pub(crate) fn not_ready() -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Not ready", NOT_SYNCED)
}
