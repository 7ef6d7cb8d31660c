//! Audit metadata stored with a write: the user, source address and reason.

use higuma_model::{Origin, Violation};
use higuma_serve::Peer;
use http::HeaderName;
use http::request::Parts;

use crate::api::Api;
use crate::caller::Caller;
use crate::error::{Action, ApiError};

/// Header with the caller's reason, in UTF-8.
const REASON: HeaderName = HeaderName::from_static("higuma-reason");

/// Builds the origin of a request. The server determines the user and address, so they cannot be
/// forged.
pub(crate) fn from_request(api: &Api, action: Action, request: &Parts) -> Result<Origin, ApiError> {
    let reason = match request.headers.get(REASON) {
        None => None,
        Some(value) => {
            let invalid = |reason: String| {
                let field = "Higuma-Reason".to_owned();
                ApiError::invalid(action, vec![Violation { field, reason }])
            };
            let text = std::str::from_utf8(value.as_bytes());
            let text = text.map_err(|_| invalid("must be UTF-8".to_owned()))?;
            Origin::parse_reason(text).map_err(|error| invalid(error.to_string()))?
        }
    };
    let peer = request.extensions.get::<Peer>().map(|peer| peer.addr);
    let caller = Caller::from_request(request);
    // Unverified, and therefore recorded only for a caller whom no token identifies.
    let login = request.headers.get("higuma-login").and_then(|value| value.to_str().ok());
    let is_name = |it: &&str| {
        (1..=32).contains(&it.len())
            && it.bytes().all(|it| it.is_ascii_alphanumeric() || b"._-".contains(&it))
    };
    let login =
        login.filter(is_name).filter(|_| caller.token().is_none()).map(|it| format!("{it}@"));
    Ok(Origin {
        actor: Some(caller.audit_name().into()),
        address: peer.map(|addr| format!("{}{addr}", login.unwrap_or_default()).into()),
        node: api.store.node(),
        reason,
    })
}
