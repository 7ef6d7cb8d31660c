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
    Ok(Origin {
        actor: Some(Caller::from_request(request).audit_name().into()),
        address: peer.map(|addr| addr.to_string().into()),
        node: api.store.node(),
        reason,
    })
}
