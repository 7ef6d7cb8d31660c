//! What every replica of a zone does: it serves proxies with xDS, bootstraps and certificates, answers DNS, and speaks for the
//! proxies whose streams it holds.

pub(crate) mod acks;
mod addresses;
pub(crate) mod admission;
pub(crate) mod ads;
pub(crate) mod bootstrap;
mod clock;
pub(crate) mod credential;
pub(crate) mod degraded;
pub(crate) mod expiries;
pub(crate) mod fanout;
pub(crate) mod health;
pub(crate) mod hosts;
mod introduction;
pub(crate) mod limits;
pub(crate) mod live;
pub(crate) mod metrics;
pub(crate) mod names;
pub(crate) mod others;
mod packed;
mod process;
pub(crate) mod proof;
mod quota;
pub(crate) mod registrar;
pub(crate) mod revoked;
pub(crate) mod roster;
mod stream;
pub(crate) mod verified;
