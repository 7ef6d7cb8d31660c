//! REST routes for zone administration.
//!
//! ```text
//! GET  /zones/NAME/_owned       list the zone's resources and its store ID
//! POST /zones/NAME/_replace     retire that store, so that a new control plane can take over
//! POST /zones/NAME/_rotate-cas  issue new zone CAs
//! POST /zones/NAME/_revoke      revoke all certificates issued to the zone so far
//! POST /zones/NAME/_drain       shift cross-zone traffic away from the zone; _undrain reverts it
//! POST /zones/NAME/_verify      compare the zone's resources with the global's and repair them
//! ```

use std::sync::Arc;
use std::time::Duration;

use higuma_kds::batch::parse_cluster;
use higuma_model::spec::ZoneInsight;
use higuma_model::{
    Admission, ClusterVersion, Key, Kind, Rejection, Resource, Role, Snapshot, Timestamp,
    ZoneRevocations, owned_by,
};
use higuma_rest::{Action, Api, ApiError, IdempotencyKey};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{DefaultBodyLimit, Path, Request, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::http::request::Parts;
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::{IntoResponse as _, Response};
use higuma_serve::axum::routing::{get, post};
use higuma_serve::{Json, JsonRejection};
use higuma_store::{Consistency, Store, WriteError};
use serde_json::{Value, json};

use super::{ZoneRegistry, drain, request_id, revocations, verify};
use crate::zone_cas::{self, IssueError, ReconcileError};

/// The largest difference between clocks at which a zone can be revoked.
const MAX_SKEW_SECONDS: u64 = 60;

/// Maximum number of resources listed in a response. The rest are only counted.
const MAX_LISTED: usize = 200;

/// Request bodies contain only a store ID or a serial number.
const MAX_BODY_BYTES: usize = 4 << 10;

/// Builds the global control plane's REST router.
pub(crate) fn router(api: Arc<Api>, registry: ZoneRegistry) -> Router {
    let revocations = middleware::from_fn_with_state(registry.store.clone(), await_revocations);
    higuma_rest::router(api, zone_routes(registry)).layer(revocations)
}

/// Deleting a Zone or narrowing its `meshes` revokes CAs. Holds the response to such a write until
/// the revocation lists are stored.
async fn await_revocations(
    State(store): State<Store>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let path = request.uri().path();
    // A retry changes no Zone, and must still wait.
    let is_zone_path = path.starts_with("/zones/");
    if request.method().is_safe() {
        return Ok(next.run(request).await);
    }
    let before = store.snapshot();
    let response = next.run(request).await;
    let zones_changed = !before.of_kind(Kind::Zone).eq(store.snapshot().of_kind(Kind::Zone));
    if response.status().is_success() && (is_zone_path || zones_changed) {
        store_revocations(&store).await?;
    }
    Ok(response)
}

async fn store_revocations(store: &Store) -> Result<(), ApiError> {
    zone_cas::store_revocations(store).await.map_err(|reason| {
        let reason = format!(
            "the change is stored, but updating the revocation lists failed ({reason}); \
             retrying in the background"
        );
        (Action::RevokeZone, WriteError::Unknown(reason)).into()
    })
}

fn zone_routes(registry: ZoneRegistry) -> Router {
    Router::new()
        .route("/zones/{name}/_owned", get(owned))
        .route("/zones/{name}/_replace", post(replace))
        .route("/zones/{name}/_rotate-cas", post(rotate_cas))
        .route("/zones/{name}/_revoke", post(revoke))
        .route("/zones/{name}/_drain", post(drain::drain))
        .route("/zones/{name}/_verify", post(verify::verify))
        .route("/zones/{name}/_undrain", post(drain::undrain))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(registry)
}

/// Whether a request was carried out, or repeats the idempotency key of one that was.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Execution {
    First,
    Replayed,
}

pub(super) fn respond(body: Value, execution: Execution) -> Response {
    match execution {
        Execution::First => Json(body).into_response(),
        Execution::Replayed => {
            ([(IdempotencyKey::REPLAYED_HEADER, "true")], Json(body)).into_response()
        }
    }
}

async fn owned(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let read = registry.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (Action::Get, error))?;
    let key = Key::new(Kind::Zone, "", &zone);
    if snapshot.get(&key).is_none() {
        return Err(ApiError::rejected(Action::Get, Rejection::NotFound(key)));
    }
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", &zone));
    let insight = insight.and_then(|insight| insight.decode::<ZoneInsight>().ok());
    // Omit insights, which share the lifecycle of their Dataplanes.
    let is_listed = |resource: &&Resource| resource.key.kind() != Kind::DataplaneInsight;
    let items = owned_by(&snapshot, &zone).filter(is_listed).take(MAX_LISTED).map(resource_ref);
    Ok(Json(json!({
        "zone": zone,
        "online": insight.is_some_and(|insight| insight.is_online()),
        "store": snapshot.cursor(&zone).map(|cursor| cursor.cluster.to_string()),
        "total": owned_by(&snapshot, &zone).filter(is_listed).count(),
        "items": items.collect::<Vec<_>>(),
    })))
}

fn resource_ref(resource: &Resource) -> Value {
    json!({
        "type": resource.key.kind().name(),
        "mesh": resource.key.mesh(),
        "name": resource.display_name(),
    })
}

async fn rotate_cas(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let action = Action::RotateCas;
    let read = registry.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (action, error))?;
    let key = Key::new(Kind::Zone, "", &zone);
    if snapshot.get(&key).is_none() {
        return Err(ApiError::rejected(action, Rejection::NotFound(key)));
    }
    let meshes = zone_cas::rotate(&registry.store, &zone).await.map_err(|reason| match reason {
        ReconcileError::Write(error) => (action, error).into(),
        ReconcileError::Issue(reason @ IssueError::TooMany { .. }) => {
            ApiError::new(StatusCode::CONFLICT, "Too many CAs", reason.to_string())
        }
        ReconcileError::Issue(reason) => {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            ApiError::new(status, "Internal Server Error", reason.to_string())
        }
    })?;
    tracing::warn!(zone, ?meshes, "zone CAs rotated");
    Ok(Json(json!({"zone": zone, "meshes": meshes})))
}

/// Revokes a zone's certificates, plus an optional serial number from the body. This also works for
/// a deleted Zone, which the holder of a valid certificate could otherwise recreate.
async fn revoke(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
    request: Parts,
    body: Result<Json<Value>, JsonRejection>,
) -> Result<Response, ApiError> {
    let action = Action::RevokeZone;
    let Json(body) = body.map_err(|reason| ApiError::bad_request(reason.to_string()))?;
    let idempotency_key =
        IdempotencyKey::from_request(action, &request, body.to_string().as_bytes())?;
    let serial = match &body["certificate"] {
        Value::Null => None,
        Value::String(serial) if is_serial(serial) => Some(serial.clone()),
        _ => {
            let reason = "invalid certificate: expected a serial number in lowercase hexadecimal";
            return Err(ApiError::bad_request(reason));
        }
    };
    let revoked_at = revocation_time(&body["clientTime"], super::now())?;
    require_agreeing_clocks(&registry.store).await?;
    let supported = registry.store.require_cluster_version(ClusterVersion::ZONE_CAS).await;
    supported.map_err(|error| (action, error))?;
    let read = registry.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (action, error))?;

    let revocation = Revocation { zone: &zone, serial, at: revoked_at, idempotency_key };
    let execution = revocation.store(&registry.store, &snapshot).await?;
    store_revocations(&registry.store).await?;

    let stored = registry.store.snapshot();
    let valid_from = Timestamp(ZoneRevocations::load(&stored, &zone).before.saturating_mul(1000));
    // The cutoff is rounded up to a second. Wait for that, so that a certificate issued after this
    // response is valid. A client whose clock differs must wait for `validFrom` itself.
    let remaining_ms = u64::try_from(valid_from.0 - super::now().0).unwrap_or_default();
    tokio::time::sleep(Duration::from_millis(remaining_ms.min(1000))).await;
    let known = snapshot.get(&Key::new(Kind::Zone, "", &zone)).is_some();
    let body = json!({
        "zone": zone,
        "known": known,
        "version": stored.version(),
        "validFrom": valid_from.0,
        "exposedMeshes": zone_cas::exposed_meshes(&stored, &zone),
    });
    Ok(respond(body, execution))
}

/// A request to revoke the certificates that were issued to a zone.
struct Revocation<'a> {
    zone: &'a str,
    serial: Option<String>,
    /// The latest time of issue that is revoked.
    at: Timestamp,
    idempotency_key: Option<IdempotencyKey>,
}

impl Revocation<'_> {
    /// Stores the revocation, unless a request with the same idempotency key has done so.
    async fn store(self, store: &Store, snapshot: &Snapshot) -> Result<Execution, ApiError> {
        let action = Action::RevokeZone;
        if let Some(key) = &self.idempotency_key
            && key.lookup(action, snapshot)?.is_some()
        {
            return Ok(Execution::Replayed);
        }

        let transaction = revocations::revoke(snapshot, self.zone, self.serial, self.at);
        let mut transaction = transaction.ok_or_else(|| {
            let reason = "too many serial numbers were revoked for this zone; retry in an hour or \
                 omit the certificate";
            ApiError::new(StatusCode::CONFLICT, "Revocation list full", reason)
        })?;
        transaction.options.idempotency = self.idempotency_key.map(|key| key.record(&[]));

        store.write(&transaction).await.map_err(|error| (action, error))?;
        tracing::warn!(zone = self.zone, "zone certificates revoked");
        Ok(Execution::First)
    }
}

/// Returns the time up to which certificates are revoked: the later of this node's and the
/// client's, in Unix milliseconds. Certificates are usually issued on the client's host.
///
/// If the two differ much, one is wrong. The earlier would then miss certificates, and the later
/// would also revoke their replacements.
fn revocation_time(client_time: &Value, now: Timestamp) -> Result<Timestamp, ApiError> {
    if client_time.is_null() {
        return Ok(now);
    }
    let Some(client_time) = client_time.as_i64() else {
        return Err(ApiError::bad_request("invalid clientTime: expected Unix milliseconds"));
    };

    let skew_seconds = client_time.abs_diff(now.0) / 1000;
    if skew_seconds > MAX_SKEW_SECONDS {
        return Err(clock_skew(&format!("from the client's by {skew_seconds} s")));
    }
    Ok(now.max(Timestamp(client_time)))
}

/// Fails unless most of the members that respond agree with this node's clock. A client on this
/// node's host shares that clock, so it cannot reveal a wrong one.
async fn require_agreeing_clocks(store: &Store) -> Result<(), ApiError> {
    let max_skew_ms = MAX_SKEW_SECONDS.cast_signed() * 1000;
    let earliest = super::now().0 - max_skew_ms;
    let times = store.cluster().await.wall_times();
    let latest = super::now().0 + max_skew_ms;

    let mut differing = Vec::new();
    for (id, time) in &times {
        if !(earliest..=latest).contains(&time.0) {
            differing.push(format!("node {id}"));
        }
    }
    if differing.is_empty() || 2 * differing.len() < times.len() {
        return Ok(());
    }
    Err(clock_skew(&format!("from that of {}", differing.join(" and "))))
}

fn clock_skew(difference: &str) -> ApiError {
    let reason = format!(
        "nothing was revoked: certificates are revoked by their time of issue, and this node's \
         clock differs {difference}. Correct the wrong clock, or use another node or client; \
         `higuma check` compares the nodes' clocks"
    );
    ApiError::new(StatusCode::CONFLICT, "Clock skew", reason)
}

/// Checks for a lowercase hexadecimal serial number of at most 20 bytes (RFC 5280).
fn is_serial(text: &str) -> bool {
    let digit = |c: u8| c.is_ascii_digit() || (b'a'..=b'f').contains(&c);
    (1..=40).contains(&text.len()) && text.bytes().all(digit)
}

/// Retires the store named in the body. It must match the ID returned by `_owned`.
async fn replace(
    State(registry): State<ZoneRegistry>,
    Path(zone): Path<String>,
    body: Result<Json<Value>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let action = Action::ReplaceZone;
    let Json(body) = body.map_err(|reason| ApiError::bad_request(reason.to_string()))?;
    let store = body["store"].as_str().and_then(parse_cluster);
    let store = store.ok_or_else(|| {
        ApiError::bad_request(
            "invalid store: expected the 32-digit hexadecimal ID from GET /zones/NAME/_owned",
        )
    })?;
    let read = registry.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (action, error))?;
    if !snapshot.is_replaced(&zone, store) {
        let (id, now) = request_id(&snapshot);
        let admission = Admission::new(&snapshot, &Role::Global, id, now);
        let admitted = admission.replace_store(&zone, store);
        let admitted = admitted.map_err(|reason| ApiError::rejected(action, reason))?;
        if let Some(transaction) = &admitted.transaction {
            registry.store.write(transaction).await.map_err(|error| (action, error))?;
        }
        tracing::warn!(zone, %store, "zone store retired for replacement");
    }
    Ok(Json(json!({"zone": zone, "replaced": store.to_string()})))
}
