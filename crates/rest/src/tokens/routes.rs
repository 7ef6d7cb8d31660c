//! Token administration: `/tokens/user` for users, `/tokens/zone` for ingresses and
//! `/tokens/dataplane/{mesh}` for proxies.
//!
//! ```text
//! POST   /tokens/user             {"name", "groups", "validFor"} → the token, as text
//! POST   /tokens/dataplane        {"mesh", "name", "tags", "workload", "validFor"} → the token, as text
//! POST   /tokens/zone             {"zone", "scope", "validFor"} → the token, as text
//! GET    …/signing-keys           lists the key IDs and marks the active key
//! POST   …/signing-keys           generates a new active key
//! DELETE …/signing-keys/{kid}     deletes an old key, which invalidates its tokens
//! POST   …/_replace-keys          replaces all keys with a new one, which invalidates all tokens
//! PUT    …/kuma-keys              replaces the public keys of Kuma's dataplane tokens
//! GET    …/revocations            lists the revoked token IDs
//! PUT    …/revocations/{id}       revokes a token
//! DELETE …/revocations/{id}       removes a revocation
//! ```

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::routing::{delete, get, post, put};
use higuma_model::{Operation, Role, Snapshot, Violation};
use higuma_store::Consistency;
use higuma_tokens::{MAX_REVOKED, TokenKind, is_token_id};
use http::StatusCode;
use http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use super::change::{Change, change, mesh};
use super::issue::{dataplane_token, user_token, zone_token};
use super::kuma::put_kuma_keys;
use super::replace::replace_keys;
use crate::api::{Api, Shared};
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::response::ApiResponse;

pub(super) const ACTION: Action = Action::Tokens;

pub(crate) fn router(api: Arc<Api>) -> Router {
    let keys_and_revocations = Router::new()
        .route("/signing-keys", get(signing_keys).post(rotate))
        .route("/signing-keys/{kid}", delete(delete_key))
        .route("/_replace-keys", post(replace_keys))
        .route("/revocations", get(revocations))
        .route("/revocations/{id}", put(revoke).delete(restore));
    Router::new()
        .route("/tokens/user", post(user_token))
        .route("/tokens/dataplane", post(dataplane_token))
        .route("/tokens/zone", post(zone_token))
        .route("/tokens/dataplane/{mesh}/kuma-keys", put(put_kuma_keys))
        .nest("/tokens/{family}", keys_and_revocations.clone())
        .nest("/tokens/dataplane/{mesh}", keys_and_revocations)
        .with_state(api)
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct PathParams {
    /// The token kind, for paths without a mesh.
    #[serde(default)]
    family: String,
    #[serde(default)]
    mesh: Option<String>,
    #[serde(default)]
    kid: String,
    #[serde(default)]
    id: String,
}

impl PathParams {
    /// Like [`Self::token_kind`], but a zone also shows its copy of what the global manages.
    fn readable_kind(&self, api: &Api) -> Result<TokenKind, ApiError> {
        self.mesh
            .as_deref()
            .map_or_else(|| self.token_kind(api), |mesh| Ok(TokenKind::dataplane(mesh)))
    }

    pub(super) fn token_kind(&self, api: &Api) -> Result<TokenKind, ApiError> {
        match (&self.mesh, &*self.family) {
            (Some(mesh), _) => dataplane_token_kind(api, mesh),
            (None, "user") => Ok(TokenKind::User),
            (None, "zone") => issuing_zone(api).map(|_| TokenKind::Zone),
            (None, family) => Err(ApiError::no_route(&format!("/tokens/{family}"))),
        }
    }
}

/// Returns the zone for which this control plane issues ingress tokens.
pub(super) fn issuing_zone(api: &Api) -> Result<&str, ApiError> {
    api.role.zone().map(|zone| &**zone).ok_or_else(|| {
        let detail = "zone tokens are managed by the zone control plane: send the request there";
        ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail)
    })
}

/// Returns the token kind for a mesh's proxies, if this control plane manages those tokens.
pub(super) fn dataplane_token_kind(api: &Api, mesh: &str) -> Result<TokenKind, ApiError> {
    if let Role::Zone(zone) = &api.role {
        let detail = format!(
            "dataplane tokens are managed by the global control plane: send the request \
             there; zone {zone} only verifies them"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail));
    }
    Ok(TokenKind::dataplane(mesh))
}

/// Returns the active signing key, generating the first one on demand.
pub(super) async fn signing_key(
    api: &Api,
    kind: &TokenKind,
    parts: &Parts,
) -> Result<(String, Vec<u8>), ApiError> {
    let read = api.store.read(Consistency::Linearizable).await;
    let mut snapshot = read.map_err(|error| (ACTION, error))?;
    if kind.signing_key_ids(&snapshot).is_empty() {
        new_key(api, kind, parts, |keys| keys.is_empty()).await?;
        snapshot = api.store.snapshot();
    }
    // A token must not obtain another from a key that was created after its own revocation.
    Caller::from_request(parts).require_valid_token(&snapshot)?;

    let missing = || internal("the signing key was deleted concurrently".to_owned());
    let kid = kind.signing_key_ids(&snapshot).pop().ok_or_else(missing)?.to_string();
    let pem = kind.signing_key(&snapshot, &kid).ok_or_else(missing)?.to_vec();
    Ok((kid, pem))
}

/// Generates a private key as PEM.
pub(super) async fn generate_key() -> Result<String, ApiError> {
    let generated = tokio::task::spawn_blocking(higuma_tokens::generate).await;
    let generated = generated.map_err(|error| internal(error.to_string()))?;
    generated.map_err(|error| internal(error.to_string()))
}

/// Returns the ID that follows `ids`, which are in ascending order.
pub(super) fn next_key_id(ids: &[u32]) -> Result<String, ApiError> {
    let newest = ids.last().copied().unwrap_or(0);
    match newest.checked_add(1) {
        Some(next) => Ok(next.to_string()),
        None => Err(ApiError::bad_request("there are too many signing keys")),
    }
}

/// Generates the next signing key if `is_needed` holds for the existing key IDs.
async fn new_key(
    api: &Api,
    kind: &TokenKind,
    parts: &Parts,
    is_needed: impl Fn(&[u32]) -> bool,
) -> Result<ApiResponse, ApiError> {
    let pem = generate_key().await?;
    change(api, kind, parts, |snapshot| {
        let keys = kind.signing_key_ids(snapshot);
        if !is_needed(&keys) {
            return Ok(Change::none(json!({"kid": keys.last().map(u32::to_string)})));
        }
        let kid = next_key_id(&keys)?;
        let parts = kind.key_drafts(&kid, &pem).into_iter().map(Operation::Put);
        Ok(Change::new(parts.collect(), StatusCode::CREATED, json!({"kid": kid})))
    })
    .await
}

async fn signing_keys(
    State(api): Shared,
    Path(params): Path<PathParams>,
) -> Result<ApiResponse, ApiError> {
    let kind = params.readable_kind(&api)?;
    let snapshot = api.store.read(Consistency::Linearizable).await.map_err(|e| (ACTION, e))?;
    mesh(&snapshot, &kind)?;
    let keys = kind.public_key_ids(&snapshot);
    let newest = keys.last().copied();
    let to_json = |kid: &u32| json!({"kid": kid.to_string(), "signs": Some(*kid) == newest});
    let imported =
        kind.kuma_key_ids(&snapshot).into_iter().map(|kid| json!({"kid": kid, "signs": false}));
    Ok(list_response(&snapshot, imported.chain(keys.iter().map(to_json)).collect()))
}

async fn rotate(
    State(api): Shared,
    Path(params): Path<PathParams>,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    new_key(&api, &params.token_kind(&api)?, &request.into_parts().0, |_| true).await
}

async fn delete_key(
    State(api): Shared,
    Path(params): Path<PathParams>,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    let (kind, kid) = (params.token_kind(&api)?, params.kid);
    let parts = request.into_parts().0;
    let caller = Caller::from_request(&parts);
    change(&api, &kind, &parts, |snapshot| {
        if kind.signing_key(snapshot, &kid).is_none() && !kind.kuma_key_ids(snapshot).contains(&kid)
        {
            let detail = "Signing Key not found";
            return Err(ApiError::new(StatusCode::NOT_FOUND, ACTION.title(), detail));
        }
        if kind.signing_key_ids(snapshot).last().is_some_and(|newest| newest.to_string() == kid) {
            let detail = format!("signing key {kid} is the active key: generate a new one first");
            return Err(ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail));
        }
        if kind == TokenKind::User && caller.token().is_some_and(|token| token.kid() == Some(&*kid))
        {
            let detail = format!(
                "deleting signing key {kid} would invalidate the token of this request: \
                 issue a new token with `higuma generate user-token`, and retry with it"
            );
            return Err(ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail));
        }
        let stored = kind.key_secrets(&kid).into_iter().filter(|key| snapshot.get(key).is_some());
        let parts = stored.map(Operation::Delete);
        Ok(Change::new(parts.collect(), StatusCode::OK, json!({})))
    })
    .await
}

async fn revocations(
    State(api): Shared,
    Path(params): Path<PathParams>,
) -> Result<ApiResponse, ApiError> {
    let kind = params.readable_kind(&api)?;
    let snapshot = api.store.read(Consistency::Linearizable).await.map_err(|e| (ACTION, e))?;
    mesh(&snapshot, &kind)?;
    Ok(list_response(&snapshot, kind.revoked(&snapshot).map(Value::from).collect()))
}

async fn revoke(
    State(api): Shared,
    Path(params): Path<PathParams>,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    let (kind, id) = (params.token_kind(&api)?, normalize_id(&params.id));
    let is_certificate =
        matches!(kind, TokenKind::Dataplane { .. }) && parse_serial(&params.id).is_some();
    if !is_token_id(&id) && !is_certificate {
        let reason = format!(
            "invalid token ID {id:?}: expected an ID such as \
             0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11, or serial=HEX for a proxy's certificate; no token was revoked"
        );
        return Err(ApiError::invalid(ACTION, vec![violation("id", &reason)]));
    }
    update_revocations(&api, &kind, &request.into_parts().0, |ids| {
        if ids.contains(&id) {
            return Ok(false);
        }
        if ids.len() >= MAX_REVOKED {
            let detail = format!(
                "the limit of {MAX_REVOKED} revoked tokens is reached: generate a new \
                 signing key, and delete the old one"
            );
            return Err(ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail));
        }
        ids.push(id.clone());
        Ok(true)
    })
    .await
}

async fn restore(
    State(api): Shared,
    Path(params): Path<PathParams>,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    let id = normalize_id(&params.id);
    update_revocations(&api, &params.token_kind(&api)?, &request.into_parts().0, |ids| {
        let before = ids.len();
        ids.retain(|revoked| normalize_id(revoked) != id);
        Ok(ids.len() < before)
    })
    .await
}

/// Updates the revocation list. `update` returns whether it changed the list.
async fn update_revocations(
    api: &Api,
    kind: &TokenKind,
    parts: &Parts,
    update: impl Fn(&mut Vec<String>) -> Result<bool, ApiError>,
) -> Result<ApiResponse, ApiError> {
    change(api, kind, parts, |snapshot| {
        let mut ids = kind.revoked(snapshot).map(str::to_owned).collect();
        if !update(&mut ids)? {
            return Ok(Change::none(json!({})));
        }
        let list = Operation::Put(kind.revocations_draft(&ids));
        Ok(Change::new(vec![list], StatusCode::OK, json!({})))
    })
    .await
}

fn normalize_id(id: &str) -> String {
    parse_serial(id).unwrap_or_else(|| id.replace(':', "").to_ascii_lowercase())
}

/// Parses a serial number, which tools print in either case, with or without colons and leading zeros.
///
/// Those of `higuma generate dataplane-tls` have 20 bytes. A shorter one could be a mistyped UUID, so it needs
/// OpenSSL's prefix `serial=`.
fn parse_serial(id: &str) -> Option<String> {
    let id = id.replace(':', "").to_ascii_lowercase();
    let explicit = id.strip_prefix("serial=");
    let digits = explicit.unwrap_or(&id).trim_start_matches('0');

    let min_digits = if explicit.is_some() { 1 } else { 33 };
    let is_serial = (min_digits..=40).contains(&digits.len())
        && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_serial.then(|| "0".repeat(digits.len() % 2) + digits)
}

fn list_response(snapshot: &Snapshot, items: Vec<Value>) -> ApiResponse {
    let body = json!({"total": items.len(), "items": items});
    let (status, version) = (StatusCode::OK, snapshot.version());
    ApiResponse { status, version, modified_at: None, body, replayed: false }
}

pub(super) fn internal(detail: String) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error", detail)
}

pub(super) fn violation(field: &str, reason: &str) -> Violation {
    Violation { field: field.to_owned(), reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_serial_number_needs_a_prefix() {
        assert_eq!(parse_serial("serial=00:0A:1B").as_deref(), Some("0a1b"));
        assert_eq!(parse_serial(&"ab".repeat(16)), None);
    }

    #[test]
    fn leading_zeros_do_not_change_a_serial_number() {
        let rest = "dd8507155e073e8c00b382268bbee21e499b";
        assert_eq!(normalize_id(&format!("00:A0:{rest}")), format!("a0{rest}"));
        assert_eq!(normalize_id(&format!("1a0{rest}")), format!("01a0{rest}"));

        let token_id = "007f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11";
        assert_eq!(normalize_id(token_id), token_id);
    }
}
