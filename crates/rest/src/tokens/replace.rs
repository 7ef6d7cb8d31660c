//! The replacement of all signing keys in one transaction.
//!
//! Rotating a key and then deleting the old one cannot lock out a stolen administrator token,
//! because it can issue a token of the new key in between.

use axum::extract::{Path, Request, State};
use higuma_api::tokens::ReplacedKeys;
use higuma_model::{Check, ClusterVersion, Operation, Snapshot};
use higuma_tokens::{TokenKind, UserClaims, Validity};
use http::StatusCode;
use serde_json::json;

use super::change::{Change, change};
use super::routes::{ACTION, PathParams, generate_key, internal, next_key_id};
use crate::api::{Shared, now};
use crate::caller::{AUTHENTICATED, Caller};
use crate::error::ApiError;
use crate::response::ApiResponse;

pub(super) async fn replace_keys(
    State(api): Shared,
    Path(params): Path<PathParams>,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    let kind = params.token_kind(&api)?;
    let (parts, _) = request.into_parts();
    let caller = Caller::from_request(&parts);
    let claims = if kind == TokenKind::User { successor_claims(&caller)? } else { None };

    let pem = generate_key().await?;
    let build = |snapshot: &Snapshot| replacement(snapshot, &kind, &pem, claims.as_ref());
    let response = change(&api, &kind, &parts, build).await?;

    let new_token = claims.map(|claims| claims.validity.jti);
    tracing::warn!(?kind, new_token, by = caller.audit_name(), "replaced all signing keys");
    Ok(response)
}

/// Returns the claims of the token that takes the place of the caller's, if it has one.
fn successor_claims(caller: &Caller) -> Result<Option<UserClaims>, ApiError> {
    let Some(token) = caller.token() else { return Ok(None) };

    let validity = Validity::new(now(), 0).map_err(|error| internal(error.to_string()))?;
    let mut groups: Vec<String> = caller.groups.iter().map(ToString::to_string).collect();
    groups.retain(|group| group != AUTHENTICATED);
    Ok(Some(UserClaims {
        name: caller.name.to_string(),
        groups: Some(groups),
        validity: Validity { exp: token.expires_at(), ..validity },
    }))
}

/// Builds the change that makes `pem` the only key, and signs `claims` with it.
fn replacement(
    snapshot: &Snapshot,
    kind: &TokenKind,
    pem: &str,
    claims: Option<&UserClaims>,
) -> Result<Change, ApiError> {
    if snapshot.cluster_version() < ClusterVersion::READ_SETS {
        let detail = "not all nodes support replacing the keys in one step; upgrade them first";
        return Err(ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail));
    }

    let own_ids = kind.signing_key_ids(snapshot);
    let kid = next_key_id(&own_ids)?;
    let mut deleted = kind.kuma_key_ids(snapshot);
    deleted.extend(own_ids.iter().map(u32::to_string));

    let mut operations = Vec::new();
    for old in &deleted {
        for key in kind.key_secrets(old) {
            if snapshot.get(&key).is_some() {
                operations.push(Operation::Delete(key));
            }
        }
    }
    operations.extend(kind.key_drafts(&kid, pem).into_iter().map(Operation::Put));

    let token = claims.map(|claims| higuma_tokens::sign(claims, &kid, pem.as_bytes()));
    let token = token.transpose().map_err(|error| internal(error.to_string()))?;

    // A key that is created concurrently must not survive.
    let secret = kind.signing_key_secret(&kid);
    let no_new_key = Check::list_unchanged(snapshot, secret.kind(), secret.mesh());
    let body = json!(ReplacedKeys { kid, deleted, token });
    Ok(Change::new(operations, StatusCode::CREATED, body).with_check(no_new_key))
}
