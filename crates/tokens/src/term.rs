//! How long a token is good, and by what it is revoked.

use higuma_model::{Timestamp, rfc3339};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::key::KeyError;

/// How far behind the clock of a node may be that judges a token which was just issued. No token is issued for later,
/// so nothing is lost by it.
const CLOCK_SLACK: i64 = 24 * 60 * 60;
/// Kuma's default for what does not end.
const MAX_SECONDS: i64 = 10 * 365 * 24 * 60 * 60;

/// When a token is good, and its identity. Times are in Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    pub exp: i64,
    pub nbf: i64,
    pub iat: i64,
    /// A UUID, by which the token is revoked.
    pub jti: String,
}

impl Term {
    /// From now on, for so many seconds.
    ///
    /// # Errors
    /// There are no random numbers.
    pub fn new(now: Timestamp, seconds: i64) -> Result<Self, KeyError> {
        let at = unix(now);
        let exp = at.saturating_add(seconds);
        Ok(Self { exp, nbf: at - CLOCK_SLACK, iat: at, jti: identity()? })
    }

    /// When it ends, as people read it.
    pub fn end(&self) -> String {
        shown(self.exp)
    }
}

/// Seconds of a time such as `24h` or `30d`, of ten years at most: as Go writes it, in hours, minutes and
/// seconds, or in days.
pub fn seconds(text: &str) -> Option<i64> {
    let (mut sum, mut rest) = (0_i64, text);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit())?;
        let number: i64 = rest[..end].parse().ok()?;
        let unit = match rest.as_bytes()[end] {
            b'd' => 24 * 3600,
            b'h' => 3600,
            b'm' => 60,
            b's' => 1,
            _ => return None,
        };
        rest = &rest[end + 1..];
        sum = sum.checked_add(number.checked_mul(unit)?)?;
    }
    Some(sum).filter(|seconds| (1..=MAX_SECONDS).contains(seconds))
}

/// A UUID of random bits.
fn identity() -> Result<String, KeyError> {
    let mut bits = [0; 16];
    let drawn = SystemRandom::new().fill(&mut bits);
    drawn.map_err(|why| KeyError::NotMade(why.to_string()))?;
    bits[6] = bits[6] & 0x0f | 0x40;
    bits[8] = bits[8] & 0x3f | 0x80;
    let text: String = bits.iter().map(|byte| format!("{byte:02x}")).collect();
    let parts = [&text[..8], &text[8..12], &text[12..16], &text[16..20], &text[20..]];
    Ok(parts.join("-"))
}

pub(crate) fn unix(at: Timestamp) -> i64 {
    at.0.div_euclid(1000)
}

/// A time in Unix seconds.
pub(crate) fn shown(seconds: i64) -> String {
    rfc3339(Timestamp(seconds.saturating_mul(1000)))
}
