//! HTTP API for agents: fetching the Envoy bootstrap, reporting application health and leaving the
//! mesh.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use higuma_api::enforcement::LIMITS_CONNECTIONS_KEY;
use higuma_api::query::{Query, parse};
use higuma_api::rejection::NOT_REGISTERED;
use higuma_model::labels::GRACE_SECONDS;
use higuma_model::spec::SERVICE_TAG;
use higuma_model::{
    Document, Key, Kind, MAX_RESOURCE_BYTES, Rejection, Resource, UniqueKeys, Violation,
};
use higuma_rest::{Action, ApiError};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{DefaultBodyLimit, Extension, FromRequest as _, Request, State};
use higuma_serve::axum::http::{HeaderMap, StatusCode};
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::{IntoResponse, Response};
use higuma_serve::axum::routing::post;
use higuma_serve::{Json, JsonRejection};
use higuma_xds::{BootstrapRequest, ProxyKind, bootstrap};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::progress::Delivery;
use crate::query;
use crate::replica::authn::{AuthnError, Principal, RequestAuth};
use crate::replica::connected::{RegisterError, check_instance};
use crate::replica::degraded;
use crate::replica::handshake::{
    AdmissionError, BIND_OUTBOUNDS_KEY, DOCUMENT_KEY, INSTANCE_KEY, METRICS_KEY, check_admission,
};
use crate::replica::health::{self, InboundHealth, check_report};
use crate::replica::limits::{self, Caller};
use crate::replica::revoked;
use crate::replica::verified::{VerifiedProxy, VerifyError};
use crate::start::not_ready;
use crate::zone::Zone;

/// Fits the largest document, which JSON escaping may double, and the surrounding fields.
const MAX_BODY: usize = 2 * MAX_RESOURCE_BYTES + (64 << 10);

/// Maximum length of a resource name.
const MAX_NAME_BYTES: usize = 253;

/// Timeout for a request, including its body. Longer than [`LEAVE_TIMEOUT`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum time a leaving proxy waits for other proxies to stop routing to it.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(4500);
/// Interval between a leaving proxy's checks of the callers that are not connected.
const CALLER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The response to a bootstrap request without an `instance`, which is what `kuma-dp` sends.
const KUMA_DP: &str = "missing field `instance`. This is a Higuma control plane, which kuma-dp cannot \
    use: start the proxy with `higuma dp run`. See docs/guides/migrate-from-kuma.md";

pub(crate) fn router(zone: Arc<Zone>) -> Router {
    Router::new()
        .route("/bootstrap", post(serve_bootstrap))
        .route("/leave", post(leave))
        .route("/unmirrored", post(unmirrored))
        .route("/drained", post(drained))
        .route("/replicas", post(replicas))
        .route("/health", post(health))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(middleware::from_fn_with_state(zone.clone(), limits::charge))
        .layer(middleware::from_fn(enforce_timeout))
        .layer(middleware::map_response_with_state(zone.clone(), degraded::mark))
        .with_state(zone)
}

/// Times out slow requests, such as a body that never ends.
async fn enforce_timeout(request: Request, next: Next) -> Response {
    match tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            let detail = format!("the request took longer than {} s", REQUEST_TIMEOUT.as_secs());
            ApiError::new(StatusCode::REQUEST_TIMEOUT, "Request timeout", detail).into_response()
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BootstrapBody {
    instance: String,
    dataplane: Option<UniqueKeys>,
    #[serde(alias = "zoneEgress")]
    zone_ingress: Option<UniqueKeys>,
    admin_address: IpAddr,
    admin_port: u16,
    /// Control plane addresses as seen from the proxy.
    control_planes: Vec<String>,
    /// Whether `.mesh` VIPs are routed to the proxy's own host.
    #[serde(default)]
    bind_outbounds: bool,
    /// The agent's metrics address. Older agents omit it.
    #[serde(default)]
    metrics: Option<SocketAddr>,
    #[serde(default)]
    version: Value,
}

/// Each takes about 4 KiB while the response is built.
const MAX_CONTROL_PLANES: usize = 64;

async fn serve_bootstrap(
    State(zone): State<Arc<Zone>>,
    auth: RequestAuth,
    headers: HeaderMap,
    Extension(caller): Extension<Arc<Caller>>,
    request: Request,
) -> Result<Json<Value>, ApiError> {
    if !zone.start.is_open() {
        return Err(not_ready());
    }
    let caught_up = zone.catch_up().await;
    caught_up
        .map_err(|error| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Not ready", error))?;

    // A parsed body can take a hundred times its size, so nothing waits after this.
    let request = Json::<BootstrapBody>::from_request(request, &()).await;
    let Json(request) = request.map_err(|error| match error {
        JsonRejection::Invalid(_) if error.to_string().contains("`instance`") => {
            ApiError::bad_request(KUMA_DP)
        }
        error => ApiError::bad_request(error.to_string()),
    })?;
    check_instance(&request.instance).map_err(ApiError::bad_request)?;
    let Some(UniqueKeys(value)) = request.dataplane.xor(request.zone_ingress) else {
        return Err(ApiError::bad_request(
            "exactly one of dataplane, zoneIngress and zoneEgress is required",
        ));
    };
    let text = value.to_string();
    let document =
        Document::parse(value).map_err(|violations| ApiError::invalid(Action::Put, violations))?;
    caller.record_rejection(&zone, &document);
    admit(&zone, &auth, &document, &request.instance)?;
    if request.control_planes.len() > MAX_CONTROL_PLANES {
        return Err(ApiError::bad_request(format!(
            "controlPlanes has more than {MAX_CONTROL_PLANES} addresses"
        )));
    }
    let control_planes: Vec<(String, u16)> = request
        .control_planes
        .iter()
        .map(|address| host_and_port(address))
        .collect::<Result<_, _>>()?;
    if control_planes.is_empty() {
        return Err(ApiError::bad_request("controlPlanes is empty"));
    }
    let mut metadata = BTreeMap::from([
        (DOCUMENT_KEY.to_owned(), text),
        (INSTANCE_KEY.to_owned(), request.instance),
        (LIMITS_CONNECTIONS_KEY.to_owned(), "supported".to_owned()),
        ("version".to_owned(), request.version.to_string()),
    ]);
    if request.bind_outbounds {
        metadata.insert(BIND_OUTBOUNDS_KEY.to_owned(), "true".to_owned());
    }
    metadata.extend(request.metrics.map(|address| (METRICS_KEY.to_owned(), address.to_string())));
    let service = first_service(&document);
    let response = bootstrap(&BootstrapRequest {
        kind: ProxyKind::of(document.kind),
        mesh: document.mesh,
        name: document.name,
        service,
        zone: zone.name.to_string(),
        admin: (request.admin_address, request.admin_port),
        control_planes,
        control_plane_uris: zone.uris.clone(),
        ca_pem: (zone.ca_pem)(),
        token: auth.token.map(|token| format!("Bearer {token}")),
        metadata,
    });
    Ok(Json(with_revocations(response, &zone, &headers)))
}

/// Adds revoked certificates, but only for agents that send `higuma-time`. An older `dp` passes the
/// response to Envoy unchanged, and Envoy rejects unknown fields.
fn with_revocations(mut bootstrap: Value, zone: &Zone, headers: &HeaderMap) -> Value {
    if headers.contains_key("higuma-time") {
        bootstrap["revokedCertificates"] = json!(revoked::serials(zone));
    }
    bootstrap
}

/// Applies the checks that the proxy's stream will have to pass.
fn admit(
    zone: &Zone,
    auth: &RequestAuth,
    document: &Document,
    instance: &str,
) -> Result<(), ApiError> {
    // A running proxy that nothing waits for must close its inbounds, because it would miss every denial.
    let not_admitted = |error: ApiError| match zone.store.snapshot().get(&document.key()) {
        Some(_) => error,
        None => error.with_clause(NOT_REGISTERED),
    };

    let proxy = VerifiedProxy::verify(zone, auth, document).map_err(|error| match error {
        VerifyError::Unauthenticated(error) => unauthenticated(&error, &document.key()),
        VerifyError::Invalid(violations) => {
            not_admitted(ApiError::invalid(Action::Put, violations))
        }
        VerifyError::Pod(error) => {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Pod not ready", error.to_string())
        }
    })?;
    let document = &proxy.document().unpack();
    check_admission(zone, document).map_err(|error| match error {
        // This title makes the agent wait for the mesh.
        AdmissionError::Rejected(Rejection::MeshNotFound(_)) => {
            ApiError::new(StatusCode::NOT_FOUND, "Mesh not found", error.to_string())
        }
        AdmissionError::Rejected(error) => not_admitted(ApiError::rejected(Action::Put, error)),
        AdmissionError::Full(_) => not_admitted(ApiError::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "Insufficient storage",
            error.to_string(),
        )),
    })?;
    zone.admit(&proxy, instance).map_err(|error| {
        tracing::warn!(proxy = %document.key(), reason = %error, "proxy rejected");
        conflict(&error)
    })?;
    Ok(())
}

fn conflict(error: &RegisterError) -> ApiError {
    let (status, title) = match error {
        RegisterError::Degraded => (StatusCode::SERVICE_UNAVAILABLE, "Degraded"),
        _ => (StatusCode::CONFLICT, "Conflict"),
    };
    ApiError::new(status, title, error.to_string())
}

/// Returns the first service of a proxy.
fn first_service(document: &Document) -> String {
    let networking = document.spec.get("networking");
    let inbound = networking.and_then(|networking| networking["inbound"].get(0));
    let gateway = networking.and_then(|networking| networking.get("gateway"));
    let tags = inbound.or(gateway).and_then(|entry| entry.get("tags"));
    let service = tags.and_then(|tags| tags[SERVICE_TAG].as_str());
    service.unwrap_or_default().to_owned()
}

fn host_and_port(address: &str) -> Result<(String, u16), ApiError> {
    let invalid = || {
        let reason = format!("{address:?} is not HOST:PORT");
        let violation = Violation { field: "controlPlanes".to_owned(), reason };
        ApiError::invalid(Action::Put, vec![violation])
    };
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaveRequest {
    mesh: String,
    name: String,
    instance: String,
    /// Whether `confirmed` must also cover the callers that are not connected to this zone.
    #[serde(default)]
    confirm_all: bool,
}

#[derive(Deserialize)]
struct ReplicasRequest {
    mesh: String,
    name: String,
}

/// Lists the addresses of the zone's replicas, so that an agent can discover them.
async fn replicas(
    State(zone): State<Arc<Zone>>,
    auth: RequestAuth,
    request: Result<Json<ReplicasRequest>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(request) = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let key = validated_key(&request.mesh, &request.name, "")?;
    Principal::authenticate(&zone, &auth, &key).map_err(|error| unauthenticated(&error, &key))?;
    let (control_planes, complete) = match &zone.replicas {
        Some(replicas) => replicas.addresses(&zone.store),
        None => (Vec::new(), true),
    };
    Ok(Json(json!({
        "controlPlanes": control_planes,
        "complete": complete,
        "mirrored": zone.mirroring.is_active(),
        "revokedCertificates": revoked::serials(&zone),
        "revokedBefore": revoked::before(&zone),
    })))
}

/// Removes a proxy from the mesh. The response has `confirmed` once the zone's other proxies have applied that.
/// It has `pending` if the removal is not even stored yet, as during an election.
async fn leave(
    State(zone): State<Arc<Zone>>,
    auth: RequestAuth,
    request: Result<Json<LeaveRequest>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(request) = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let key = validated_key(&request.mesh, &request.name, &request.instance)?;
    let caller = authorize(&zone, &auth, &key)?;

    // A successor may register the name again.
    let stored_version = || zone.store.snapshot().get(&key).map(|stored| stored.modified_at);
    let registration = stored_version();
    if !zone.connected.leave(&caller, &request.instance) {
        let detail = format!("this process has no open stream for {key}");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "Not found", detail));
    }

    let deadline = Instant::now() + LEAVE_TIMEOUT;
    let mut confirmed = wait_for_proxies(&zone, &key, |stored| stored.is_none()).await;
    if confirmed && request.confirm_all {
        let reachable = wait_for_other_callers(&zone, key.mesh());
        confirmed = tokio::time::timeout_at(deadline, reachable).await.is_ok();
    }

    let pending = registration.is_some() && stored_version() == registration;
    tracing::info!(proxy = %key, confirmed, "proxy left");
    let mirrored = zone.mirroring.is_active();
    Ok(Json(json!({"confirmed": confirmed, "pending": pending, "mirrored": mirrored})))
}

/// Responds once Kuma has no mirror of a leaving proxy.
async fn unmirrored(
    State(zone): State<Arc<Zone>>,
    auth: RequestAuth,
    request: Result<Json<LeaveRequest>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(request) = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let key = validated_key(&request.mesh, &request.name, &request.instance)?;
    authorize(&zone, &auth, &key)?;
    let done = tokio::time::timeout(LEAVE_TIMEOUT, zone.wait_unmirrored(&key, &request.instance));
    Ok(Json(json!({"confirmed": done.await.is_ok()})))
}

/// Responds once no proxy of the zone sends new requests to this one, which a pod's application
/// waits for before it terminates.
async fn drained(
    State(zone): State<Arc<Zone>>,
    auth: RequestAuth,
    request: Result<Json<ReplicasRequest>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(request) = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let key = validated_key(&request.mesh, &request.name, "")?;
    authorize(&zone, &auth, &key)?;
    let confirmed = wait_for_proxies(&zone, &key, |stored| {
        stored.is_none_or(|stored| health::stored_report(stored).iter().all(|it| !it.ready))
    });
    let confirmed = confirmed.await;

    let snapshot = zone.store.snapshot();
    let label = snapshot.get(&key).and_then(|stored| stored.labels.get(GRACE_SECONDS));
    let grace_seconds = label.and_then(|seconds| seconds.parse::<u32>().ok());
    Ok(Json(json!({"confirmed": confirmed, "graceSeconds": grace_seconds})))
}

/// Waits until the stored proxy meets a condition, and the zone's other proxies have applied that.
/// Returns false after [`LEAVE_TIMEOUT`].
async fn wait_for_proxies(
    zone: &Zone,
    key: &Key,
    is_met: impl Fn(Option<&Resource>) -> bool,
) -> bool {
    let applied = async {
        let mut snapshots = zone.store.watch();
        let met = snapshots.wait_for(|snapshot| is_met(snapshot.get(key).map(AsRef::as_ref))).await;
        let version = met.map(|snapshot| snapshot.version());
        if let Ok(version) = version {
            zone.wait_all_applied(version, key).await;
        }
    };
    tokio::time::timeout(LEAVE_TIMEOUT, applied).await.is_ok()
}

/// Waits until no proxy of the zone is silent, and the global can pass the zone's changes on to other zones.
async fn wait_for_other_callers(zone: &Arc<Zone>, mesh: &str) {
    let mut attempts = tokio::time::interval(CALLER_POLL_INTERVAL);
    loop {
        attempts.tick().await;
        if Delivery::from_zone(zone).has_silent_proxy(mesh) {
            continue;
        }

        let snapshot = zone.store.snapshot();
        let mut ingresses = snapshot.of_kind(Kind::ZoneIngress);
        let has_ingress = ingresses.any(|ingress| ingress.owner == zone.role.owner());
        if !has_ingress || zone.global.get().is_none() {
            return;
        }
        if parse(query::answer(zone, &Query::Uploaded).await) == Ok(true) {
            return;
        }
    }
}

/// Builds a proxy's key. Lengths are limited because the values are kept in memory.
fn validated_key(mesh: &str, name: &str, instance: &str) -> Result<Key, ApiError> {
    check_instance(instance).map_err(ApiError::bad_request)?;
    if mesh.len().max(name.len()) > MAX_NAME_BYTES {
        return Err(ApiError::bad_request("mesh or proxy name is too long"));
    }
    Ok(Key::proxy(mesh, name))
}

/// Authenticates a caller that acts for a proxy. Its credential must cover what is stored under that name.
fn authorize(zone: &Zone, auth: &RequestAuth, key: &Key) -> Result<Principal, ApiError> {
    let caller =
        Principal::authenticate(zone, auth, key).map_err(|error| unauthenticated(&error, key))?;
    if !caller.covers_stored(&zone.store.snapshot()) {
        let detail = RegisterError::NotCovered(key.clone()).to_string();
        return Err(ApiError::new(StatusCode::FORBIDDEN, "Forbidden", detail));
    }
    Ok(caller)
}

fn unauthenticated(error: &AuthnError, key: &Key) -> ApiError {
    // The key may still be on its way from the global. That title makes the agent retry.
    let title = if error.is_key_unknown() { "Signing key not known" } else { "Unauthenticated" };
    ApiError::new(StatusCode::UNAUTHORIZED, title, error.with_hint(key))
}

#[derive(Deserialize)]
struct HealthRequest {
    mesh: String,
    name: String,
    instance: String,
    inbounds: Vec<InboundHealth>,
}

/// Records an agent's application health report, which may arrive before Envoy's stream opens.
async fn health(
    State(zone): State<Arc<Zone>>,
    auth: RequestAuth,
    request: Result<Json<HealthRequest>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    let Json(request) = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let key = validated_key(&request.mesh, &request.name, &request.instance)?;
    let caller = authorize(&zone, &auth, &key)?;
    check_report(&request.inbounds).map_err(ApiError::bad_request)?;
    let report = request.inbounds.into();
    zone.connected.report(&caller, &request.instance, &report).map_err(|error| conflict(&error))?;
    Ok(Json(json!({})))
}
