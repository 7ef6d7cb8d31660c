//! Tokens: JWTs signed with RS256, with Kuma's claims, by keys that control planes keep in their state.
//!
//! ```text
//! token ──Family::judge(state, now)──► claims, and a Proof that is asked again later
//!                 │
//!                 └─ keys and revocations, as secrets under Kuma's names
//! ```
//!
//! A token says who somebody is, not what they may do. What is of use to it is replicated: any node judges tokens,
//! also without a leader to ask, and a zone those of its proxies without the global.

mod certificate;
mod dataplane;
mod family;
mod jwt;
mod key;
mod term;
#[cfg(test)]
mod tests;
mod trust;
mod user;
mod zone;

pub use certificate::dataplane_uri;
pub use dataplane::{DataplaneClaims, NotItsToken};
pub use family::{Family, MAX_REVOKED};
pub use jwt::{BadToken, Claims, MAX_TOKEN_BYTES, Proof, sign};
pub use key::{KeyError, generate, public_part};
pub use term::{Term, seconds};
pub use trust::{OfflineKeys, Trust};
pub use user::UserClaims;
pub use zone::{INGRESS, ZoneClaims};
