//! RSA keys and signatures, encoded for JWTs and for Kuma's secrets.
//!
//! The `rsa` crate only generates keys, because its private key operations have timing side
//! channels (RUSTSEC-2023-0071). `ring` signs and verifies.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pem::{EncodeConfig, LineEnding, Pem};
use ring::rand::SystemRandom;
use ring::signature::{
    KeyPair as _, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair, UnparsedPublicKey,
};
use rsa::pkcs1::EncodeRsaPrivateKey as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// An error from generating, loading or using a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("failed to generate key: {0}")]
    Generation(String),
    #[error("invalid signing key: no private key found (PKCS #1, RSA PRIVATE KEY)")]
    MissingPrivateKey,
    #[error("no public key found (PKCS #1, RSA PUBLIC KEY)")]
    MissingPublicKey,
    #[error("the key ID must not be a number: numeric IDs are reserved for the control plane")]
    ReservedId,
    #[error("invalid signing key: {0}")]
    Invalid(String),
}

/// The same key size as in Kuma.
const KEY_BITS: usize = 2048;
const PRIVATE_LABEL: &str = "RSA PRIVATE KEY";
const PUBLIC_LABEL: &str = "RSA PUBLIC KEY";

/// Generates a key, which takes a few hundred milliseconds. Returns the PKCS #1 PEM that Kuma uses,
/// followed by the public key so that verification need not parse the private key.
///
/// # Errors
/// Fails if the random number generator is unavailable.
pub fn generate() -> Result<String, KeyError> {
    let failed = |cause: &dyn std::fmt::Display| KeyError::Generation(cause.to_string());
    let key = rsa::PrivateKey::new(&mut getrandom::SysRng, KEY_BITS);
    let der = key.map_err(|error| failed(&error))?.to_pkcs1_der();
    let der = der.map_err(|error| failed(&error))?;
    let pair = RsaKeyPair::from_der(der.as_bytes()).map_err(|error| failed(&error))?;
    Ok(encode_pem(PRIVATE_LABEL, der.as_bytes())
        + &encode_pem(PUBLIC_LABEL, pair.public_key().as_ref()))
}

/// Signs `text` and appends the signature as the last part of a JWT.
pub(super) fn append_signature(text: String, pem: &[u8]) -> Result<String, KeyError> {
    let der = decode_pem(PRIVATE_LABEL, pem).ok_or(KeyError::MissingPrivateKey)?;
    let invalid = |cause: &dyn std::fmt::Display| KeyError::Invalid(cause.to_string());
    let pair = RsaKeyPair::from_der(&der).map_err(|error| invalid(&error))?;
    let mut signature = vec![0; pair.public().modulus_len()];
    pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), text.as_bytes(), &mut signature)
        .map_err(|error| invalid(&error))?;
    Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

/// Extracts only the public key section from PEM text.
pub fn public_key_pem(text: &str) -> Option<String> {
    Some(encode_pem(PUBLIC_LABEL, &decode_pem(PUBLIC_LABEL, text.as_bytes())?))
}

/// Returns the public key of a PKCS #1 private key, both in PEM.
pub fn derive_public_key_pem(text: &str) -> Option<String> {
    let pair = RsaKeyPair::from_der(&decode_pem(PRIVATE_LABEL, text.as_bytes())?).ok()?;
    Some(encode_pem(PUBLIC_LABEL, pair.public_key().as_ref()))
}

/// Returns `Some` if `signature` is valid for `message`.
pub(super) fn verify(pem: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
    let key = decode_pem(PUBLIC_LABEL, pem)?;
    UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, key).verify(message, signature).ok()
}

/// Decodes one base64url part of a token.
pub(super) fn decode_part(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part).ok()
}

/// Decodes one base64url part of a token as JSON.
pub(super) fn decode_json<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&decode_part(part)?).ok()
}

pub(super) fn encode_json(part: &impl Serialize) -> String {
    let json = serde_json::to_vec(part).expect("invariant: strings and numbers serialize");
    URL_SAFE_NO_PAD.encode(json)
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

fn decode_pem(label: &str, text: &[u8]) -> Option<Vec<u8>> {
    let sections = pem::parse_many(text).ok()?;
    sections.into_iter().find(|section| section.tag() == label).map(Pem::into_contents)
}
