//! The form of a token, and how it is judged.

use higuma_model::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::family::Family;
use crate::key::{self, KeyError};
use crate::term::{Term, shown, unix};
use crate::trust::Trust;

/// A token with 64 groups of the longest names takes some 24 KiB as base64; no proxy passes a
/// header of that size on. This holds a hundred usual groups.
pub const MAX_TOKEN_BYTES: usize = 8 << 10;
/// What signs: nothing else is accepted, whatever a token says.
const ALGORITHM: &str = "RS256";

/// What the tokens of one family say.
pub trait Claims: Serialize + DeserializeOwned {
    /// Said of a token that was signed for something else.
    const STRANGE: &'static str;

    fn term(&self) -> &Term;
}

#[derive(Debug, Serialize, Deserialize)]
struct Head {
    alg: String,
    #[serde(default)]
    kid: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    typ: Option<String>,
    /// Extensions that must be understood (RFC 7515): none are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    crit: Option<serde_json::Value>,
}

/// Why a token proves nothing. It never shows the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    #[error("the token has {0} bytes; at most {MAX_TOKEN_BYTES} are read")]
    TooLarge(usize),
    #[error("what was sent as a token is none: {0}")]
    Malformed(&'static str),
    #[error("the token is not signed with {ALGORITHM}")]
    Algorithm,
    #[error(
        "signing key {0:?} is not known here: the token is of another control plane, or the key was deleted"
    )]
    UnknownKey(String),
    #[error("the token's signature is not that of its signing key")]
    Signature,
    #[error("the token ended at {0}")]
    Ended(String),
    #[error("the token begins at {0}: are clocks apart?")]
    NotYet(String),
    #[error("the token is revoked")]
    Revoked,
}

/// A token whose signature was found good, or a certificate that TLS found good, by what may end it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proof {
    family: Family,
    /// None: of a certificate.
    kid: Option<String>,
    jti: String,
    /// Unix seconds.
    exp: i64,
}

impl Proof {
    /// Of a client certificate; its serial number stands for the token's id.
    pub fn of_certificate(family: Family, claims: &impl Claims) -> Self {
        let term = claims.term();
        Self { family, kid: None, jti: term.jti.clone(), exp: term.exp }
    }

    /// The token's ID, or the certificate's serial number.
    pub fn id(&self) -> &str {
        &self.jti
    }

    /// When the credential expires, in Unix seconds.
    pub fn expires_at(&self) -> i64 {
        self.exp
    }

    /// The key that signed the token.
    pub fn kid(&self) -> Option<&str> {
        self.kid.as_deref()
    }

    /// Whether it is good now, or still.
    ///
    /// # Errors
    /// Why it is not.
    pub fn is_good<'a>(&self, trust: impl Into<Trust<'a>>, now: Timestamp) -> Result<(), BadToken> {
        let trust = trust.into();
        if unix(now) >= self.exp {
            return Err(BadToken::Ended(shown(self.exp)));
        }
        if let Some(kid) = &self.kid
            && trust.public_key(&self.family, kid).is_none()
        {
            return Err(BadToken::UnknownKey(kid.clone()));
        }
        if self.family.revoked(trust.snapshot).any(|id| id == self.jti) {
            return Err(BadToken::Revoked);
        }
        Ok(())
    }
}

impl Family {
    /// The family that a proxy's token claims to belong to. Nothing is verified.
    pub fn claimed_by_proxy(token: &str) -> Self {
        #[derive(Deserialize)]
        struct Claimed {
            #[serde(rename = "Mesh")]
            mesh: String,
        }
        let claimed = token.split('.').nth(1).and_then(key::read::<Claimed>);
        claimed.map_or(Self::Zone, |claimed| Self::dataplane(&claimed.mesh))
    }

    /// Reads a token that was signed for this family and is good now.
    ///
    /// # Errors
    /// Why it proves nothing.
    pub fn judge<'a, C: Claims>(
        &self,
        token: &str,
        trust: impl Into<Trust<'a>>,
        now: Timestamp,
    ) -> Result<(C, Proof), BadToken> {
        let trust = trust.into();
        let (claims, proof) = self.verify_signature::<C>(token, trust)?;
        proof.is_good(trust, now)?;
        if unix(now) < claims.term().nbf {
            return Err(BadToken::NotYet(shown(claims.term().nbf)));
        }
        Ok((claims, proof))
    }

    /// Reads a token that was signed for this family, even if it is expired or revoked. Use it to
    /// attribute a request, and [`Self::judge`] to grant access.
    ///
    /// # Errors
    /// The token is malformed, or its signature cannot be verified.
    pub fn verify_signature<C: Claims>(
        &self,
        token: &str,
        trust: Trust<'_>,
    ) -> Result<(C, Proof), BadToken> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(BadToken::TooLarge(token.len()));
        }
        let shape = BadToken::Malformed("it has not the form of a JWT");
        let mut parts = token.split('.');
        let (Some(head), Some(claims), Some(signature), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(shape);
        };
        let signed = &token[..head.len() + 1 + claims.len()];
        let head: Head = key::read(head).ok_or_else(|| shape.clone())?;
        if head.alg != ALGORITHM {
            return Err(BadToken::Algorithm);
        }
        if head.crit.is_some() {
            return Err(BadToken::Malformed(
                "it demands extensions of JWT, and none are supported",
            ));
        }
        let kid = head.kid.ok_or(BadToken::Malformed("it names no signing key"))?;
        let key = trust.public_key(self, &kid);
        let key = key.ok_or_else(|| BadToken::UnknownKey(kid.chars().take(32).collect()))?;
        let signature = key::bytes(signature).ok_or(shape)?;
        key::verify(key, signed.as_bytes(), &signature).ok_or(BadToken::Signature)?;
        // Signed by us: what does not read is of another version, not of an attacker.
        let claims: C = key::read(claims).ok_or(BadToken::Malformed(C::STRANGE))?;
        let term = claims.term();
        let proof =
            Proof { family: self.clone(), kid: Some(kid), jti: term.jti.clone(), exp: term.exp };
        Ok((claims, proof))
    }
}

/// A token of these claims, signed by a private key in PEM.
///
/// # Errors
/// The key can't be used.
pub fn sign(claims: &impl Claims, kid: &str, pem: &[u8]) -> Result<String, KeyError> {
    let (kid, typ) = (Some(kid.to_owned()), Some("JWT".to_owned()));
    let head = Head { alg: ALGORITHM.to_owned(), kid, typ, crit: None };
    key::signed(format!("{}.{}", key::written(&head), key::written(claims)), pem)
}
