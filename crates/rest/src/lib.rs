//! Kuma's REST API over a store, for the global and the zone control planes.
//!
//! `routes` declares every operation with its authorization and its types. A write request is parsed into a [`Document`](higuma_model::Document), admitted as a transaction
//! and applied by the store. Reads use a snapshot with the requested consistency. Resource
//! semantics belong to `model`, not to this crate.

mod admin;
mod agent;
mod api;
mod authority;
mod backup;
mod body;
mod caller;
mod check;
mod cluster;
mod diagnose;
mod error;
pub mod expiry;
mod guard;
mod gui;
mod history;
mod idempotency;
mod import;
mod index;
mod insight;
mod limited;
mod local_admin;
mod members;
mod mutant;
mod optimistic;
mod origin;
mod overview;
mod path;
mod permission;
mod progress;
mod query;
mod quota;
mod read;
mod response;
mod roles;
mod routes;
mod rules;
mod shares;
pub mod stateful_set;
mod tokens;
mod transaction;
mod watch;
mod write;

pub use api::{Api, Authority, AuthorityError, CaPair, Slots, router};
pub use authority::BuiltinAuthority;
pub use error::{Action, ApiError};
pub use idempotency::IdempotencyKey;
pub use limited::{EvaluationError, run_limited};
pub use local_admin::LocalCredential;
pub use members::{MemberFlag, MembersError, TimerFlags, TimersError, member_list, members_tls};
pub use mutant::Mutant;
pub use progress::{NoProgress, Progress, ProxyLookup, ProxyProgress};
pub use roles::{BindingError, Roles, RolesError, RolesFileError, roles};
pub use tokens::zone_token_for_global;
