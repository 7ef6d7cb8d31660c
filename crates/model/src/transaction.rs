//! Transactions: checks and operations that are applied atomically.

use std::sync::Arc;

use crate::resource::{Audience, Labels, Owner, Resource, Spec, Timestamp};
use crate::snapshot::{ClusterId, Upstream};
use crate::{Key, Kind};

/// Maximum number of operations in a REST transaction. It fits a mesh with its policies, yet
/// applies quickly enough not to stall the log.
pub const MAX_OPERATIONS: usize = 128;

/// Maximum number of operations in an administrator's bulk transaction, which imports a mesh
/// atomically. About this many typical policies fit into [`MAX_TRANSACTION_BYTES`].
pub const MAX_BULK_OPERATIONS: usize = 2048;

/// Maximum size of a REST transaction request. It matches etcd's request limit.
pub const MAX_TRANSACTION_BYTES: usize = 3 << 19;

/// Maximum size of an encoded transaction, which is one log entry. The margin above
/// [`MAX_TRANSACTION_BYTES`] is for CA secrets, checks and framing.
pub const MAX_ENTRY_BYTES: usize = 2 << 20;

/// The ID of a write, used to deduplicate retries. IDs are ordered by `at`. One that is older than
/// the cached results is rejected, so it is never applied twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    pub at: Timestamp,
    pub random: u64,
}

/// An atomic change, stored as one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    pub id: RequestId,
    /// The proposer's time. The state machine never reads the clock.
    pub at: Timestamp,
    /// The acting owner. An operation on another owner's resource rejects the transaction.
    pub writer: Owner,
    /// The caller's conditions, such as `If-Match`. A failure is returned to the caller.
    pub preconditions: Vec<Check>,
    /// The state that admission relied on. A failure causes admission to run again.
    pub checks: Vec<Check>,
    pub operations: Vec<Operation>,
    pub options: WriteOptions,
}

/// Options for user transactions. A control plane's own writes use the defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// The caller's idempotency key and the response to record for it.
    pub idempotency: Option<Idempotency>,
    /// The proposer's limit on the total [`Resource::size`]. Writes that grow the state beyond it
    /// are rejected. It is logged so that all nodes agree, regardless of their configuration.
    pub quota: Option<u64>,
}

/// The `Idempotency-Key` of a request. The first successful attempt is recorded with its response,
/// so that retries through any node are deduplicated.
///
/// Each retry has its own [`RequestId`]. The key maps to the first attempt's ID and expires with
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Idempotency {
    /// A digest of the caller's key.
    pub key: u128,
    /// A digest of the request. A different request with the same key is rejected.
    pub request: u128,
    /// The result to return for each requested operation.
    pub effects: Arc<[Effect]>,
}

/// The effect of a request on one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Created,
    Updated,
    /// The resource was already identical.
    Unchanged {
        modified_at: u64,
    },
    Deleted,
}

/// A condition that must hold when a transaction is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// The resource's `modified_at` is this version.
    Unchanged {
        key: Key,
        modified_at: u64,
    },
    Absent(Key),
    Exists(Key),
    /// The mesh has no resource of the kind.
    Empty {
        kind: Kind,
        mesh: Arc<str>,
    },
    /// The current epoch has this nonce, so the leader has not changed since the write was planned.
    Epoch(u64),
    /// The resource exists and was created at this time, so it has not been deleted and recreated.
    CreatedAt {
        key: Key,
        created: Timestamp,
    },
    /// The mesh has `count` resources of the kind, and none was written after `version`.
    ListUnchanged {
        kind: Kind,
        mesh: Arc<str>,
        count: u64,
        version: u64,
    },
}

impl Check {
    /// Returns a check that a mesh's resources of one kind are still those in `snapshot`.
    pub fn list_unchanged(snapshot: &crate::Snapshot, kind: Kind, mesh: &str) -> Self {
        Self::ListUnchanged {
            kind,
            mesh: mesh.into(),
            count: snapshot.in_mesh(kind, mesh).count() as u64,
            version: snapshot.version(),
        }
    }
}

/// A change to one or more resources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Put(Draft),
    /// Deletes a resource if it exists.
    Delete(Key),
    /// Deletes a Mesh and all resources in it that the writer owns.
    DeleteMesh(Arc<str>),
    /// Deletes a Zone and all resources that it owns, and unbinds its store.
    DeleteZone(Arc<str>),
    /// Unbinds a zone's store on the global control plane, so that a new one can connect.
    ReplaceStore(ReplacedStore),
    /// Applies a batch synced from another store and records the new position.
    Receive(SyncBatch),
    /// Switches a zone to a different upstream history at an operator's request.
    Adopt(Adoption),
}

/// A batch of resources received over KDS. It is written atomically with its position, so that a
/// replay has no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncBatch {
    /// The sending zone, or `None` if the sender is the global control plane.
    pub zone: Option<Arc<str>>,
    /// The receiver's position in the sender's history after this batch.
    pub position: Upstream,
    /// The sender's version that this batch is based on. A receiver behind it must not apply it.
    pub base_version: Option<u64>,
    /// Resources with their owner's `version` and timestamps. `modified_at` is set at apply time.
    pub upserts: Vec<Resource>,
    pub removed: Vec<Key>,
    /// Whether more of the same backlog follows. Such a batch is [staged](crate::Snapshot::stage),
    /// and becomes visible with the next one that is not partial.
    pub is_partial: bool,
    /// The number of this part of an adoption, from 0. Such parts are staged apart from the
    /// backlog, which the last one discards, and a sync never resumes from them.
    pub adoption_part: Option<u32>,
}

/// The zone store to replace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacedStore {
    pub zone: Arc<str>,
    /// The expected store. Nothing is replaced if the zone is bound to another one at apply time.
    pub store: ClusterId,
}

/// A zone's switch to another upstream history, or to a rolled-back version of the same one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adoption {
    /// The expected current position. Nothing is adopted if the zone is at another one.
    pub replaces: Upstream,
    /// The difference between the local state and the adopted history.
    pub batch: SyncBatch,
}

/// An admitted resource without its versions and timestamps, which are set at apply time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    pub key: Key,
    pub audience: Audience,
    pub labels: Labels,
    pub spec: Spec,
    pub status: Option<Arc<str>>,
}

impl Draft {
    /// Returns the resource that `owner` would store, with zero versions and timestamps.
    pub fn to_resource(&self, owner: Owner) -> Resource {
        let Self { key, audience, labels, spec, status } = self.clone();
        Resource {
            key,
            owner,
            version: 0,
            modified_at: 0,
            created: Timestamp(0),
            modified: Timestamp(0),
            audience,
            labels,
            spec,
            status,
        }
    }
}

/// The result of applying a transaction, which is the same on every node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction was applied at `version`. For a no-op, this is the current version.
    Applied {
        version: u64,
    },
    Rejected(ApplyRejection),
}

/// The reason why the state machine rejected a transaction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyRejection {
    /// A precondition failed. `current` is the resource's `modified_at`, if it exists.
    #[error("precondition failed: found {} for {key}", current.map_or("no resource".to_owned(), |v| format!("version {v}")))]
    Precondition { key: Key, current: Option<u64> },
    /// The state that admission relied on has changed.
    #[error("the state changed concurrently: {detail}")]
    Stale { detail: String },
    /// A synced batch came from a store other than the bound one.
    #[error("received a batch from store {sender}, expected store {bound}")]
    StoreMismatch { sender: ClusterId, bound: ClusterId },
    #[error("{key} belongs to {owner}; change it there")]
    NotOwner { key: Key, owner: Owner },
    #[error(
        "this Idempotency-Key was used for another request; use a new key, or retry with \
         the same method, path, preconditions and body"
    )]
    KeyReused,
    /// The change would grow the state to `bytes`.
    #[error(
        "resources would use {bytes} bytes, more than the quota of {quota}; delete unused \
         resources (deletes still work), or restart the control planes with a larger \
         --state-quota"
    )]
    QuotaExceeded { bytes: u64, quota: u64 },
    #[error(
        "the request is too old to be deduplicated; check the current state and send a new \
         request"
    )]
    Expired,
}
