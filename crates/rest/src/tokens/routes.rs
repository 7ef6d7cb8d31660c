//! What administrators do with tokens: of users under `/tokens/user`, of a zone's ingresses under
//! `/tokens/zone`, of a mesh's proxies under `/tokens/dataplane/{mesh}`.
//!
//! ```text
//! POST   /tokens/user             {"name", "groups", "validFor"} → the token, as text
//! POST   /tokens/dataplane        {"mesh", "name", "tags", "workload", "validFor"} → the token, as text
//! POST   /tokens/zone             {"zone", "scope", "validFor"} → the token, as text
//! GET    …/signing-keys           their numbers, and which one signs
//! POST   …/signing-keys           a new one, which signs from now on
//! DELETE …/signing-keys/{kid}     an old one: its tokens are worth nothing any more
//! GET    …/revocations            ids of tokens
//! PUT    …/revocations/{id}       the token is worth nothing any more
//! DELETE …/revocations/{id}
//! ```

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::routing::{delete, get, post, put};
use higuma_model::{Operation, Role, Snapshot, Violation};
use higuma_store::Consistency;
use higuma_tokens::{Family, MAX_REVOKED};
use http::StatusCode;
use http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use super::change::{Change, change, mesh};
use super::issue::{dataplane_token, user_token, zone_token};
use crate::answer::Answer;
use crate::api::{Api, Shared};
use crate::caller::Caller;
use crate::error::{ApiError, Doing};

pub(super) const DOING: Doing = Doing::Tokens;

pub(crate) fn router(api: Arc<Api>) -> Router {
    let keys_and_revocations = Router::new()
        .route("/signing-keys", get(signing_keys).post(rotate))
        .route("/signing-keys/{kid}", delete(delete_key))
        .route("/revocations", get(revocations))
        .route("/revocations/{id}", put(revoke).delete(restore));
    Router::new()
        .route("/tokens/user", post(user_token))
        .route("/tokens/dataplane", post(dataplane_token))
        .route("/tokens/zone", post(zone_token))
        .nest("/tokens/{family}", keys_and_revocations.clone())
        .nest("/tokens/dataplane/{mesh}", keys_and_revocations)
        .with_state(api)
}

/// What a path names.
#[derive(Debug, Default, Deserialize)]
struct Named {
    /// Where there is no mesh.
    #[serde(default)]
    family: String,
    #[serde(default)]
    mesh: Option<String>,
    #[serde(default)]
    kid: String,
    #[serde(default)]
    id: String,
}

impl Named {
    fn family(&self, api: &Api) -> Result<Family, ApiError> {
        match (&self.mesh, &*self.family) {
            (Some(mesh), _) => of_proxies(api, mesh),
            (None, "user") => Ok(Family::User),
            (None, "zone") => of_ingresses(api).map(|_| Family::Zone),
            (None, family) => Err(ApiError::no_route(&format!("/tokens/{family}"))),
        }
    }
}

/// The zone whose ingresses have their tokens from here.
pub(super) fn of_ingresses(api: &Api) -> Result<&str, ApiError> {
    api.role.zone().map(|zone| &**zone).ok_or_else(|| {
        let detail =
            "the tokens of a zone's ingresses are looked after at its control plane: ask there";
        ApiError::new(StatusCode::CONFLICT, DOING.title(), detail)
    })
}

/// The family of a mesh's proxies, where it is looked after.
pub(super) fn of_proxies(api: &Api, mesh: &str) -> Result<Family, ApiError> {
    if let Role::Zone(zone) = &api.role {
        let detail = format!(
            "tokens of proxies are looked after at the global control plane: ask there, and zone {zone} \
             judges them"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, DOING.title(), detail));
    }
    Ok(Family::dataplane(mesh))
}

/// The key that signs; the first is drawn when it is needed for the first time.
pub(super) async fn signing_key(
    api: &Api,
    family: &Family,
    parts: &Parts,
) -> Result<(String, Vec<u8>), ApiError> {
    let newest = |snapshot: &Snapshot| {
        let kid = family.signing_keys(snapshot).pop()?.to_string();
        let pem = family.signing_key(snapshot, &kid)?.to_vec();
        Some((kid, pem))
    };
    let snapshot = api.store.read(Consistency::Linearizable).await.map_err(|e| (DOING, e))?;
    if let Some(found) = newest(&snapshot) {
        return Ok(found);
    }
    new_key(api, family, parts, |keys| keys.is_empty()).await?;
    let missing = || internal("the signing key was deleted meanwhile".to_owned());
    newest(&api.store.snapshot()).ok_or_else(missing)
}

/// Draws the next key if the ones that there are ask for it.
async fn new_key(
    api: &Api,
    family: &Family,
    parts: &Parts,
    wanted: impl Fn(&[u32]) -> bool,
) -> Result<Answer, ApiError> {
    let pem = tokio::task::spawn_blocking(higuma_tokens::generate).await;
    let pem = pem.map_err(|error| internal(error.to_string()))?;
    let pem = pem.map_err(|error| internal(error.to_string()))?;
    change(api, family, parts, |snapshot| {
        let keys = family.signing_keys(snapshot);
        if !wanted(&keys) {
            return Ok(Change::none(json!({"kid": keys.last().map(u32::to_string)})));
        }
        let kid = keys.last().map_or(Some(1), |newest| newest.checked_add(1));
        let kid = kid.ok_or_else(|| ApiError::bad_request("there are too many signing keys"))?;
        let kid = kid.to_string();
        let parts = family.drafts_of_key(&kid, &pem).into_iter().map(Operation::Put);
        Ok(Change::of(parts.collect(), StatusCode::CREATED, json!({"kid": kid})))
    })
    .await
}

async fn signing_keys(State(api): Shared, Path(named): Path<Named>) -> Result<Answer, ApiError> {
    let family = named.family(&api)?;
    let snapshot = api.store.read(Consistency::Linearizable).await.map_err(|e| (DOING, e))?;
    mesh(&snapshot, &family)?;
    let keys = family.signing_keys(&snapshot);
    let newest = keys.last().copied();
    let one = |kid: &u32| json!({"kid": kid.to_string(), "signs": Some(*kid) == newest});
    Ok(listed(&snapshot, keys.iter().map(one).collect()))
}

async fn rotate(
    State(api): Shared,
    Path(named): Path<Named>,
    request: Request,
) -> Result<Answer, ApiError> {
    new_key(&api, &named.family(&api)?, &request.into_parts().0, |_| true).await
}

async fn delete_key(
    State(api): Shared,
    Path(named): Path<Named>,
    request: Request,
) -> Result<Answer, ApiError> {
    let (family, kid) = (named.family(&api)?, named.kid);
    let parts = request.into_parts().0;
    let caller = Caller::of(&parts);
    change(&api, &family, &parts, |snapshot| {
        if family.signing_key(snapshot, &kid).is_none() {
            let detail = "Signing Key not found";
            return Err(ApiError::new(StatusCode::NOT_FOUND, DOING.title(), detail));
        }
        if family.signing_keys(snapshot).last().is_some_and(|newest| newest.to_string() == kid) {
            let detail = format!("signing key {kid} is the one that signs: make a new one first");
            return Err(ApiError::new(StatusCode::CONFLICT, DOING.title(), detail));
        }
        if family == Family::User && caller.token().is_some_and(|token| token.kid() == Some(&*kid)) {
            let detail = format!(
                "signing key {kid} signed the token that you ask with, which would be worth nothing: \
                 make a new one with `higuma generate user-token`, and ask with that"
            );
            return Err(ApiError::new(StatusCode::CONFLICT, DOING.title(), detail));
        }
        let parts = family.parts_of_key(&kid).into_iter().map(Operation::Delete);
        Ok(Change::of(parts.collect(), StatusCode::OK, json!({})))
    })
    .await
}

async fn revocations(State(api): Shared, Path(named): Path<Named>) -> Result<Answer, ApiError> {
    let family = named.family(&api)?;
    let snapshot = api.store.read(Consistency::Linearizable).await.map_err(|e| (DOING, e))?;
    mesh(&snapshot, &family)?;
    Ok(listed(&snapshot, family.revoked(&snapshot).map(Value::from).collect()))
}

async fn revoke(
    State(api): Shared,
    Path(named): Path<Named>,
    request: Request,
) -> Result<Answer, ApiError> {
    let (family, id) = (named.family(&api)?, as_listed(&named.id));
    let by_certificate = matches!(family, Family::Dataplane { .. }) && is_serial(&id);
    if !is_identity(&id) && !by_certificate {
        let reason = format!(
            "{id:?} is no token's id, such as 0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11: no token was revoked"
        );
        return Err(ApiError::invalid(DOING, vec![violation("id", &reason)]));
    }
    list(&api, &family, &request.into_parts().0, |ids| {
        if ids.contains(&id) {
            return Ok(false);
        }
        if ids.len() >= MAX_REVOKED {
            let detail = format!(
                "{MAX_REVOKED} tokens are revoked: make a new signing key, and delete the old one"
            );
            return Err(ApiError::new(StatusCode::CONFLICT, DOING.title(), detail));
        }
        ids.push(id.clone());
        Ok(true)
    })
    .await
}

async fn restore(
    State(api): Shared,
    Path(named): Path<Named>,
    request: Request,
) -> Result<Answer, ApiError> {
    let id = as_listed(&named.id);
    list(&api, &named.family(&api)?, &request.into_parts().0, |ids| {
        let before = ids.len();
        ids.retain(|known| *known != id);
        Ok(ids.len() < before)
    })
    .await
}

/// Changes the list of revoked tokens; `alter` says whether it is another one then.
async fn list(
    api: &Api,
    family: &Family,
    parts: &Parts,
    alter: impl Fn(&mut Vec<String>) -> Result<bool, ApiError>,
) -> Result<Answer, ApiError> {
    change(api, family, parts, |snapshot| {
        let mut ids = family.revoked(snapshot).map(str::to_owned).collect();
        if !alter(&mut ids)? {
            return Ok(Change::none(json!({})));
        }
        let list = Operation::Put(family.draft_of_revocations(&ids));
        Ok(Change::of(vec![list], StatusCode::OK, json!({})))
    })
    .await
}

/// An id as the list has it. `openssl` writes the serial numbers of certificates in upper case, and some tools with colons.
fn as_listed(id: &str) -> String {
    id.replace(':', "").to_ascii_lowercase()
}

/// Whether it has the form of the ids that tokens have here, and in Kuma: a UUID.
fn is_identity(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(at, c)| match at {
            8 | 13 | 18 | 23 => c == b'-',
            _ => matches!(c, b'0'..=b'9' | b'a'..=b'f'),
        })
}

/// Whether it is the serial number of a certificate of `higuma generate dataplane-tls`: 20 bytes, less zeros at the
/// beginning. A UUID without its dashes is shorter.
fn is_serial(text: &str) -> bool {
    (34..=40).contains(&text.len()) && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'))
}

fn listed(snapshot: &Snapshot, items: Vec<Value>) -> Answer {
    let body = json!({"total": items.len(), "items": items});
    let (status, version) = (StatusCode::OK, snapshot.version());
    Answer { status, version, modified_at: None, body, replayed: false }
}

pub(super) fn internal(why: String) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error", why)
}

pub(super) fn violation(field: &str, reason: &str) -> Violation {
    Violation { field: field.to_owned(), reason: reason.to_owned() }
}
