//! JWT signing and verification.

use higuma_model::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::key::{self, KeyError};
use crate::kind::{KUMA_KEY_PREFIX, TokenKind};
use crate::trust::TrustedKeys;
use crate::validity::{Validity, format_time, unix_seconds};

/// Maximum token size, enough for 100 typical groups. 64 groups with maximum-length names would
/// need about 24 KiB, which HTTP proxies do not forward in a header.
pub const MAX_TOKEN_BYTES: usize = 8 << 10;
/// The only accepted signature algorithm, regardless of the token's header.
const ALGORITHM: &str = "RS256";

/// The claims of one token kind.
pub trait Claims: Serialize + DeserializeOwned {
    /// The error message for a correctly signed token with other claims.
    const WRONG_KIND: &'static str;

    fn validity(&self) -> &Validity;
}

#[derive(Debug, Serialize, Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    typ: Option<String>,
    /// Critical extensions (RFC 7515). None are supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    crit: Option<serde_json::Value>,
}

/// A token verification error. Its message never contains the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the token has {0} bytes; at most {MAX_TOKEN_BYTES} are allowed")]
    TooLarge(usize),
    #[error("malformed token: {0}")]
    Malformed(&'static str),
    #[error("the token is not signed with {ALGORITHM}")]
    Algorithm,
    #[error(
        "unknown signing key {0:?}: the token was issued by another control plane, or the \
         key was deleted"
    )]
    UnknownKey(String),
    #[error("invalid token signature")]
    Signature,
    #[error("token expired at {0}")]
    Expired(String),
    #[error("token is not valid until {0}; check for clock skew")]
    NotYetValid(String),
    #[error("the token is revoked")]
    Revoked,
}

/// A verified token or client certificate, with the data needed to recheck expiry and revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedCredential {
    kind: TokenKind,
    /// `None` for a certificate.
    kid: Option<String>,
    jti: String,
    /// Unix seconds.
    exp: i64,
}

impl VerifiedCredential {
    /// Creates a credential for a client certificate, with its serial number as the ID.
    pub fn from_certificate(kind: TokenKind, claims: &impl Claims) -> Self {
        let validity = claims.validity();
        Self { kind, kid: None, jti: validity.jti.clone(), exp: validity.exp }
    }

    /// Returns the token's ID or the certificate's serial number.
    pub fn id(&self) -> &str {
        &self.jti
    }

    /// Returns the expiry time in Unix seconds.
    pub fn expires_at(&self) -> i64 {
        self.exp
    }

    /// Returns the ID of the key that signed the token.
    pub fn kid(&self) -> Option<&str> {
        self.kid.as_deref()
    }

    /// Checks that the credential is still valid.
    ///
    /// # Errors
    /// Fails if it has expired or was revoked, or if its signing key was deleted.
    pub fn check<'a>(
        &self,
        trust: impl Into<TrustedKeys<'a>>,
        now: Timestamp,
    ) -> Result<(), TokenError> {
        let trust = trust.into();
        // This comes first, because a revoked proxy stops serving and an expired one does not.
        if self.kind.revoked(trust.snapshot).any(|id| id == self.jti) {
            return Err(TokenError::Revoked);
        }
        if unix_seconds(now) >= self.exp {
            return Err(TokenError::Expired(format_time(self.exp)));
        }
        if let Some(kid) = &self.kid
            && trust.public_key(&self.kind, kid).is_none()
        {
            return Err(TokenError::UnknownKey(kid.clone()));
        }
        Ok(())
    }
}

impl TokenKind {
    /// Returns the kind that a proxy's token claims to have, without verifying it.
    pub fn claimed_by_proxy(token: &str) -> Self {
        #[derive(Deserialize)]
        struct UnverifiedClaims {
            #[serde(rename = "Mesh")]
            mesh: String,
        }
        let claims = token.split('.').nth(1).and_then(key::decode_json::<UnverifiedClaims>);
        claims.map_or(Self::Zone, |claims| Self::dataplane(&claims.mesh))
    }

    /// Verifies a token of this kind and returns its claims.
    ///
    /// # Errors
    /// Fails if the token is malformed, incorrectly signed, revoked or not currently valid.
    pub fn verify<'a, C: Claims>(
        &self,
        token: &str,
        trust: impl Into<TrustedKeys<'a>>,
        now: Timestamp,
    ) -> Result<(C, VerifiedCredential), TokenError> {
        let trust = trust.into();
        let (claims, credential) = self.verify_signature::<C>(token, trust)?;
        credential.check(trust, now)?;
        if unix_seconds(now) < claims.validity().nbf {
            return Err(TokenError::NotYetValid(format_time(claims.validity().nbf)));
        }
        Ok((claims, credential))
    }

    /// Verifies only the signature, so expired and revoked tokens pass. Use it to attribute a
    /// request, and [`Self::verify`] to grant access.
    ///
    /// # Errors
    /// Fails if the token is malformed or its signature cannot be verified.
    pub fn verify_signature<C: Claims>(
        &self,
        token: &str,
        trust: TrustedKeys<'_>,
    ) -> Result<(C, VerifiedCredential), TokenError> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::TooLarge(token.len()));
        }
        let malformed = TokenError::Malformed("not a JWT");
        let mut parts = token.split('.');
        let (Some(header), Some(claims), Some(signature), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(malformed);
        };
        let signing_input = &token[..header.len() + 1 + claims.len()];
        let header: Header = key::decode_json(header).ok_or_else(|| malformed.clone())?;
        if header.alg != ALGORITHM {
            return Err(TokenError::Algorithm);
        }
        if header.crit.is_some() {
            return Err(TokenError::Malformed("critical JWT extensions are not supported"));
        }
        let kid = header.kid.ok_or(TokenError::Malformed("missing signing key ID"))?;
        let keys = [kid.clone(), format!("{KUMA_KEY_PREFIX}{kid}")];
        let keys: Vec<_> =
            keys.into_iter().filter_map(|id| Some((trust.public_key(self, &id)?, id))).collect();
        if keys.is_empty() {
            // A proxy stops serving only if it is revoked, which must be possible after its key is deleted.
            if let Some(unverified) = key::decode_json::<C>(claims)
                && self.revoked(trust.snapshot).any(|id| id == unverified.validity().jti)
            {
                return Err(TokenError::Revoked);
            }
            return Err(TokenError::UnknownKey(kid.chars().take(32).collect()));
        }
        let signature = key::decode_part(signature).ok_or(malformed)?;
        let verifies = |(key, _): &(&[u8], _)| {
            key::verify(key, signing_input.as_bytes(), &signature).is_some()
        };
        let (_, kid) = keys.into_iter().find(verifies).ok_or(TokenError::Signature)?;
        // The signature is valid, so undecodable claims indicate a version mismatch, not an attack.
        let claims: C = key::decode_json(claims).ok_or(TokenError::Malformed(C::WRONG_KIND))?;
        let validity = claims.validity();
        let credential = VerifiedCredential {
            kind: self.clone(),
            kid: Some(kid),
            jti: validity.jti.clone(),
            exp: validity.exp,
        };
        Ok((claims, credential))
    }
}

/// Signs `claims` with a PEM private key and returns the token.
///
/// # Errors
/// Fails if the key is invalid.
pub fn sign(claims: &impl Claims, kid: &str, pem: &[u8]) -> Result<String, KeyError> {
    let (kid, typ) = (Some(kid.to_owned()), Some("JWT".to_owned()));
    let header = Header { alg: ALGORITHM.to_owned(), kid, typ, crit: None };
    key::append_signature(
        format!("{}.{}", key::encode_json(&header), key::encode_json(claims)),
        pem,
    )
}
