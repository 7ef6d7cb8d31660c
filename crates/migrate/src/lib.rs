//! Migration from Kuma (ADR 0103).
//!
//! While both meshes run side by side, each holds a *mirror* of the other's proxies: a Dataplane
//! that has only the address and the ready inbounds, and that no proxy connects as.
//!
//! ```text
//! Kuma zone ──list──► Listing ──┐            ┌──► PUT and DELETE in Kuma
//!                               ├──► Plan ───┤
//! store ──────────► Snapshot ───┘            └──► transactions
//! ```
//!
//! A zone only mounts [`Mirroring`], and the CLI uses [`KumaClient`]. The rest of Higuma knows
//! nothing of Kuma's control plane.

mod client;
mod listing;
mod mirroring;
mod plan;
mod proxy;
mod reconcile;
mod routes;
mod tls;

pub use client::{KumaClient, KumaError};
pub use mirroring::Mirroring;
pub use plan::is_mirror_in_kuma;
