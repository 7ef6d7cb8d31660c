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

impl PodIdentity {
    /// Verifies a token. Returns `None` if it does not claim to come from Kubernetes.
    pub fn verify(
        token: &str,
        snapshot: &Snapshot,
        now: Timestamp,
    ) -> Option<Result<Self, TokenError>> {
        let (signed, signature) =
            token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES)?;
        let (header, claims) = signed.split_once('.')?;
        let (header, claims) = (decode_json(header)?, decode_json(claims)?);
        claims.get(CLAIM)?;
        let unknown = TokenError::UnknownKey(text(&header["kid"]).chars().take(32).collect());
        let mut result = Err(unknown);
        for (cluster, stored) in cluster_keys(snapshot) {
            let keys = stored.secret().and_then(|keys| serde_json::from_slice(&keys.bytes).ok());
            let keys: Value = keys.unwrap_or_default();
            for key in items(&keys["keys"]).iter().filter(|key| key["kid"] == header["kid"]) {
                match verify_signature(key, signed.as_bytes(), signature) {
                    // Clusters can share a signing key, for example if one is a clone of the other.
                    Some(()) if keys.get(ISSUER_FIELD).is_some_and(|it| *it != claims["iss"]) => {
                        result =
                            Err(TokenError::Malformed("the token has another cluster's issuer"));
                    }
                    Some(()) => return Some(Self::from_claims(cluster, &claims, now)),
                    None => result = Err(TokenError::Signature),
                }
            }
        }
        Some(result)
    }

    fn from_claims(cluster: &str, claims: &Value, now: Timestamp) -> Result<Self, TokenError> {
        let time = |name: &str| claims[name].as_i64().unwrap_or_default();
        let format = |name| rfc3339(Timestamp(time(name).saturating_mul(1000)));
        if now.0 / 1000 >= time("exp") {
            return Err(TokenError::Expired(format("exp")));
        }
        if now.0 / 1000 + CLOCK_SKEW_SECONDS < time("nbf") {
            return Err(TokenError::NotYetValid(format("nbf")));
        }
        if claims["aud"] != AUDIENCE && !items(&claims["aud"]).iter().any(|aud| aud == AUDIENCE) {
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
