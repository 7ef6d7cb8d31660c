//! Cluster admin operations. Any node accepts them, and the leader executes them.

use higuma_api::cluster::{AddRequest, EmptyRequest, PromoteRequest, TransferRequest};
use higuma_store::KeyRotation;
use http::StatusCode;
use serde_json::json;

use crate::body::parse;
use crate::cluster::respond;
use crate::error::{Action, ApiError};
use crate::response::ApiResponse;
use crate::routes::Call;

/// Transfers leadership.
pub(crate) async fn transfer(Call { api, parts, body, .. }: Call) -> Result<ApiResponse, ApiError> {
    let TransferRequest { to } = parse(&parts, body).await?;
    let before = api.store.leader();
    let leader = api.store.transfer_leader(to).await?;
    Ok(respond(&api, json!({"leader": leader, "before": before})))
}

/// Re-encrypts all secrets with this node's first configured key.
pub(crate) async fn rotate(Call { api, parts, body, .. }: Call) -> Result<ApiResponse, ApiError> {
    let EmptyRequest {} = parse(&parts, body).await?;
    let KeyRotation { key, previous_key, secrets, pending, unreachable } =
        api.store.rotate_secrets_key().await?;
    let body = json!({
        "key": key.to_string(),
        "before": previous_key.map(|key| key.to_string()),
        "secrets": secrets,
        "unsettled": pending,
        "silent": unreachable,
    });
    Ok(respond(&api, body))
}

/// Adds a joining node as a learner.
pub(crate) async fn add(Call { api, parts, body, .. }: Call) -> Result<ApiResponse, ApiError> {
    let AddRequest { id, address, replaces } = parse(&parts, body).await?;
    api.store.add_learner(id, &address, replaces).await?;
    Ok(respond(&api, json!({"id": id, "address": address, "role": "learner"})))
}

/// Promotes a learner that has caught up.
pub(crate) async fn promote(
    Call { api, params, parts, body }: Call,
) -> Result<ApiResponse, ApiError> {
    let id = parse_node_id(params.name())?;
    let PromoteRequest { replaces } = parse(&parts, body).await?;
    let voters = api.store.promote(id, replaces).await?;
    Ok(respond(&api, json!({"id": id, "replaced": replaces, "voters": voters})))
}

pub(crate) async fn remove(Call { api, params, .. }: Call) -> Result<ApiResponse, ApiError> {
    let id = parse_node_id(params.name())?;
    let voters = api.store.remove(id).await?;
    Ok(respond(&api, json!({"id": id, "voters": voters})))
}

fn parse_node_id(id: &str) -> Result<u64, ApiError> {
    id.parse().map_err(|_| ApiError::bad_request(format!("invalid node ID {id:?}")))
}

impl From<higuma_store::AdminError> for ApiError {
    fn from(error: higuma_store::AdminError) -> Self {
        use higuma_store::AdminError;
        let status = match error {
            AdminError::Rejected(_) | AdminError::NoSecretsKey(_) => StatusCode::CONFLICT,
            AdminError::NoLeader(_) | AdminError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            AdminError::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::new(status, Action::Admin.title(), error.to_string())
    }
}
