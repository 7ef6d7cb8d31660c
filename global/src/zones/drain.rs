//! Handlers for `higuma zone drain`. Other zones avoid a draining zone if they have an alternative.

use std::collections::BTreeSet;

use higuma_model::spec::ZoneStatus;
use higuma_model::{Key, Kind, Rejection};
use higuma_rest::{Action, ApiError};
use higuma_serve::axum::extract::{Json, Path, State};
use higuma_serve::axum::http::StatusCode;
use higuma_store::{Consistency, WriteError};
use higuma_xds::undrained;
use serde_json::{Value, json};

use super::insights::{self, Plan};
use super::{MAX_ATTEMPTS, ZoneRegistry};

/// Maximum number of services listed in a response. The rest are only counted.
const MAX_LISTED: usize = 200;

pub(super) async fn drain(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    set_draining(&registry, &zone, true).await
}

pub(super) async fn undrain(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    set_draining(&registry, &zone, false).await
}

/// Sets the flag. Responds with the resulting version and the destinations that still get traffic.
async fn set_draining(
    registry: &ZoneRegistry,
    zone: &str,
    draining: bool,
) -> Result<Json<Value>, ApiError> {
    let action = Action::DrainZone;
    let mut attempt = 1;
    let changed = loop {
        let read = registry.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (action, error))?;
        let key = Key::new(Kind::Zone, "", zone);
        if snapshot.get(&key).is_none() {
            return Err(ApiError::rejected(action, Rejection::NotFound(key)));
        }
        let mut plan = Plan::default();
        plan.set_status(&snapshot, zone, ZoneStatus { draining, ..snapshot.zone_status(zone) });
        if plan.is_empty() {
            break false;
        }
        match insights::write(&registry.store, plan).await {
            Ok(()) => break true,
            // The zone's online status changed concurrently.
            Err(WriteError::Rejected(_)) if attempt < MAX_ATTEMPTS => attempt += 1,
            Err(error) => return Err((action, error).into()),
        }
    };
    if changed {
        tracing::info!(zone, draining, "zone drain state changed");
    }
    let snapshot = registry.store.snapshot();
    let (version, name) = (snapshot.version(), zone.to_owned());
    let evaluate = move || if draining { undrained(&snapshot, &name) } else { BTreeSet::new() };
    let exclusive = tokio::task::spawn_blocking(evaluate).await.map_err(|error| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error", error.to_string())
    })?;
    let listed = exclusive.iter().take(MAX_LISTED);
    let listed =
        listed.map(|to| json!({"mesh": *to.mesh, "service": *to.service, "tags": to.tags}));
    Ok(Json(json!({
        "zone": zone,
        "draining": draining,
        "changed": changed,
        "version": version,
        "total": exclusive.len(),
        "onlyHere": listed.collect::<Vec<_>>(),
    })))
}
