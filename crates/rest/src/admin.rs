//! Cluster admin operations. Any node accepts them, and the leader executes them.

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use higuma_store::KeyRotation;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::{Api, Shared};
use crate::body;
use crate::error::{Action, ApiError};
use crate::response::ApiResponse;

/// `POST /_cluster/leader`: transfers leadership.
pub(crate) async fn leader(State(api): Shared, request: Request) -> Response {
    if request.method() != Method::POST {
        return method_not_allowed(request.method(), "POST").into_response();
    }
    transfer(&api, request).await.into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferRequest {
    /// The new leader; by default the most up-to-date node.
    to: Option<u64>,
}

async fn transfer(api: &Api, request: Request) -> Result<ApiResponse, ApiError> {
    let TransferRequest { to } = read_body(request).await?;
    let before = api.store.leader();
    let leader = api.store.transfer_leader(to).await?;
    Ok(respond(api, json!({"leader": leader, "before": before})))
}

/// `POST /_cluster/secrets-key`: re-encrypts all secrets with this node's first configured key.
pub(crate) async fn secrets_key(State(api): Shared, request: Request) -> Response {
    if request.method() != Method::POST {
        return method_not_allowed(request.method(), "POST").into_response();
    }
    rotate(&api, request).await.into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RotateRequest {}

async fn rotate(api: &Api, request: Request) -> Result<ApiResponse, ApiError> {
    let RotateRequest {} = read_body(request).await?;
    let KeyRotation { key, previous_key, secrets, pending, unreachable } =
        api.store.rotate_secrets_key().await?;
    let body = json!({
        "key": key.to_string(),
        "before": previous_key.map(|key| key.to_string()),
        "secrets": secrets,
        "unsettled": pending,
        "silent": unreachable,
    });
    Ok(respond(api, body))
}

/// `POST /_cluster/members`: adds a joining node as a learner.
pub(crate) async fn members(State(api): Shared, request: Request) -> Response {
    if request.method() != Method::POST {
        return method_not_allowed(request.method(), "POST").into_response();
    }
    add(&api, request).await.into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddRequest {
    id: u64,
    /// `host:port` of its Raft endpoint.
    address: String,
    /// The member to replace, whose address the new node may reuse.
    replaces: Option<u64>,
}

async fn add(api: &Api, request: Request) -> Result<ApiResponse, ApiError> {
    let AddRequest { id, address, replaces } = read_body(request).await?;
    api.store.add_learner(id, &address, replaces).await?;
    Ok(respond(api, json!({"id": id, "address": address, "role": "learner"})))
}

/// `POST /_cluster/members/N/vote`: promotes a learner that has caught up.
pub(crate) async fn vote(State(api): Shared, Path(id): Path<String>, request: Request) -> Response {
    if request.method() != Method::POST {
        return method_not_allowed(request.method(), "POST").into_response();
    }
    promote(&api, &id, request).await.into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PromoteRequest {
    /// The member to remove in the same change.
    replaces: Option<u64>,
}

async fn promote(api: &Api, id: &str, request: Request) -> Result<ApiResponse, ApiError> {
    let id = parse_node_id(id)?;
    let PromoteRequest { replaces } = read_body(request).await?;
    api.store.promote(id, replaces).await?;
    Ok(respond(api, json!({"id": id, "replaced": replaces})))
}

/// `DELETE /_cluster/members/N`: removes a member.
pub(crate) async fn member(
    State(api): Shared,
    Path(id): Path<String>,
    request: Request,
) -> Response {
    if request.method() != Method::DELETE {
        return method_not_allowed(request.method(), "DELETE").into_response();
    }
    remove(&api, &id).await.into_response()
}

async fn remove(api: &Api, id: &str) -> Result<ApiResponse, ApiError> {
    let id = parse_node_id(id)?;
    api.store.remove(id).await?;
    Ok(respond(api, json!({"id": id})))
}

fn parse_node_id(id: &str) -> Result<u64, ApiError> {
    id.parse().map_err(|_| ApiError::bad_request(format!("invalid node ID {id:?}")))
}

/// Reads and decodes a JSON request body.
async fn read_body<T: DeserializeOwned>(request: Request) -> Result<T, ApiError> {
    let (parts, body) = request.into_parts();
    body::require_json(&parts.headers)?;
    let body = body::json(&body::read(body).await?)?;
    serde_json::from_value(body)
        .map_err(|error| ApiError::bad_request(format!("invalid request body: {error}")))
}

fn method_not_allowed(method: &Method, allowed: &str) -> ApiError {
    ApiError::not_allowed(format!("{method} is not supported here; use {allowed}"))
}

fn respond(api: &Api, body: Value) -> ApiResponse {
    let version = api.store.snapshot().version();
    ApiResponse { status: StatusCode::OK, version, modified_at: None, body, replayed: false }
}

impl From<higuma_store::AdminError> for ApiError {
    fn from(error: higuma_store::AdminError) -> Self {
        use higuma_store::AdminError;
        let status = match error {
            AdminError::Rejected(_) | AdminError::NoSecretsKey(_) => StatusCode::CONFLICT,
            AdminError::NoLeader(_) => StatusCode::SERVICE_UNAVAILABLE,
            AdminError::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, Action::Admin.title(), error.to_string())
    }
}
