//! `higuma inspect zone NAME --verify`: whether a zone has what the global sends it. What differs is sent again.

use std::time::Duration;

use higuma_kds::inbox::{KnownZones, Verified, Verify};
use higuma_model::{Key, Kind, Rejection};
use higuma_rest::{ApiError, Doing, Progress as _, ReplicaProgress};
use higuma_serve::axum::extract::{Json, Path, State};
use higuma_serve::axum::http::StatusCode;
use higuma_store::Consistency;
use prost::Message as _;
use prost::bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{Endpoint, random};

/// Less than a client waits for an answer.
const LIMIT: Duration = Duration::from_secs(8);
const LOOK: Duration = Duration::from_millis(100);

pub(super) async fn verify(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let doing = Doing::VerifyZone;
    let read = endpoint.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (doing, error))?;
    let key = Key::new(Kind::Zone, "", &zone);
    if snapshot.get(&key).is_none() {
        return Err(ApiError::rejected(doing, Rejection::NotFound(key)));
    }
    let conflict =
        |why: String| ApiError::new(StatusCode::CONFLICT, "Could not verify the zone", why);
    let question: Bytes =
        Verify { zone: zone.clone(), asked: random().max(1) }.encode_to_vec().into();
    let end = Instant::now() + LIMIT;
    loop {
        let verified = ask(&endpoint, &zone, &question).await;
        let verified =
            verified.ok_or_else(|| conflict("its control plane is not connected".to_owned()))?;
        if !verified.undone.is_empty() {
            return Err(conflict(verified.undone));
        }
        if verified.done {
            let replicas = replicas(&endpoint, &zone, snapshot.version(), end).await;
            if let Some(why) = endpoint.reports.zone(&zone).and_then(|progress| progress.rejected) {
                return Err(conflict(why));
            }
            return Ok(Json(answer(&zone, &verified, &replicas)));
        }
        if Instant::now() > end {
            let why = format!("it has not answered for {} s: try again", LIMIT.as_secs());
            return Err(conflict(why));
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// What the node says that holds the zone's stream; none: no node does.
async fn ask(endpoint: &Endpoint, zone: &str, question: &Bytes) -> Option<Verified> {
    let mut told: Vec<Bytes> =
        endpoint.store.ask_others(question.clone()).await.into_values().collect();
    told.push(endpoint.reports.tell(question));
    let known = told.into_iter().filter_map(|told| KnownZones::decode(told).ok());
    let mut its = known
        .flat_map(|told| told.zones)
        .filter(|known| known.report.as_ref().is_some_and(|report| report.zone == zone));
    its.find_map(|known| known.verified)
}

/// The comparison covers the zone's leader, which in turn compares itself with the other replicas. Waits
/// until `end` for those that respond to match it at `version` or later. Empty if the zone reports none.
async fn replicas(
    endpoint: &Endpoint,
    zone: &str,
    version: u64,
    end: Instant,
) -> Vec<ReplicaProgress> {
    loop {
        endpoint.reports.refresh().await;
        let progress = endpoint.reports.zone(zone).unwrap_or_default();
        let mut replicas = progress.replicas;
        for replica in &mut replicas {
            replica.in_sync &= replica.received >= version;
        }
        let settled = replicas.iter().all(|replica| replica.in_sync || replica.silent);
        if (settled && progress.received >= version) || Instant::now() > end {
            return replicas;
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn answer(zone: &str, verified: &Verified, replicas: &[ReplicaProgress]) -> Value {
    let first = Some(&verified.first).filter(|first| !first.is_empty());
    json!({
        "zone": zone,
        "compared": verified.compared,
        "differing": verified.differing,
        "first": first,
        "replicas": replicas,
        "complete": !replicas.is_empty() && replicas.iter().all(|replica| replica.in_sync),
    })
}
