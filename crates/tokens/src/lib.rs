//! RS256 JWTs with Kuma's claims, signed by keys that are stored in the control plane's state.
//!
//! ```text
//! token ──TokenKind::verify(state, now)──► claims and a VerifiedCredential to recheck later
//!                             │
//!                             └─ keys and revocations, stored as secrets with Kuma's names
//! ```
//!
//! Tokens provide authentication, not authorization. Keys and revocations are replicated, so any
//! node can verify a token without a leader, and a zone can verify its proxies' tokens without the
//! global control plane.

mod certificate;
mod dataplane;
mod jwt;
mod key;
mod kind;
#[cfg(test)]
mod tests;
mod trust;
mod user;
mod validity;
mod zone;

pub use certificate::dataplane_uri;
pub use dataplane::{ClaimMismatch, DataplaneClaims, InvalidNetwork, parse_network};
pub use jwt::{Claims, MAX_TOKEN_BYTES, TokenError, VerifiedCredential, sign};
pub use key::{KeyError, derive_public_key_pem, generate, public_key_pem};
pub use kind::{KUMA_KEY_PREFIX, MAX_REVOKED, TokenKind};
pub use trust::{OfflineKeys, TrustedKeys};
pub use user::UserClaims;
pub use validity::{Validity, is_token_id, parse_lifetime};
pub use zone::{EGRESS_SCOPE, INGRESS_SCOPE, ZoneClaims};
