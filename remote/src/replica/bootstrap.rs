//! What a proxy's process says over HTTP: it asks for the bootstrap of its Envoy, tells how its applications
//! are, and leaves the mesh.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::SERVICE_TAG;
use higuma_model::{Document, Key, MAX_RESOURCE_BYTES, Rejection, UniqueKeys, Violation};
use higuma_rest::{ApiError, Doing};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::rejection::JsonRejection;
use higuma_serve::axum::extract::{DefaultBodyLimit, Extension, Json, Request, State};
use higuma_serve::axum::http::{HeaderMap, StatusCode};
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::{IntoResponse, Response};
use higuma_serve::axum::routing::post;
use higuma_tokens::BadToken;
use higuma_xds::{BootstrapRequest, ProxyKind, bootstrap};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::replica::degraded;
use crate::replica::health::{InboundHealth, check_report};
use crate::replica::introduction::{
    BIND_OUTBOUNDS_KEY, DOCUMENT_KEY, INSTANCE_KEY, Inadmissible, METRICS_KEY, admissible,
    proxy_key,
};
use crate::replica::limits::{self, Caller};
use crate::replica::live::{Taken, check_instance};
use crate::replica::proof::{Principal, Shown, Unproven};
use crate::replica::revoked;
use crate::replica::verified::{Unverified, VerifiedProxy};
use crate::start::too_early;
use crate::zone::Zone;

/// A document of the largest size as a JSON string, which may double it, and what is around it.
const MAX_BODY: usize = 2 * MAX_RESOURCE_BYTES + (64 << 10);

/// The longest name of a resource.
const MAX_NAME_BYTES: usize = 253;

/// How long a request may take, its body included. Longer than [`LEAVE_LIMIT`].
const REQUEST_LIMIT: Duration = Duration::from_secs(15);

/// How long a leaving proxy waits until the others have stopped calling it.
const LEAVE_LIMIT: Duration = Duration::from_millis(4500);

pub(crate) fn router(zone: Arc<Zone>) -> Router {
    Router::new()
        .route("/bootstrap", post(answer))
        .route("/leave", post(leave))
        .route("/replicas", post(replicas))
        .route("/health", post(health))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(middleware::from_fn_with_state(zone.clone(), limits::charge))
        .layer(middleware::from_fn(in_time))
        .layer(middleware::map_response_with_state(zone.clone(), degraded::mark))
        .with_state(zone)
}

/// Gives up on a caller that sends its body forever.
async fn in_time(request: Request, next: Next) -> Response {
    match tokio::time::timeout(REQUEST_LIMIT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            let detail = format!("the request took longer than {} s", REQUEST_LIMIT.as_secs());
            ApiError::new(StatusCode::REQUEST_TIMEOUT, "Request timeout", detail).into_response()
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Asked {
    instance: String,
    dataplane: Option<UniqueKeys>,
    zone_ingress: Option<UniqueKeys>,
    admin_address: IpAddr,
    admin_port: u16,
    /// As the proxy reaches them.
    control_planes: Vec<String>,
    /// The addresses of `.mesh` names lead to the proxy's host itself.
    #[serde(default)]
    bind_outbounds: bool,
    /// Where the proxy's process has metrics; none: it is of an older version.
    #[serde(default)]
    metrics: Option<SocketAddr>,
    #[serde(default)]
    version: Value,
}

async fn answer(
    State(zone): State<Arc<Zone>>,
    shown: Shown,
    headers: HeaderMap,
    Extension(caller): Extension<Arc<Caller>>,
    asked: Result<Json<Asked>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(asked) = asked.map_err(|why| ApiError::bad_request(why.body_text()))?;
    check_instance(&asked.instance).map_err(ApiError::bad_request)?;
    if !zone.start.has_begun() {
        return Err(too_early());
    }
    let caught_up = zone.catch_up().await;
    caught_up.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Not ready", why))?;
    let (kind, value) = match (asked.dataplane, asked.zone_ingress) {
        (Some(UniqueKeys(value)), None) => (ProxyKind::Sidecar, value),
        (None, Some(UniqueKeys(value))) => (ProxyKind::Ingress, value),
        _ => {
            return Err(ApiError::bad_request(
                "exactly one of dataplane and zoneIngress is needed",
            ));
        }
    };
    let text = value.to_string();
    let document = Document::parse(value).map_err(|wrong| ApiError::invalid(Doing::Put, wrong))?;
    caller.record_rejection(&zone, &document);
    admit(&zone, &shown, &document, &asked.instance)?;
    let control_planes: Vec<(String, u16)> = asked
        .control_planes
        .iter()
        .map(|address| host_and_port(address))
        .collect::<Result<_, _>>()?;
    if control_planes.is_empty() {
        return Err(ApiError::bad_request("controlPlanes is empty"));
    }
    let mut metadata = BTreeMap::from([
        (DOCUMENT_KEY.to_owned(), text),
        (INSTANCE_KEY.to_owned(), asked.instance),
        ("version".to_owned(), asked.version.to_string()),
    ]);
    if asked.bind_outbounds {
        metadata.insert(BIND_OUTBOUNDS_KEY.to_owned(), "true".to_owned());
    }
    metadata.extend(asked.metrics.map(|at| (METRICS_KEY.to_owned(), at.to_string())));
    let service = service_of(&document);
    let response = bootstrap(&BootstrapRequest {
        kind,
        mesh: document.mesh,
        name: document.name,
        service,
        zone: zone.name.to_string(),
        admin: (asked.admin_address, asked.admin_port),
        control_planes,
        control_plane_uris: zone.uris.clone(),
        ca_pem: (zone.ca_pem)(),
        token: shown.token.map(|token| format!("Bearer {token}")),
        metadata,
    });
    Ok(Json(with_revocations(response, &zone, &headers)))
}

/// Only for agents, which send `higuma-time`. An earlier `dp` passes the response to Envoy
/// unchanged, and Envoy rejects unknown fields.
fn with_revocations(mut bootstrap: Value, zone: &Zone, headers: &HeaderMap) -> Value {
    if headers.contains_key("higuma-time") {
        bootstrap["revokedCertificates"] = json!(revoked::serials(zone));
    }
    bootstrap
}

/// Applies the checks that the proxy's stream will have to pass.
fn admit(zone: &Zone, shown: &Shown, document: &Document, instance: &str) -> Result<(), ApiError> {
    let proxy = VerifiedProxy::verify(zone, shown, document).map_err(|why| match why {
        Unverified::Unauthenticated(why) => unauthenticated(&why, &document.key()),
        Unverified::Invalid(violations) => ApiError::invalid(Doing::Put, violations),
    })?;
    admissible(zone, document).map_err(|why| match why {
        // The proxy waits for its mesh, told by this title.
        Inadmissible::Rejected(Rejection::MeshNotFound(_)) => {
            ApiError::new(StatusCode::NOT_FOUND, "Mesh not found", why.to_string())
        }
        Inadmissible::Rejected(why) => ApiError::rejected(Doing::Put, why),
        Inadmissible::Full(_) => {
            ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "No room", why.to_string())
        }
    })?;
    zone.admit(&proxy, instance).map_err(|taken| {
        tracing::warn!(proxy = %document.key(), why = %taken, "proxy refused");
        conflict(&taken)
    })?;
    Ok(())
}

fn conflict(taken: &Taken) -> ApiError {
    let (status, title) = match taken {
        Taken::Degraded => (StatusCode::SERVICE_UNAVAILABLE, "Degraded"),
        _ => (StatusCode::CONFLICT, "Conflict"),
    };
    ApiError::new(status, title, taken.to_string())
}

/// The first service that the proxy stands for.
fn service_of(document: &Document) -> String {
    let networking = document.spec.get("networking");
    let inbound = networking.and_then(|networking| networking["inbound"].get(0));
    let gateway = networking.and_then(|networking| networking.get("gateway"));
    let tags = inbound.or(gateway).and_then(|place| place.get("tags"));
    let service = tags.and_then(|tags| tags[SERVICE_TAG].as_str());
    service.unwrap_or_default().to_owned()
}

fn host_and_port(address: &str) -> Result<(String, u16), ApiError> {
    let wrong = || {
        let reason = format!("{address:?} is not HOST:PORT");
        let violation = Violation { field: "controlPlanes".to_owned(), reason };
        ApiError::invalid(Doing::Put, vec![violation])
    };
    let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
    let port = port.parse().map_err(|_| wrong())?;
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

#[derive(Deserialize)]
struct Leaving {
    mesh: String,
    name: String,
    instance: String,
}

#[derive(Deserialize)]
struct Asking {
    mesh: String,
    name: String,
}

/// Where a proxy finds the zone's control planes, besides those that it was given.
async fn replicas(
    State(zone): State<Arc<Zone>>,
    shown: Shown,
    asking: Result<Json<Asking>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(asking) = asking.map_err(|why| ApiError::bad_request(why.body_text()))?;
    let key = known_by(&asking.mesh, &asking.name, "")?;
    Principal::authenticate(&zone, &shown, &key).map_err(|why| unauthenticated(&why, &key))?;
    let (control_planes, complete) = match &zone.replicas {
        Some(replicas) => replicas.addresses(&zone.store),
        None => (Vec::new(), true),
    };
    Ok(Json(json!({
        "controlPlanes": control_planes,
        "complete": complete,
        "revokedCertificates": revoked::serials(&zone),
        "revokedBefore": revoked::before(&zone),
    })))
}

/// Takes a proxy out of the mesh and answers when its peers in the zone have followed.
async fn leave(
    State(zone): State<Arc<Zone>>,
    shown: Shown,
    leaving: Result<Json<Leaving>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(leaving) = leaving.map_err(|why| ApiError::bad_request(why.body_text()))?;
    let key = known_by(&leaving.mesh, &leaving.name, &leaving.instance)?;
    let caller = authorize(&zone, &shown, &key)?;
    if !zone.live.leave(&caller, &leaving.instance) {
        let detail = format!("no stream of this process holds {key}");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "Not found", detail));
    }
    let gone = async {
        let mut snapshots = zone.store.watch();
        let gone = snapshots.wait_for(|snapshot| snapshot.get(&key).is_none()).await;
        let version = gone.map(|snapshot| snapshot.version());
        if let Ok(version) = version {
            zone.all_run(version, &key).await;
        }
    };
    let confirmed = tokio::time::timeout(LEAVE_LIMIT, gone).await.is_ok();
    tracing::info!(proxy = %key, confirmed, "proxy leaves");
    Ok(Json(json!({"confirmed": confirmed})))
}

/// The key of a proxy that will be remembered.
fn known_by(mesh: &str, name: &str, instance: &str) -> Result<Key, ApiError> {
    check_instance(instance).map_err(ApiError::bad_request)?;
    if mesh.len().max(name.len()) > MAX_NAME_BYTES {
        return Err(ApiError::bad_request("no proxy has so long a name"));
    }
    Ok(proxy_key(mesh, name))
}

/// Authenticates a caller that acts for a proxy. Its credential must cover what is stored under that name.
fn authorize(zone: &Zone, shown: &Shown, key: &Key) -> Result<Principal, ApiError> {
    let caller =
        Principal::authenticate(zone, shown, key).map_err(|why| unauthenticated(&why, key))?;
    if !caller.covers_stored(&zone.store.snapshot()) {
        let detail = Taken::NotCovered(key.clone()).to_string();
        return Err(ApiError::new(StatusCode::FORBIDDEN, "Forbidden", detail));
    }
    Ok(caller)
}

fn unauthenticated(why: &Unproven, key: &Key) -> ApiError {
    let title = match why {
        // The key may still be on its way from the global. This title makes the agent retry.
        Unproven::Bad(BadToken::UnknownKey(_)) => "Signing key not known",
        _ => "Unauthenticated",
    };
    ApiError::new(StatusCode::UNAUTHORIZED, title, why.advice(key))
}

#[derive(Deserialize)]
struct Applications {
    mesh: String,
    name: String,
    instance: String,
    inbounds: Vec<InboundHealth>,
}

/// Takes what a proxy's process knows of its applications; before its Envoy's stream, too.
async fn health(
    State(zone): State<Arc<Zone>>,
    shown: Shown,
    said: Result<Json<Applications>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(said) = said.map_err(|why| ApiError::bad_request(why.body_text()))?;
    let key = known_by(&said.mesh, &said.name, &said.instance)?;
    let caller = authorize(&zone, &shown, &key)?;
    check_report(&said.inbounds).map_err(ApiError::bad_request)?;
    let report = said.inbounds.into();
    zone.live.report(&caller, &said.instance, &report).map_err(|taken| conflict(&taken))?;
    Ok(Json(json!({})))
}
