//! The validity period and ID of a token.

use higuma_model::{Timestamp, duration, rfc3339};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::key::KeyError;

/// The amount by which `nbf` is backdated to tolerate a slow clock on the verifier. This is safe
/// because tokens are never issued for future use.
const MAX_CLOCK_SKEW_SECONDS: i64 = 24 * 60 * 60;
/// Ten years, Kuma's default for tokens without an explicit expiry.
const MAX_LIFETIME_SECONDS: i64 = 10 * 365 * 24 * 60 * 60;

/// The validity period and ID of a token. Times are in Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    pub exp: i64,
    pub nbf: i64,
    pub iat: i64,
    /// The UUID that identifies the token for revocation.
    pub jti: String,
}

impl Validity {
    /// Creates a validity period that expires `seconds` after `now`, with a random ID.
    ///
    /// # Errors
    /// Fails if the random number generator is unavailable.
    pub fn new(now: Timestamp, seconds: i64) -> Result<Self, KeyError> {
        let issued_at = unix_seconds(now);
        let exp = issued_at.saturating_add(seconds);
        Ok(Self {
            exp,
            nbf: issued_at - MAX_CLOCK_SKEW_SECONDS,
            iat: issued_at,
            jti: random_uuid()?,
        })
    }

    /// Returns the expiry time in RFC 3339 format.
    pub fn expiry(&self) -> String {
        format_time(self.exp)
    }
}

/// Parses a lifetime such as `24h` or `30d` into seconds. Accepts the units `d`, `h`, `m` and `s`,
/// and at most ten years.
pub fn parse_lifetime(text: &str) -> Option<i64> {
    i64::try_from(duration::parse_valid_for(text)?.as_secs())
        .ok()
        .filter(|seconds| (1..=MAX_LIFETIME_SECONDS).contains(seconds))
}

/// Generates a version 4 UUID.
fn random_uuid() -> Result<String, KeyError> {
    let mut bits = [0; 16];
    let result = SystemRandom::new().fill(&mut bits);
    result.map_err(|error| KeyError::Generation(error.to_string()))?;
    Ok(uuid::Builder::from_random_bytes(bits).into_uuid().to_string())
}

pub(crate) fn unix_seconds(at: Timestamp) -> i64 {
    at.0.div_euclid(1000)
}

/// Formats Unix seconds as RFC 3339.
pub(crate) fn format_time(seconds: i64) -> String {
    rfc3339(Timestamp(seconds.saturating_mul(1000)))
}

/// Returns whether `text` is a UUID, the form of token IDs in Higuma and Kuma.
pub fn is_token_id(text: &str) -> bool {
    uuid::Uuid::try_parse(text).is_ok_and(|id| id.to_string() == text)
}
