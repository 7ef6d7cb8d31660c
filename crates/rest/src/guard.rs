//! What every request passes first: who asks, and whether they may.

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use higuma_serve::Permit;
use http::StatusCode;
use http::request::Parts;
use serde_json::json;

use crate::answer::Answer;
use crate::api::{Api, Shared, now};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::needs::Needs;
use crate::{body, cluster, tokens};

/// Bytes of requests that users with tokens may have in progress, and the least that a request is
/// charged. Together they match the store's limits of 64 MiB and 1,024 pending writes.
pub(crate) const REQUEST_BUDGET: usize = 64 << 20;
const MIN_CHARGE: usize = 64 << 10;

pub(crate) async fn guard(State(api): Shared, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    match who(&api, &parts).and_then(|caller| may(&caller, &parts).map(|()| caller)) {
        Ok(caller) => {
            let _permit = match charge(&api, &caller, &parts, &body) {
                Ok(permit) => permit,
                Err(error) => return error.into_response(),
            };
            parts.extensions.insert(caller);
            next.run(Request::from_parts(parts, body)).await
        }
        Err(refused) => refused.into_response(),
    }
}

/// Counts the connection and the request against the caller's shares. The local administrator's
/// requests are not limited, and no body is read for an anonymous caller.
fn charge(
    api: &Api,
    caller: &Caller,
    parts: &Parts,
    body: &Body,
) -> Result<Option<Permit>, ApiError> {
    if !caller.is_anonymous() {
        higuma_serve::http::authenticated(&parts.extensions, &caller.name);
    }
    if caller.token().is_none() {
        return Ok(None);
    }
    api.credentials.record(caller);
    let length = body.size_hint().upper().and_then(|length| usize::try_from(length).ok());
    let bytes = length.unwrap_or(usize::MAX).clamp(MIN_CHARGE, body::MAX_BODY);
    api.slots.requests.try_acquire(&caller.name, bytes).map(Some).ok_or_else(|| {
        let detail =
            format!("user {:?} has too many requests in progress; retry later", caller.name);
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Too many requests", detail)
    })
}

/// A token counts wherever it comes from: a caller on this host who shows one is who it says.
fn who(api: &Api, parts: &Parts) -> Result<Caller, ApiError> {
    let shown =
        tokens::caller(&parts.headers, &api.store.snapshot(), now(), api.localhost_is_admin)?;
    let mut caller = match shown {
        Some(caller) => caller,
        None if api.localhost_is_admin => Caller::by_address(parts),
        None => Caller::anonymous(),
    };
    caller.bind(api.roles.borrow().clone());
    Ok(caller)
}

/// Who is answered for longer than a request takes, and what they need for it.
pub(crate) struct Listener {
    caller: Caller,
    needs: Needs,
}

impl Listener {
    pub(crate) fn of(request: &Parts) -> Self {
        Self { caller: Caller::of(request), needs: Needs::of(&request.method, &request.uri) }
    }

    /// Why they may not listen any more: their token ended, or their roles changed.
    pub(crate) fn lost(&mut self, api: &Api) -> Option<String> {
        if let Err(why) = self.caller.is_known(&api.store.snapshot(), now()) {
            return Some(why.to_string());
        }
        self.caller.bind(api.roles.borrow().clone());
        let why = self.needs.missing(&self.caller)?;
        Some(format!("user {:?} {why}", self.caller.name))
    }
}

fn may(caller: &Caller, parts: &Parts) -> Result<(), ApiError> {
    match Needs::of(&parts.method, &parts.uri).missing(caller) {
        None => Ok(()),
        Some(_) if caller.is_anonymous() => Err(ApiError::unauthenticated(
            "this needs a user token, sent as \"Authorization: Bearer TOKEN\": an administrator \
             makes one with `higuma generate user-token`, and `higuma` sends it by --token-file, \
             HIGUMA_TOKEN or its context",
        )),
        Some(why) => Err(ApiError::forbidden(caller, why)),
    }
}

/// `GET /who-am-i`, as in Kuma.
pub(crate) async fn who_am_i(State(api): Shared, request: Request) -> Answer {
    let caller = Caller::of(&request.into_parts().0);
    let groups: Vec<&str> = caller.groups.iter().map(|group| &**group).collect();
    cluster::answer(&api, json!({"name": *caller.name, "groups": groups}))
}
