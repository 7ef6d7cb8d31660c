//! REST routes to inspect the zone's sync state and to adopt a global control plane.
//!
//! ```text
//! GET  /_kds             the sync state, and the reason if the zone is fenced
//! GET  /_kds/difference  the changes that adoption would make, and the global's position
//! POST /_kds/adopt       syncs from the global at exactly that position
//! ```
//!
//! With `?prune=true` on the last two, other zones' resources are not retained.

use std::sync::Arc;

use higuma_kds::batch::{Position, Verdict};
use higuma_kds::{
    AdoptError, Adoption, AdoptionPlan, ClientState, ForeignResources, PreviewError, ResourceRef,
};

use higuma_model::{ClusterId, Owner, ca_revocations_key};
use higuma_rest::ApiError;
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{DefaultBodyLimit, RawQuery, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::routing::{any, get, post};
use higuma_serve::{Json, JsonRejection};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::global::SyncState;
use crate::zone::Zone;

/// Maximum entries in each list of a difference. The rest are only counted.
const MAX_LISTED: usize = 200;

/// A position is about a hundred bytes.
const MAX_BODY: usize = 4 << 10;

const COMPARE_FAILED: &str = "Could not compare with the global";
const ADOPT_FAILED: &str = "Could not adopt the global";

#[derive(Clone)]
struct KdsApi {
    zone: Arc<Zone>,
    sync_state: SyncState,
}

impl KdsApi {
    /// Returns the KDS client's handle, which only the leader has.
    fn adoption(&self) -> Result<Arc<Adoption>, ApiError> {
        self.sync_state.borrow().clone().ok_or_else(|| {
            let leader = match self.zone.store.leader() {
                Some(leader) => format!("send the request to node {leader}"),
                None => "no leader is known, retry later".to_owned(),
            };
            let detail = format!(
                "this replica is not the zone leader, so it does not sync from the \
                     global; {leader}"
            );
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Not the leader", detail)
        })
    }
}

pub(crate) fn router(zone: Arc<Zone>, sync_state: SyncState) -> Router {
    Router::new()
        .route("/_kds", get(state))
        .route("/_kds/difference", get(difference))
        .route("/_kds/adopt", post(adopt))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(KdsApi { zone, sync_state })
}

/// Returns routes that reject these requests in a standalone zone.
pub(crate) fn standalone_router() -> Router {
    let reject = || async {
        ApiError::bad_request("this zone is standalone: it has no global control plane")
    };
    ["/_kds", "/_kds/difference", "/_kds/adopt"]
        .into_iter()
        .fold(Router::new(), |router, path| router.route(path, any(reject)))
}

/// JSON form of a position, with the epoch and cluster ID in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PositionJson {
    cluster: String,
    epoch: String,
    version: u64,
}

impl From<Position> for PositionJson {
    fn from(position: Position) -> Self {
        Self {
            cluster: position.cluster.to_string(),
            epoch: format!("{:016x}", position.epoch),
            version: position.version,
        }
    }
}

impl PositionJson {
    fn position(&self) -> Result<Position, ApiError> {
        let is_hex =
            |text: &str, n: usize| text.len() == n && text.bytes().all(|c| c.is_ascii_hexdigit());
        if !is_hex(&self.cluster, 32) || !is_hex(&self.epoch, 16) {
            return Err(ApiError::bad_request(
                "invalid position: expected 32 hexadecimal digits for cluster and 16 for \
                 epoch, as returned by GET /_kds/difference",
            ));
        }
        let invalid = |error: std::num::ParseIntError| ApiError::bad_request(error.to_string());
        Ok(Position {
            cluster: ClusterId(u128::from_str_radix(&self.cluster, 16).map_err(invalid)?),
            epoch: u64::from_str_radix(&self.epoch, 16).map_err(invalid)?,
            version: self.version,
        })
    }
}

async fn state(State(api): State<KdsApi>) -> Result<Json<Value>, ApiError> {
    Ok(Json(api.status_json(&*api.adoption()?)))
}

async fn difference(
    State(api): State<KdsApi>,
    RawQuery(query): RawQuery,
) -> Result<Json<Value>, ApiError> {
    let foreign = parse_prune(query.as_deref())?;
    let adoption = api.adoption()?;
    let offer = adoption.preview(foreign).await.map_err(|error| {
        let status = match error {
            PreviewError::NeverSynced => StatusCode::CONFLICT,
            PreviewError::Unreachable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        ApiError::new(status, COMPARE_FAILED, error.to_string())
    })?;
    let mut body = api.status_json(&adoption);
    body["followed"] = json!(PositionJson::from(offer.replaces));
    body["offered"] = json!(PositionJson::from(offer.position));
    body["difference"] = difference_json(&offer);

    let mut affected = offer.added.iter().chain(&offer.changed).chain(&offer.removed);
    body["changesRevocationLists"] = json!(affected.any(holds_revocation_lists));
    Ok(Json(body))
}

fn holds_revocation_lists(resource: &ResourceRef) -> bool {
    let prefix = ca_revocations_key(resource.key.mesh(), "");
    resource.key.kind() == prefix.kind() && resource.display_name.starts_with(prefix.name())
}

async fn adopt(
    State(api): State<KdsApi>,
    RawQuery(query): RawQuery,
    request: Result<Json<PositionJson>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let foreign = parse_prune(query.as_deref())?;
    let Json(request) = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let adopted = api.adoption()?.adopt(request.position()?, foreign).await;
    let offer = adopted.map_err(|error| {
        let (status, title) = match error {
            AdoptError::NotPreviewed | AdoptError::GlobalChanged(_) | AdoptError::Rejected(_) => {
                (StatusCode::CONFLICT, ADOPT_FAILED)
            }
            AdoptError::WriteFailed(_) | AdoptError::Unreachable(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, ADOPT_FAILED)
            }
            AdoptError::Unknown => (StatusCode::GATEWAY_TIMEOUT, "Outcome unknown"),
        };
        ApiError::new(status, title, error.to_string())
    })?;
    Ok(Json(json!({
        "zone": *api.zone.name,
        "adopted": PositionJson::from(offer.position),
        "difference": difference_json(&offer),
    })))
}

impl KdsApi {
    fn status_json(&self, adoption: &Adoption) -> Value {
        let (state, reason) = match adoption.state() {
            ClientState::Connecting { last_error } => ("Connecting", last_error),
            ClientState::Syncing => ("Syncing", None),
            ClientState::Synced { .. } => ("Synced", None),
            ClientState::Fenced { reason } => ("Fenced", Some(reason)),
        };
        let followed = self.zone.store.snapshot().upstream().map(PositionJson::from);
        json!({"zone": *self.zone.name, "state": state, "reason": reason, "followed": followed})
    }
}

fn parse_prune(query: Option<&str>) -> Result<ForeignResources, ApiError> {
    match query {
        None | Some("" | "prune=false") => Ok(ForeignResources::Retain),
        Some("prune=true") => Ok(ForeignResources::Prune),
        Some(_) => Err(ApiError::bad_request("invalid query: expected prune=true or prune=false")),
    }
}

fn difference_json(offer: &AdoptionPlan) -> Value {
    json!({
        "added": resources_json(&offer.added),
        "changed": resources_json(&offer.changed),
        "removed": resources_json(&offer.removed),
        "kept": resources_json(&offer.retained),
        "refused": rejections_json(&offer.rejected),
    })
}

fn resources_json(list: &[ResourceRef]) -> Value {
    let to_json = |named: &ResourceRef| {
        let zone = match &named.owner {
            Owner::Global => None,
            Owner::Zone(zone) => Some(zone.to_string()),
        };
        json!({
            "type": named.key.kind().name(),
            "mesh": named.key.mesh(),
            "name": named.display_name,
            "zone": zone,
        })
    };
    let items: Vec<Value> = list.iter().take(MAX_LISTED).map(to_json).collect();
    json!({"total": list.len(), "items": items})
}

fn rejections_json(rejections: &[Verdict]) -> Value {
    let to_json =
        |v: &Verdict| json!({"type": v.r#type, "mesh": v.mesh, "name": v.name, "reason": v.reason});
    let items: Vec<Value> = rejections.iter().take(MAX_LISTED).map(to_json).collect();
    json!({"total": rejections.len(), "items": items})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_round_trips_and_rejects_bad_hex() {
        let position = Position { cluster: ClusterId(0xabc), epoch: u64::MAX, version: 7 };
        let encoded = PositionJson::from(position);
        assert_eq!(encoded.position().unwrap(), position);
        for (cluster, epoch) in [
            ("", "0000000000000001"),
            ("+0000000000000000000000000000abc", "0000000000000001"),
            ("00000000000000000000000000000abc", "1"),
            ("00000000000000000000000000000abc", "-000000000000001"),
        ] {
            let encoded = PositionJson { cluster: cluster.into(), epoch: epoch.into(), version: 1 };
            assert!(encoded.position().is_err(), "{encoded:?}");
        }
    }
}
