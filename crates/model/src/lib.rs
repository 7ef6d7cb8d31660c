//! What the control plane is about: resources, their rules, and the state that holds them.
//!
//! Pure: no IO, no clock, no random number, no async. Time, identities and keys are inputs.
//!
//! ```text
//! document ──parse, validate──► admission(&Snapshot) ──► Transaction ──(store)──► Snapshot
//!                                                                       since ──► Delta
//! ```

mod address;
mod admission;
mod advice;
mod cluster_name;
mod cluster_version;
mod content;
mod delta;
mod document;
mod evaluate;
mod fair;
mod json;
mod key;
mod kind;
mod names;
mod origin;
mod printable;
mod reserved;
pub mod resource;
mod revocation;
mod schema;
mod snapshot;
pub mod spec;
#[cfg(feature = "testing")]
pub mod testing;
mod transaction;
mod validate;
mod violation;
pub mod vip;

pub use address::{Loopback, announced, unannounceable};
pub use admission::{
    Admission, Admitted, MAX_OFFERED_BYTES, MAX_RESOURCE_BYTES, Made, Need, Precondition,
    Rejection, Role, Together, ca_certificate_key, ca_private_key_key, ca_revocations_key,
    ca_secret, ca_spares_key, is_kept_inside, owned_by, zone_ca_key, zone_ca_prefix,
};
pub use advice::advice;
pub use cluster_name::{BadClusterName, ClusterName, PROXY_URI};
pub use cluster_version::ClusterVersion;
pub use content::digest;
pub use delta::Delta;
pub use document::{
    DEFAULT_MESH, Document, Expected, parse_rfc3339, render, render_secret, rfc3339,
};
pub use fair::fair_order;
pub use json::UniqueKeys;
pub use key::Key;
pub use kind::{Author, Kind, KindInfo, Reach, Scope, UnknownKind, Wire};
pub use names::{hashed_name, unhashed_name};
pub use origin::{BadReason, MAX_REASON_BYTES, Origin};
pub use printable::{MAX_PRINTABLE_BYTES, is_unprintable, printable, printable_lines};
pub use reserved::ReservedSecret;
pub use resource::labels;
pub use resource::{
    Audience, Encrypted, KindSpec, Labels, Owner, Resource, SecretBytes, SecretsKeyId, Spec,
    Timestamp, UnreadableSpec,
};
pub use revocation::{ZoneRevocations, zone_of_uri};
pub use schema::{Canonical, Source, canonical_spec, canonicalise};
pub use snapshot::{
    BelowHorizon, Changes, ClusterId, Contents, Encryption, Epoch, Keyed, MAX_PREDECESSORS,
    MAX_REPLACED, MAX_RESULTS, MAX_TOMBSTONES, RESULT_AGE_MS, Reencrypted, Snapshot, Tombstone,
    Upstream,
};
pub use transaction::{
    Adopted, Check, DEFAULT_QUOTA_BYTES, Draft, Effect, Idempotency, MAX_BULK_OPERATIONS,
    MAX_ENTRY_BYTES, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Operation, Outcome, Received, Refusal,
    ReplacedStore, RequestId, Terms, Transaction,
};
pub use validate::{Checked, check};
pub use violation::{MAX_VIOLATIONS, Violation};
