//! The service accounts whose tokens the REST API accepts. Kubernetes RBAC decides who gets one (ADR 0120).

use std::time::Duration;

use higuma_model::Timestamp;
use higuma_tokens::TokenError;

use crate::token::{UnverifiedToken, check_validity, has_audience, time};
use crate::watch::Watcher;

/// Neither the API server nor the port for proxies accepts a token with this audience.
pub(crate) const AUDIENCE: &str = "higuma-api";

/// A service account in the control plane's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Account {
    Admin,
    /// Can read everything except Secrets.
    Viewer,
}

impl Account {
    /// The most privileged one is first.
    pub(crate) const ALL: [Self; 2] = [Self::Admin, Self::Viewer];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Admin => "higuma-admin",
            Self::Viewer => "higuma-viewer",
        }
    }
}

/// The verified token of an [`Account`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountToken {
    pub account: Account,
    /// The user name in Kubernetes: `system:serviceaccount:NAMESPACE:NAME`.
    pub user: String,
    pub expiry: Timestamp,
}

impl AccountToken {
    /// A token cannot be revoked, so this is how long access can outlast a RoleBinding.
    pub const MAX_LIFETIME: Duration = Duration::from_hours(1);
}

impl Watcher {
    /// Verifies a token for the REST API. Returns `None` if it does not claim to come from Kubernetes.
    ///
    /// It trusts only the keys of the watched cluster. A restored store also has those of earlier ones.
    pub fn verify_account(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<AccountToken, TokenError>> {
        let token = UnverifiedToken::parse(token)?;
        let keys = self.cluster().borrow().keys.clone();
        let (_, keys) = keys.unwrap_or_default();
        Some(verify(&token, keys.as_bytes(), &self.placement.namespace, now))
    }
}

fn verify(
    token: &UnverifiedToken<'_>,
    keys: &[u8],
    namespace: &str,
    now: Timestamp,
) -> Result<AccountToken, TokenError> {
    let claims = token.verify_issuer(keys)?;
    check_validity(claims, now)?;
    if !has_audience(claims, AUDIENCE) {
        return Err(TokenError::Malformed("the audience of the token is not higuma-api"));
    }

    let expiry = time(claims, "exp");
    let lifetime = Duration::from_millis(expiry.0.abs_diff(time(claims, "iat").0));
    if lifetime > AccountToken::MAX_LIFETIME {
        return Err(TokenError::Malformed("a service account token can be valid for at most 1h"));
    }

    for account in Account::ALL {
        let user = format!("system:serviceaccount:{namespace}:{}", account.name());
        if claims["sub"] == user {
            return Ok(AccountToken { account, user, expiry });
        }
    }
    Err(TokenError::Malformed(
        "the service account must be higuma-admin or higuma-viewer, in the control plane's namespace",
    ))
}
