//! Authentication and authorization middleware for all requests.

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use higuma_api::User;
use higuma_model::Snapshot;
use higuma_serve::Permit;
use higuma_store::Consistency;
use http::StatusCode;
use http::request::Parts;

use crate::api::{Api, Shared, now};
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::index::LIMITED_USER;
use crate::permission::{RequiredPermission, Rule};
use crate::response::ApiResponse;
use crate::shares::off_workers;
use crate::{body, cluster, local_admin, routes, tokens};

/// Total bytes of in-flight requests from token users, and the minimum charge per request. Together
/// they match the store's limits of 64 MiB and 1,024 pending writes.
pub(crate) const REQUEST_BUDGET: usize = 64 << 20;
const MIN_CHARGE: usize = 64 << 10;

pub(crate) async fn guard(State(api): Shared, request: Request, next: Next) -> Response {
    serve(&api, request, next).await.unwrap_or_else(IntoResponse::into_response)
}

async fn serve(api: &Api, request: Request, next: Next) -> Result<Response, ApiError> {
    let (mut parts, mut body) = request.into_parts();
    let caller = authenticate(api, &parts).await?;
    authorize(&caller, &parts)?;
    let _permit = charge(api, &caller, &parts, &body)?;

    let check = RevocationCheck::for_request(&caller, &parts);
    if check == RevocationCheck::BeforeHandler {
        // A client that holds back the body must not be able to outlast a revocation.
        body = Body::from(body::read(body).await?);
        let read = api.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (Action::Authenticate, error))?;
        caller.require_valid_token(&snapshot)?;
    }

    parts.extensions.insert(caller.clone());
    let is_read = parts.method.is_safe();
    let is_admin_query = caller.is_admin() && is_read && !reads_one_resource(&parts);
    let handler = next.run(Request::from_parts(parts, body));
    let response = if is_admin_query {
        // Tenants and zones decide how much there is to list or check.
        off_workers(handler).await
    } else if caller.is_admin() || caller.is_anonymous() {
        handler.await
    } else {
        let handler = LIMITED_USER.scope(caller.name.clone(), handler);
        if is_read {
            api.slots.shares.read(&caller.name, handler).await?
        } else {
            api.slots.shares.write(&caller.name, handler).await
        }
    };

    if check == RevocationCheck::AfterHandler {
        caller.require_valid_token(&api.store.snapshot())?;
    }
    Ok(response)
}

fn reads_one_resource(request: &Parts) -> bool {
    let found = routes::find(&request.method, request.uri.path());
    found.is_some_and(|(route, params)| matches!(route.rule, Rule::Read) && params.name.is_some())
}

/// When a token is checked again. It is verified against this node's state, which may lack a
/// revocation that another node has already acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RevocationCheck {
    /// The caller has no token, or the request is an optimistic write, whose attempts each check it.
    Skip,
    /// After a linearizable read of its own.
    BeforeHandler,
    /// Against a state that is at least as new as the one that the handler read.
    AfterHandler,
}

impl RevocationCheck {
    fn for_request(caller: &Caller, parts: &Parts) -> Self {
        if caller.token().is_none() {
            return Self::Skip;
        }
        if parts.method.is_safe() {
            return Self::AfterHandler;
        }

        let rule = routes::find(&parts.method, parts.uri.path()).map(|(route, _)| route.rule);
        match rule {
            Some(Rule::Put | Rule::Delete | Rule::AnyWrite) => Self::Skip,
            _ => Self::BeforeHandler,
        }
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
    if caller.is_anonymous() || caller.is_local_admin() {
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
async fn authenticate(api: &Api, parts: &Parts) -> Result<Caller, ApiError> {
    if let Some(token) = tokens::bearer_token(&parts.headers)?
        && token.starts_with(local_admin::TOKEN_PREFIX)
    {
        return local_admin::authenticate(api, parts, token);
    }

    if let Some(watcher) = &api.kubernetes
        && let Some(token) = tokens::bearer_token(&parts.headers)?
        && let Some(verified) = watcher.verify_account(token, now())
    {
        let token = verified.map_err(|error| ApiError::unauthenticated(error.to_string()))?;
        return Ok(Caller::from_service_account(token));
    }

    let verify = |state: &Snapshot| tokens::caller(&parts.headers, state, now());
    let local = api.store.snapshot();
    let mut verified = verify(&local);

    // Another node may have created the key just now. Without a quorum, the token is rejected.
    if verified.is_err()
        && tokens::has_unknown_key(&parts.headers, &local, now())
        && let Ok(current) = api.store.read(Consistency::Linearizable).await
    {
        verified = verify(&current);
    }

    let mut caller = match verified? {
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
             `higuma` with --token-file, HIGUMA_TOKEN or a context. On the control plane's \
             own host, you can instead run `higuma` as root or as the control plane's user",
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
