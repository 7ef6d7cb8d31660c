//! Token authentication and token administration over REST.

mod change;
mod issue;
mod kuma;
mod replace;
mod routes;
#[cfg(test)]
mod tests;

use higuma_model::{Snapshot, Timestamp};
use higuma_tokens::{TokenError, TokenKind, UserClaims, VerifiedCredential};
use http::{HeaderMap, header};

use crate::caller::{self, Caller};
use crate::error::ApiError;

pub use issue::zone_token_for_global;
pub(crate) use routes::router;

fn caller_from_claims(claims: &UserClaims, credential: VerifiedCredential) -> Caller {
    let groups = claims.groups.iter().flatten().map(String::as_str);
    Caller::from_token(&claims.name, groups.chain([caller::AUTHENTICATED]), credential)
}

pub(crate) fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().unwrap_or_default().trim();
    let (scheme, token) = text.split_once(' ').unwrap_or((text, ""));
    if values.next().is_some() || !scheme.eq_ignore_ascii_case("bearer") {
        return Err(ApiError::unauthenticated(
            "expected exactly one Authorization header of the form \"Bearer TOKEN\"",
        ));
    }
    Ok(Some(token.trim()))
}

/// Returns whether the request's token names a signing key that `snapshot` lacks.
pub(crate) fn has_unknown_key(headers: &HeaderMap, snapshot: &Snapshot, now: Timestamp) -> bool {
    let Ok(Some(token)) = bearer_token(headers) else {
        return false;
    };
    let verified = TokenKind::User.verify::<UserClaims>(token, snapshot, now);
    matches!(verified, Err(TokenError::UnknownKey(_)))
}

/// Authenticates a request by its token. Returns `None` if it has no token.
pub(crate) fn caller(
    headers: &HeaderMap,
    snapshot: &Snapshot,
    now: Timestamp,
) -> Result<Option<Caller>, ApiError> {
    let Some(token) = bearer_token(headers)? else { return Ok(None) };
    match TokenKind::User.verify::<UserClaims>(token, snapshot, now) {
        Ok((claims, credential)) => Ok(Some(caller_from_claims(&claims, credential))),
        Err(error) => Err(ApiError::unauthenticated(format!(
            "{error}. An administrator can issue a new token with `higuma generate user-token`; \
             root needs no token for that on the control plane's own host"
        ))),
    }
}
