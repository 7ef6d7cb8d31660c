//! What an operator asks of a zone as a whole.
//!
//! ```text
//! GET  /zones/NAME/_owned     what the zone owns here, and which store speaks for it
//! POST /zones/NAME/_replace   gives up that store: the next control plane that comes has its place
//! POST /zones/NAME/_rotate-cas  gives the zone new CAs
//! POST /zones/NAME/_revoke    cuts off whoever has a certificate of the zone until now
//! POST /zones/NAME/_drain     lets other zones call whoever else has a service; _undrain ends that
//! POST /zones/NAME/_verify    compares what the zone has with what it is to have, and sends what differs
//! ```

use std::sync::Arc;
use std::time::Duration;

use higuma_kds::batch::parse_cluster;
use higuma_model::spec::ZoneInsight;
use higuma_model::{
    Admission, ClusterVersion, Key, Kind, Loopback, Rejection, Resource, Role, owned_by,
};
use higuma_rest::{Api, ApiError, Doing};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::rejection::JsonRejection;
use higuma_serve::axum::extract::{DefaultBodyLimit, Json, Path, Request, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::Response;
use higuma_serve::axum::routing::{get, post};
use higuma_store::{Consistency, Store, WriteError};
use serde_json::{Value, json};

use super::{Endpoint, drain, request_id, revocations, verify};
use crate::zone_cas::{self, Undone, Unissued};

/// Resources that one answer names; the rest is counted.
const MAX_NAMED: usize = 200;

/// A store's id is 32 digits.
const MAX_BODY: usize = 4 << 10;

/// The global's REST API.
pub(crate) fn router(api: Arc<Api>, endpoint: Endpoint) -> Router {
    let revocations = middleware::from_fn_with_state(endpoint.store.clone(), await_revocations);
    higuma_rest::router(api, zone_routes(endpoint)).layer(revocations)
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
    let names_zone = path.starts_with("/zones/");
    if request.method().is_safe() {
        return Ok(next.run(request).await);
    }
    let before = store.snapshot();
    let response = next.run(request).await;
    let zones_changed = !before.of_kind(Kind::Zone).eq(store.snapshot().of_kind(Kind::Zone));
    if response.status().is_success() && (names_zone || zones_changed) {
        store_revocations(&store).await?;
    }
    Ok(response)
}

async fn store_revocations(store: &Store) -> Result<(), ApiError> {
    zone_cas::store_revocations(store).await.map_err(|why| {
        let why = format!(
            "the change is stored, but the revocation lists are not yet ({why}); the global keeps trying"
        );
        (Doing::RevokeZone, WriteError::Unknown(why)).into()
    })
}

fn zone_routes(endpoint: Endpoint) -> Router {
    Router::new()
        .route("/zones/{name}/_owned", get(owned))
        .route("/zones/{name}/_replace", post(replace))
        .route("/zones/{name}/_rotate-cas", post(rotate_cas))
        .route("/zones/{name}/_revoke", post(revoke))
        .route("/zones/{name}/_drain", post(drain::drain))
        .route("/zones/{name}/_verify", post(verify::verify))
        .route("/zones/{name}/_undrain", post(drain::undrain))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(endpoint)
}

async fn owned(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let read = endpoint.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (Doing::Get, error))?;
    let key = Key::new(Kind::Zone, "", &zone);
    if snapshot.get(&key).is_none() {
        return Err(ApiError::rejected(Doing::Get, Rejection::NotFound(key)));
    }
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", &zone));
    let insight = insight.and_then(|insight| insight.decode::<ZoneInsight>().ok());
    // An insight goes with what it is of, and says nothing more to whoever decides.
    let shown = |resource: &&Resource| resource.key.kind() != Kind::DataplaneInsight;
    let items = owned_by(&snapshot, &zone).filter(shown).take(MAX_NAMED).map(named);
    Ok(Json(json!({
        "zone": zone,
        "online": insight.is_some_and(|insight| insight.is_online()),
        "store": snapshot.cursor(&zone).map(|cursor| cursor.cluster.to_string()),
        "total": owned_by(&snapshot, &zone).filter(shown).count(),
        "items": items.collect::<Vec<_>>(),
    })))
}

fn named(resource: &Resource) -> Value {
    json!({
        "type": resource.key.kind().name(),
        "mesh": resource.key.mesh(),
        "name": resource.display_name(),
    })
}

async fn rotate_cas(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let doing = Doing::RotateCas;
    let read = endpoint.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (doing, error))?;
    let key = Key::new(Kind::Zone, "", &zone);
    if snapshot.get(&key).is_none() {
        return Err(ApiError::rejected(doing, Rejection::NotFound(key)));
    }
    let meshes = zone_cas::rotate(&endpoint.store, &zone).await.map_err(|why| match why {
        Undone::Unwritten(error) => (doing, error).into(),
        Undone::Unissued(why @ Unissued::TooMany { .. }) => {
            ApiError::new(StatusCode::CONFLICT, "Too many CAs", why.to_string())
        }
        Undone::Unissued(why) => {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            ApiError::new(status, "Internal Server Error", why.to_string())
        }
    })?;
    tracing::warn!(zone, ?meshes, "the zone has new CAs");
    Ok(Json(json!({"zone": zone, "meshes": meshes})))
}

/// The body may name one certificate more, by its serial number. The Zone may be deleted already: whoever has its certificate
/// would create it again.
async fn revoke(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
    named: Result<Json<Value>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let doing = Doing::RevokeZone;
    let Json(named) = named.map_err(|why| ApiError::bad_request(why.body_text()))?;
    let serial = match &named["certificate"] {
        Value::Null => None,
        Value::String(serial) if is_serial(serial) => Some(serial.clone()),
        _ => {
            let why = "certificate is a serial number in lower-case hexadecimal";
            return Err(ApiError::bad_request(why));
        }
    };
    let read = endpoint.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (doing, error))?;
    if snapshot.cluster_version() < ClusterVersion::ZONE_CAS {
        let why = "not all nodes are of a version that knows of it: upgrade them first";
        return Err(ApiError::new(StatusCode::CONFLICT, "Not all nodes can do it", why));
    }
    let revocation = revocations::revoke(&snapshot, &zone, serial);
    let (transaction, good_from) = revocation.ok_or_else(|| {
        let why = "too many single certificates of it were revoked: try again in an hour, or without this one";
        ApiError::new(StatusCode::CONFLICT, "No room", why)
    })?;
    endpoint.store.write(&transaction).await.map_err(|error| (doing, error))?;
    tracing::warn!(zone, "the certificates that the zone has are revoked");
    store_revocations(&endpoint.store).await?;
    let stored = endpoint.store.snapshot();
    // Who makes a new certificate upon the answer gets one that is good.
    let left = u64::try_from(good_from.0 - super::now().0).unwrap_or_default();
    tokio::time::sleep(Duration::from_millis(left)).await;
    let known = snapshot.get(&Key::new(Kind::Zone, "", &zone)).is_some();
    Ok(Json(json!({
        "zone": zone,
        "known": known,
        "version": stored.version(),
        "exposedMeshes": zone_cas::exposed_meshes(&stored, &zone),
    })))
}

/// 20 bytes at most (RFC 5280).
fn is_serial(text: &str) -> bool {
    let digit = |c: u8| c.is_ascii_digit() || (b'a'..=b'f').contains(&c);
    (1..=40).contains(&text.len()) && text.bytes().all(digit)
}

/// The body names the store that is given up, as `_owned` says it: another one is left in its place.
async fn replace(
    State(endpoint): State<Endpoint>,
    Path(zone): Path<String>,
    replaced: Result<Json<Value>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let doing = Doing::ReplaceZone;
    let Json(replaced) = replaced.map_err(|why| ApiError::bad_request(why.body_text()))?;
    let store = replaced["store"].as_str().and_then(parse_cluster);
    let store = store.ok_or_else(|| {
        ApiError::bad_request("store is 32 hexadecimal digits, as GET /zones/NAME/_owned says it")
    })?;
    let read = endpoint.store.read(Consistency::Linearizable).await;
    let snapshot = read.map_err(|error| (doing, error))?;
    if !snapshot.is_replaced(&zone, store) {
        let (id, now) = request_id(&snapshot);
        let role = &Role::Global;
        let (strict, disable_mtls, loopback) = (true, false, Loopback::Refused);
        let admission =
            Admission { snapshot: &snapshot, role, id, now, strict, disable_mtls, loopback };
        let admitted = admission.replace_store(&zone, store);
        let admitted = admitted.map_err(|why| ApiError::rejected(doing, why))?;
        if let Some(transaction) = &admitted.transaction {
            endpoint.store.write(transaction).await.map_err(|error| (doing, error))?;
        }
        tracing::warn!(zone, %store, "the zone's control plane is given up for the next that comes");
    }
    Ok(Json(json!({"zone": zone, "replaced": store.to_string()})))
}
