//! Handlers for `higuma zone drain`. Other zones avoid a draining zone if they have an alternative.

use std::collections::BTreeSet;

use higuma_model::spec::ZoneStatus;
use higuma_model::{Effect, Key, Kind, Rejection};
use higuma_rest::{Action, ApiError, IdempotencyKey};
use higuma_serve::axum::extract::{Path, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::http::request::Parts;
use higuma_serve::axum::response::Response;
use higuma_store::{Consistency, Store, WriteError};
use higuma_xds::undrained;
use serde_json::json;

use super::insights::Plan;
use super::routes::{Execution, respond};
use super::{MAX_ATTEMPTS, ZoneRegistry};

const ACTION: Action = Action::DrainZone;

/// Maximum number of services listed in a response. The rest are only counted.
const MAX_LISTED: usize = 200;

pub(super) async fn drain(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
    request: Parts,
) -> Result<Response, ApiError> {
    set_draining(&registry, &zone, true, &request).await
}

pub(super) async fn undrain(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
    request: Parts,
) -> Result<Response, ApiError> {
    set_draining(&registry, &zone, false, &request).await
}

/// The result of a request to set the flag.
struct Stored {
    changed: bool,
    execution: Execution,
}

/// Stores the flag, unless a request with the same idempotency key has done so.
async fn store_flag(
    store: &Store,
    zone: &str,
    draining: bool,
    idempotency_key: Option<IdempotencyKey>,
) -> Result<Stored, ApiError> {
    let mut attempt = 1;
    loop {
        let read = store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (ACTION, error))?;
        if let Some(idempotency_key) = &idempotency_key
            && let Some(first) = idempotency_key.lookup(ACTION, &snapshot)?
        {
            let changed = first.effects.contains(&Effect::Updated);
            return Ok(Stored { changed, execution: Execution::Replayed });
        }

        let key = Key::new(Kind::Zone, "", zone);
        if snapshot.get(&key).is_none() {
            return Err(ApiError::rejected(ACTION, Rejection::NotFound(key)));
        }

        let mut plan = Plan::default();
        plan.set_status(&snapshot, zone, ZoneStatus { draining, ..snapshot.zone_status(zone) });
        let stored = Stored { changed: !plan.is_empty(), execution: Execution::First };
        // A key is recorded even for a no-op, because a late copy of the request might not be one.
        if !stored.changed && idempotency_key.is_none() {
            return Ok(stored);
        }

        let effects: &[Effect] = if stored.changed { &[Effect::Updated] } else { &[] };
        let mut transaction = plan.into_transaction(&snapshot);
        transaction.options.idempotency = idempotency_key.map(|key| key.record(effects));
        match store.write(&transaction).await {
            Ok(_) => return Ok(stored),
            // The zone's online status changed concurrently.
            Err(WriteError::Rejected(_)) if attempt < MAX_ATTEMPTS => attempt += 1,
            Err(error) => return Err((ACTION, error).into()),
        }
    }
}

/// Sets the flag. Responds with the resulting version and the destinations that still get traffic.
async fn set_draining(
    registry: &ZoneRegistry,
    zone: &str,
    draining: bool,
    request: &Parts,
) -> Result<Response, ApiError> {
    let idempotency_key = IdempotencyKey::from_request(ACTION, request, &[])?;
    let Stored { changed, execution } =
        store_flag(&registry.store, zone, draining, idempotency_key).await?;
    if changed && execution == Execution::First {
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
    let body = json!({
        "zone": zone,
        "draining": draining,
        "changed": changed,
        "version": version,
        "total": exclusive.len(),
        "onlyHere": listed.collect::<Vec<_>>(),
    });
    Ok(respond(body, execution))
}
