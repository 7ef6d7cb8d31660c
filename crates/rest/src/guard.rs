//! Authentication and authorization middleware for all requests.

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use higuma_api::User;
use higuma_serve::Permit;
use http::StatusCode;
use http::request::Parts;

use crate::api::{Api, Shared, now};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::permission::RequiredPermission;
use crate::response::ApiResponse;
use crate::{body, cluster, tokens};

/// Total bytes of in-flight requests from token users, and the minimum charge per request. Together
/// they match the store's limits of 64 MiB and 1,024 pending writes.
pub(crate) const REQUEST_BUDGET: usize = 64 << 20;
const MIN_CHARGE: usize = 64 << 10;

pub(crate) async fn guard(State(api): Shared, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    match authenticate(&api, &parts).and_then(|caller| authorize(&caller, &parts).map(|()| caller))
    {
        Ok(caller) => {
            let _permit = match charge(&api, &caller, &parts, &body) {
                Ok(permit) => permit,
                Err(error) => return error.into_response(),
            };
            parts.extensions.insert(caller);
            next.run(Request::from_parts(parts, body)).await
        }
        Err(error) => error.into_response(),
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

/// Identifies the caller. A token takes precedence over a loopback address.
fn authenticate(api: &Api, parts: &Parts) -> Result<Caller, ApiError> {
    let token_caller =
        tokens::caller(&parts.headers, &api.store.snapshot(), now(), api.localhost_is_admin)?;
    let mut caller = match token_caller {
        Some(caller) => caller,
        None if api.localhost_is_admin => Caller::from_address(parts),
        None => Caller::anonymous(),
    };
    caller.bind(api.roles.borrow().clone());
    Ok(caller)
}

/// The caller of a long-lived request, and the permission that it requires.
pub(crate) struct StreamAuth {
    caller: Caller,
    required: RequiredPermission,
}

impl StreamAuth {
    pub(crate) fn from_request(request: &Parts) -> Self {
        Self {
            caller: Caller::from_request(request),
            required: RequiredPermission::for_request(&request.method, &request.uri),
        }
    }

    /// Returns the reason if the caller has lost access through an invalid token or changed roles.
    pub(crate) fn recheck(&mut self, api: &Api) -> Option<String> {
        if let Err(reason) = self.caller.revalidate(&api.store.snapshot(), now()) {
            return Some(reason.to_string());
        }
        self.caller.bind(api.roles.borrow().clone());
        let reason = self.required.missing(&self.caller)?;
        Some(format!("user {:?} {reason}", self.caller.name))
    }
}

fn authorize(caller: &Caller, parts: &Parts) -> Result<(), ApiError> {
    match RequiredPermission::for_request(&parts.method, &parts.uri).missing(caller) {
        None => Ok(()),
        Some(_) if caller.is_anonymous() => Err(ApiError::unauthenticated(
            "a user token is required, sent as \"Authorization: Bearer TOKEN\": an \
             administrator can issue one with `higuma generate user-token`; pass it to \
             `higuma` with --token-file, HIGUMA_TOKEN or a context",
        )),
        Some(reason) => Err(ApiError::forbidden(caller, reason)),
    }
}

/// `GET /who-am-i`, as in Kuma.
pub(crate) async fn who_am_i(State(api): Shared, request: Request) -> ApiResponse {
    let caller = Caller::from_request(&request.into_parts().0);
    let groups = caller.groups.iter().map(ToString::to_string).collect();
    cluster::respond(&api, User { name: caller.name.to_string(), groups })
}
