//! The policy engine: parsing, validation and evaluation. This crate does no I/O and depends on
//! neither the store nor Envoy.
//!
//! ```text
//! spec ──PolicyKind::parse──► Policy ──select──► order ──► merge ──apply──► InboundPlan, OutboundPlan
//! ```
//!
//! A [plan] starts with working defaults. For each kind, the configurations that select an inbound,
//! outbound or route are merged in ascending order of precedence, and the result is applied once.
//! The merge records which policy set each field.
//!
//! A new policy needs a module in [`kinds`] and a row in `crates/model/src/kind.rs`. Its schema,
//! reference page and structural validation come from its types. If it uses a new Envoy feature, it
//! also needs a field in the plan and its translation in the `xds` crate.

pub mod capability;
mod client_match;
mod destination;
pub mod duration;
pub mod envoy_json;
mod evaluate;
pub mod identity;
mod kind;
pub mod kinds;
mod metadata;
pub mod plan;
mod policy;
mod role;
mod schema;
mod selector;
pub mod services;
pub mod tags;
mod target;
pub mod violation;
pub mod yaml;

pub use capability::{Capabilities, Capability};
pub use destination::{ANY_SERVICE, Destination, Protocol};
pub use duration::GoDuration;
pub use evaluate::{
    ChargedItems, Context, Effective, MeshContext, Note, Place, Policies, Report, Selection,
    Selector, Services, Severity,
};
pub use kind::{ParsedSpec, PolicyKind, SpecSource};
pub use policy::{BackendName, Metadata, Origin, Policy, PolicyName};
pub use role::{NAMESPACE_LABEL, PolicyRole, ROLE_LABEL, RoleError, SYSTEM_NAMESPACES};
pub use schema::regex::is_valid_regex;
pub use selector::TagSelector;
pub use tags::{Tags, subset_tags};
pub use target::{Inbound, Labels, Proxy};
pub use violation::Violation;

/// The tag that names a service.
pub const SERVICE_TAG: &str = "kuma.io/service";
