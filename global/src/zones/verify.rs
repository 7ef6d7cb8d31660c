//! Handler for `higuma inspect zone NAME --verify`, which finds and repairs drift in a zone.

use std::time::Duration;

use higuma_api::progress::ReplicaProgress;
use higuma_api::query::{Query, QueryError, RetainedResources, parse};
use higuma_kds::inbox::{KnownZones, Verified, Verify};
use higuma_model::{Key, Kind, Rejection};
use higuma_rest::{Action, ApiError, Progress as _};
use higuma_serve::Json;
use higuma_serve::axum::extract::{Path, State};
use higuma_serve::axum::http::StatusCode;
use higuma_store::Consistency;
use prost::Message as _;
use prost::bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{ZoneRegistry, random};

/// Must be shorter than the client's request timeout.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn verify(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let action = Action::VerifyZone;
    let read = registry.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (action, error))?;
    let key = Key::new(Kind::Zone, "", &zone);
    if snapshot.get(&key).is_none() {
        return Err(ApiError::rejected(action, Rejection::NotFound(key)));
    }
    let conflict =
        |reason: String| ApiError::new(StatusCode::CONFLICT, "Could not verify the zone", reason);
    let query: Bytes =
        Verify { zone: zone.clone(), request_id: random().max(1) }.encode_to_vec().into();
    let deadline = Instant::now() + VERIFY_TIMEOUT;
    loop {
        let verified = query_nodes(&registry, &zone, &query).await;
        let verified = verified
            .ok_or_else(|| conflict("the zone control plane is not connected".to_owned()))?;
        if !verified.error.is_empty() {
            return Err(conflict(verified.error));
        }
        if verified.done {
            let (replicas, retained) = tokio::join!(
                wait_for_replicas(&registry, &zone, snapshot.version(), deadline),
                query_retained(&registry, &zone),
            );
            if let Some(reason) =
                registry.reports.zone(&zone).and_then(|progress| progress.rejected)
            {
                return Err(conflict(reason));
            }
            let retained = retained.map_err(|error| conflict(error.to_string()))?;
            return Ok(Json(response_body(&zone, &verified, &replicas, &retained)));
        }
        if Instant::now() > deadline {
            let reason = format!(
                "the zone did not respond within {} s; try again",
                VERIFY_TIMEOUT.as_secs()
            );
            return Err(conflict(reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the verification status from the node that the zone is connected to, if any.
async fn query_nodes(registry: &ZoneRegistry, zone: &str, query: &Bytes) -> Option<Verified> {
    let mut replies: Vec<Bytes> =
        registry.store.query_peers(query.clone()).await.into_values().collect();
    replies.push(registry.reports.handle_query(query));
    let known = replies.into_iter().filter_map(|replies| KnownZones::decode(replies).ok());
    let mut matching = known
        .flat_map(|replies| replies.zones)
        .filter(|known| known.report.as_ref().is_some_and(|report| report.zone == zone));
    matching.find_map(|known| known.verified)
}

/// Waits until `deadline` for all responsive replicas to match the zone's leader at `version` or
/// later. The global verifies only the leader. Returns an empty list if the zone reports no
/// replicas.
async fn wait_for_replicas(
    registry: &ZoneRegistry,
    zone: &str,
    version: u64,
    deadline: Instant,
) -> Vec<ReplicaProgress> {
    loop {
        registry.reports.refresh().await;
        let progress = registry.reports.zone(zone).unwrap_or_default();
        let mut replicas = progress.replicas;
        for replica in &mut replicas {
            replica.in_sync &= replica.received >= version;
        }
        let settled = replicas.iter().all(|replica| replica.in_sync || replica.silent);
        if (settled && progress.received >= version) || Instant::now() > deadline {
            return replicas;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the resources that the zone excludes from the comparison.
async fn query_retained(
    registry: &ZoneRegistry,
    zone: &str,
) -> Result<RetainedResources, QueryError> {
    let query = Query::Retained;
    let reply = timeout(query.timeout(), registry.reports.query(zone, &query)).await;
    match parse(reply.unwrap_or(Err(QueryError::Timeout))) {
        // An older release excludes nothing.
        Err(QueryError::Unsupported) => Ok(RetainedResources::default()),
        result => result,
    }
}

fn response_body(
    zone: &str,
    verified: &Verified,
    replicas: &[ReplicaProgress],
    retained: &RetainedResources,
) -> Value {
    let first = Some(&verified.first).filter(|first| !first.is_empty());
    let covers_replicas = !replicas.is_empty() && replicas.iter().all(|replica| replica.in_sync);
    json!({
        "zone": zone,
        "compared": verified.compared,
        "differing": verified.differing,
        "first": first,
        "replicas": replicas,
        "retained": retained,
        "complete": covers_replicas && retained.total == 0,
    })
}
