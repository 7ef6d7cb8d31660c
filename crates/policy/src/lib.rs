//! What policies say, and the plan that they act on. Pure: it knows neither stores nor Envoy.
//!
//! ```text
//! document ──PolicyKind::read──► Policy ──┐
//!                                         ├──Policies::selecting(proxy)──► in their order, over a plan's values
//!                       another Policy ───┘
//! ```
//!
//! A plan starts complete, with values that serve without any policy. Policies are applied one after the other, those
//! that count more last, and each overwrites what it sets: that merges them. Each value remembers who set it.
//!
//! Kuma's older generation of policies is in `legacy`: there the most specific of those that match rules alone.
//!
//! To add a policy: one file like `timeout.rs` and one row in `crates/model/src/kind.rs`.

mod access;
mod document;
mod duration;
pub mod legacy;
mod order;
pub mod permission;
mod plan;
mod policies;
mod tags;
mod target;
pub mod timeout;

pub use access::{Access, Caller, Client, Clients, Verdict};
pub use document::{Finding, PolicyKind, Reading};
pub use duration::GoDuration;
pub use order::Origin;
pub use plan::{By, Limit, PolicyName, Timeouts, TrafficPlan, Value};
pub use policies::{Policies, Policy, Selected};
pub use tags::{Tags, narrowing};
pub use target::{Inbound, Labels, Proxy};

/// The tag that names a service.
pub const SERVICE_TAG: &str = "kuma.io/service";
