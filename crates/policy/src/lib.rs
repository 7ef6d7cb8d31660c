//! Policy parsing, validation and evaluation. This crate does no I/O and depends on neither the
//! store nor Envoy.
//!
//! ```text
//! document ──PolicyKind::parse──► Policy ──┐
//!                                          ├──Policies::selecting(proxy)──► TrafficPlan
//!                         another Policy ──┘
//! ```
//!
//! A plan starts with working defaults. Policies are applied in ascending order of precedence, and
//! each overwrites the fields it sets. Every value records the policy that set it.
//!
//! [`legacy`] implements Kuma's older policies, where only the most specific match applies.
//!
//! A new policy needs a module like `timeout.rs`, fields in [`TrafficPlan`], their translation in
//! the `xds` crate, and a row in `crates/model/src/kind.rs`. Only specs with a `default` under
//! `to`, `from` or `rules` are supported.

mod access;
mod document;
pub mod duration;
pub mod legacy;
mod order;
pub mod permission;
mod plan;
mod policies;
mod role;
mod tags;
mod target;
pub mod timeout;

pub use access::{Access, Caller, Client, ClientSet, Decision};
pub use document::{ParsedSpec, PolicyKind, Violation};
pub use duration::GoDuration;
pub use order::Origin;
pub use plan::{Limit, PolicyName, PolicyRef, Timeouts, TrafficPlan, Value};
pub use policies::{Policies, Policy, Selection};
pub use role::{NAMESPACE_LABEL, PolicyRole, ROLE_LABEL, RoleError, SYSTEM_NAMESPACES};
pub use tags::{Tags, subset_tags};
pub use target::{Inbound, Labels, Proxy};

/// The tag that names a service.
pub const SERVICE_TAG: &str = "kuma.io/service";
