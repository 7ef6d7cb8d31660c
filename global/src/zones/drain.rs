//! `higuma zone drain`: proxies of other zones leave a zone alone, where anybody else has what they call.

use std::collections::BTreeSet;

use higuma_model::spec::ZoneStatus;
use higuma_model::{Key, Kind, Rejection};
use higuma_rest::{ApiError, Doing};
use higuma_serve::axum::extract::{Json, Path, State};
use higuma_serve::axum::http::StatusCode;
use higuma_store::{Consistency, WriteError};
use higuma_xds::undrained;
use serde_json::{Value, json};

use super::insights::{self, Plan};
use super::{Endpoint, MAX_ROUNDS};

/// Services that an answer names; the rest is counted.
const MAX_NAMED: usize = 200;

pub(super) async fn drain(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    set(&endpoint, &zone, true).await
}

pub(super) async fn undrain(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    set(&endpoint, &zone, false).await
}

/// Answers from which version on it is so, and which destinations other zones still reach there.
async fn set(endpoint: &Endpoint, zone: &str, draining: bool) -> Result<Json<Value>, ApiError> {
    let doing = Doing::DrainZone;
    let mut round = 1;
    let changed = loop {
        let read = endpoint.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (doing, error))?;
        let key = Key::new(Kind::Zone, "", zone);
        if snapshot.get(&key).is_none() {
            return Err(ApiError::rejected(doing, Rejection::NotFound(key)));
        }
        let mut plan = Plan::default();
        plan.tell(&snapshot, zone, ZoneStatus { draining, ..snapshot.zone_status(zone) });
        if plan.is_empty() {
            break false;
        }
        match insights::write(&endpoint.store, plan).await {
            Ok(()) => break true,
            // It went offline or came back at the same time.
            Err(WriteError::Refused(_)) if round < MAX_ROUNDS => round += 1,
            Err(error) => return Err((doing, error).into()),
        }
    };
    if changed {
        tracing::info!(zone, draining, "how other zones treat the zone has changed");
    }
    let snapshot = endpoint.store.snapshot();
    let (version, name) = (snapshot.version(), zone.to_owned());
    let evaluate = move || if draining { undrained(&snapshot, &name) } else { BTreeSet::new() };
    let alone = tokio::task::spawn_blocking(evaluate).await.map_err(|error| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error", error.to_string())
    })?;
    let named = alone.iter().take(MAX_NAMED);
    let named = named.map(|to| json!({"mesh": *to.mesh, "service": *to.service, "tags": to.tags}));
    Ok(Json(json!({
        "zone": zone,
        "draining": draining,
        "changed": changed,
        "version": version,
        "total": alone.len(),
        "onlyHere": named.collect::<Vec<_>>(),
    })))
}
