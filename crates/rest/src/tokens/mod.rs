//! Tokens over REST: who a request's token says that asks, and what administrators do with tokens.

mod change;
mod issue;
mod routes;
#[cfg(test)]
mod tests;

use higuma_model::{Snapshot, Timestamp};
use higuma_tokens::{Family, Proof, UserClaims};
use http::{HeaderMap, header};

use crate::caller::{self, Caller};
use crate::error::ApiError;

pub(crate) use routes::router;

fn known(claims: &UserClaims, proof: Proof) -> Caller {
    let groups = claims.groups.iter().flatten().map(String::as_str);
    Caller::known(&claims.name, groups.chain([caller::AUTHENTICATED]), proof)
}

/// Who a request's token says that they are; none without a token.
pub(crate) fn caller(
    headers: &HeaderMap,
    snapshot: &Snapshot,
    now: Timestamp,
    localhost_is_admin: bool,
) -> Result<Option<Caller>, ApiError> {
    let mut given = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = given.next() else { return Ok(None) };
    let text = value.to_str().unwrap_or_default().trim();
    let (scheme, token) = text.split_once(' ').unwrap_or((text, ""));
    if given.next().is_some() || !scheme.eq_ignore_ascii_case("bearer") {
        return Err(ApiError::unauthenticated(
            "Authorization must be there once, as \"Bearer TOKEN\"",
        ));
    }
    match Family::User.judge::<UserClaims>(token.trim(), snapshot, now) {
        Ok((claims, proof)) => Ok(Some(known(&claims, proof))),
        Err(why) => {
            let or = match localhost_is_admin {
                true => "; on the control plane's own host none is needed",
                false => "",
            };
            Err(ApiError::unauthenticated(format!(
                "{why}. Get a new one by `higuma generate user-token` of an administrator{or}"
            )))
        }
    }
}
