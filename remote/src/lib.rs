//! The zone control plane. It syncs from the global control plane (or runs standalone), owns the
//! zone's proxies and configures their Envoys. It serves from local data before it connects to
//! anything.
//!
//! ```text
//! global ══KDS══► inbox ──► Store ──► view (index) ──► stream per Envoy ══ADS══► Envoy
//!                             ▲         │                         │ opened, closed
//!                             │         └──► dns                  │
//!                             └──────── registrar ◄── connected ◄─┘
//! ```
//!
//! A zone may have several replicas, whose stores form one Raft group. `replica` contains the tasks
//! that every replica runs, `leader` those that only the leader runs.

mod data_dir;
mod flags;
mod global_access;
mod leader;
mod mutant;
mod progress;
mod query;
mod replica;
mod run;
#[cfg(feature = "simulation")]
pub mod simulated;
mod start;
mod view;
mod write;
mod zone;

pub use flags::{ReplicaFlags, RunArgs};
pub use replica::authn::DataplaneAuth;
pub use run::run;
