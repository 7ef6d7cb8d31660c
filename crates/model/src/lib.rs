//! The control plane's data model: resources, validation, admission and state snapshots.
//!
//! This crate is deterministic and does no I/O. Callers supply timestamps, IDs and keys.
//!
//! ```text
//! document ──parse, validate──► admission(&Snapshot) ──► Transaction ──(store)──► Snapshot
//!                                                                       since ──► Delta
//! ```

mod address;
mod admission;
mod backoff;
mod cluster_name;
mod cluster_version;
mod content;
mod delta;
mod document;
mod evaluate;
mod external;
mod fair;
pub mod hostname;
mod json;
mod key;
mod kind;
mod names;
mod origin;
mod policy_scope;
mod printable;
mod protobuf;
mod quota;
mod reserved;
pub mod resource;
mod revocation;
mod schema;
mod services;
mod snapshot;
mod sni;
pub mod spec;
#[cfg(feature = "testing")]
pub mod testing;
mod transaction;
mod validate;
pub mod vip;
mod warnings;

pub use address::{Loopback, advertise_error, advertised_addresses};
pub use admission::{
    Admission, AdmittedChange, CLUSTER_KEYS_PREFIX, CaRequest, CaSource, Intent,
    MAX_AVAILABLE_SERVICES_BYTES, MAX_RESOURCE_BYTES, MIRROR_PREFIX, Precondition, Principal,
    Rejection, Role, SendingZone, TransactionBuilder, attribute_to_zone, ca_certificate_key,
    ca_private_key_key, ca_revocations_key, ca_secret, ca_spares_key, cluster_keys,
    is_internal_secret, meshes_of_deleted_zone, owned_by, read_set, zone_ca_key, zone_ca_prefix,
};
pub use backoff::Backoff;
pub use cluster_name::{ClusterName, InvalidClusterName, PROXY_URI_PREFIX};
pub use cluster_version::ClusterVersion;
pub use content::digest;
pub use delta::Delta;
pub use document::{
    DEFAULT_MESH, Document, ExpectedKey, parse_rfc3339, render, render_secret, rfc3339,
};
pub use external::{CaSecrets, SECRET_INPUTS, secret_updates};
pub use fair::fair_order;
use higuma_policy::violation;
pub use higuma_policy::{Capabilities, Capability, SYSTEM_NAMESPACES, capability, duration, yaml};
pub use json::UniqueKeys;
pub use key::Key;
pub use kind::{Author, KUMA_KINDS, Kind, KindInfo, Scope, SyncScope, UnknownKind, WireFormat};
pub use names::{fnv1a, hashed_name, unhashed_name};
pub use origin::{InvalidReason, MAX_REASON_BYTES, Origin};
pub use policy_scope::zone_copy_key;
pub use printable::{MAX_PRINTABLE_BYTES, is_unprintable, printable, printable_lines};
pub use quota::{
    Account, BYTES_PER_CHANGE, DEFAULT_QUOTA_BYTES, InvalidQuota, Ledger, Metric, QuotaExceeded,
    QuotaScope, QuotaSetting, Quotas, Usage, change_cost, quota_remedy,
};
pub use reserved::ReservedSecret;
pub use resource::labels;
pub use resource::{
    Audience, Ciphertext, KindSpec, Labels, Owner, Resource, SecretBytes, SecretsKeyId, Spec,
    SpecDecodeError, Timestamp,
};
pub use revocation::{ZoneRevocations, zone_from_uri};
pub use schema::{CanonicalSpec, Source, canonical_spec, canonicalize};
pub use services::{Backing, MESH_SERVICE_GENERATOR, ServiceResource, is_mesh_service_name};
pub use snapshot::{
    BelowHorizon, Changes, ClusterId, Contents, Encryption, Epoch, KeyedRequest, MAX_PREDECESSORS,
    MAX_REPLACED_STORES, MAX_RESULTS, MAX_TOMBSTONES, RESULT_TTL_MS, ReencryptedSecret, Snapshot,
    Tombstone, Upstream,
};
pub use sni::SniParts;
pub use transaction::{
    Adoption, ApplyRejection, Check, Draft, Effect, Idempotency, MAX_BULK_OPERATIONS,
    MAX_ENTRY_BYTES, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Operation, Outcome, ReplacedStore,
    RequestId, SyncBatch, Transaction, WriteOptions,
};
pub use validate::{ValidatedSpec, check, count_values, escape_dots, is_dns_label, unescape_dots};
pub use violation::{MAX_VIOLATIONS, Violation};
pub use warnings::{change_warnings, plan_warnings, unenforced_permissions, unmatched_references};
