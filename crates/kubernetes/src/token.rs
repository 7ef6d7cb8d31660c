//! Verification of projected service account tokens. It uses the stored keys, so it needs no API server.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use higuma_model::{Snapshot, Timestamp, cluster_keys, rfc3339};
use higuma_tokens::{MAX_TOKEN_BYTES, TokenError};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;

use crate::api::{items, text};

/// The audience of the tokens that the injector projects. The API server does not accept them.
pub(crate) const AUDIENCE: &str = "higuma";
/// The field of a stored key set that has its cluster's issuer. Earlier releases did not store one.
pub(crate) const ISSUER_FIELD: &str = "issuer";
const CLAIM: &str = "kubernetes.io";
/// A token is used a second after it is issued, possibly on a node whose clock is behind.
const CLOCK_SKEW_SECONDS: i64 = 300;

/// The pod that a verified token is bound to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodIdentity {
    /// The UID of the cluster that issued the token.
    pub(crate) cluster: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) service_account: String,
}

fn decode(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part).ok()
}

fn decode_json(part: &str) -> Option<Value> {
    serde_json::from_slice(&decode(part)?).ok()
}

/// A token that claims to come from Kubernetes.
pub(crate) struct UnverifiedToken<'a> {
    signed: &'a str,
    signature: &'a str,
    header: Value,
    claims: Value,
}

impl<'a> UnverifiedToken<'a> {
    pub(crate) fn parse(token: &'a str) -> Option<Self> {
        if token.len() > MAX_TOKEN_BYTES {
            return None;
        }

        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header = decode_json(header)?;
        let claims = decode_json(claims)?;
        claims.get(CLAIM)?;
        Some(Self { signed, signature, header, claims })
    }

    fn unknown_key(&self) -> TokenError {
        TokenError::UnknownKey(text(&self.header["kid"]).chars().take(32).collect())
    }

    /// Returns the claims, if the cluster with this JSON Web Key Set has issued the token.
    pub(crate) fn verify_issuer(&self, keys: &[u8]) -> Result<&Value, TokenError> {
        let keys: Value = serde_json::from_slice(keys).unwrap_or_default();

        let mut error = self.unknown_key();
        for key in items(&keys["keys"]).iter().filter(|key| key["kid"] == self.header["kid"]) {
            if verify_signature(key, self.signed.as_bytes(), self.signature).is_none() {
                error = TokenError::Signature;
                continue;
            }

            // Clusters can share a signing key, for example if one is a clone of the other.
            if keys.get(ISSUER_FIELD).is_some_and(|issuer| *issuer != self.claims["iss"]) {
                return Err(TokenError::Malformed("the token has another cluster's issuer"));
            }
            return Ok(&self.claims);
        }
        Err(error)
    }
}

/// Returns the time of a claim, or 1970 if it is missing.
pub(crate) fn time(claims: &Value, name: &str) -> Timestamp {
    Timestamp(claims[name].as_i64().unwrap_or_default().saturating_mul(1000))
}

pub(crate) fn check_validity(claims: &Value, now: Timestamp) -> Result<(), TokenError> {
    let expiry = time(claims, "exp");
    if now.0 >= expiry.0 {
        return Err(TokenError::Expired(rfc3339(expiry)));
    }

    let start = time(claims, "nbf");
    if now.0 + CLOCK_SKEW_SECONDS * 1000 < start.0 {
        return Err(TokenError::NotYetValid(rfc3339(start)));
    }
    Ok(())
}

pub(crate) fn has_audience(claims: &Value, audience: &str) -> bool {
    claims["aud"] == audience || items(&claims["aud"]).iter().any(|listed| listed == audience)
}

impl PodIdentity {
    /// Verifies a token. Returns `None` if it does not claim to come from Kubernetes.
    pub fn verify(
        token: &str,
        snapshot: &Snapshot,
        now: Timestamp,
    ) -> Option<Result<Self, TokenError>> {
        let token = UnverifiedToken::parse(token)?;

        let mut error = token.unknown_key();
        for (cluster, stored) in cluster_keys(snapshot) {
            let Some(keys) = stored.secret() else { continue };
            match token.verify_issuer(&keys.bytes) {
                Ok(claims) => return Some(Self::from_claims(cluster, claims, now)),
                Err(TokenError::UnknownKey(_)) => {}
                Err(other) => error = other,
            }
        }
        Some(Err(error))
    }

    fn from_claims(cluster: &str, claims: &Value, now: Timestamp) -> Result<Self, TokenError> {
        check_validity(claims, now)?;
        if !has_audience(claims, AUDIENCE) {
            return Err(TokenError::Malformed("the audience of the token is not higuma"));
        }

        let claim = |pointer| {
            let value = claims[CLAIM].pointer(pointer).and_then(Value::as_str).map(str::to_owned);
            value.ok_or(TokenError::Malformed("the token is not bound to a pod"))
        };
        Ok(Self {
            cluster: cluster.to_owned(),
            namespace: claim("/namespace")?,
            name: claim("/pod/name")?,
            uid: claim("/pod/uid")?,
            service_account: claim("/serviceaccount/name")?,
        })
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }
}

/// The key's type selects the algorithm, whatever the token's header says.
fn verify_signature(key: &Value, message: &[u8], signature: &str) -> Option<()> {
    let (part, signature) = (|name: &str| decode(key[name].as_str()?), decode(signature)?);
    match text(&key["kty"]) {
        "RSA" => RsaPublicKeyComponents { n: part("n")?, e: part("e")? }
            .verify(&RSA_PKCS1_2048_8192_SHA256, message, &signature)
            .ok(),
        "EC" => {
            let uncompressed = [vec![4], part("x")?, part("y")?].concat();
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, uncompressed)
                .verify(message, &signature)
                .ok()
        }
        _ => None,
    }
}
