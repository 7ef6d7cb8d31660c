//! Admission control: validates a change against the current state and builds its transaction.
//!
//! Admission reads one `Snapshot` and uses no clock or randomness. The state it relied on becomes
//! the transaction's checks, and admission runs again if one of them fails at apply time. The
//! caller's conditions become the transaction's preconditions. A snapshot that may be outdated also
//! needs the checks of [`read_set()`].

mod authorize;
mod batch;
mod ca;
mod delete;
mod from_zone;
mod identity;
mod policy;
mod put;
mod read_set;
mod role;
mod secret;
mod source;
#[cfg(test)]
mod tests;
mod zone;

use crate::quota::{QuotaExceeded, Quotas};
use crate::resource::{Owner, Timestamp};
use crate::transaction::{Check, RequestId, Transaction, WriteOptions};
use crate::violation::Violation;
use crate::{Key, Loopback, Operation, Snapshot};

pub use authorize::Principal;
pub use batch::TransactionBuilder;
pub use ca::{
    CaRequest, CaSource, ca_certificate_key, ca_private_key_key, ca_revocations_key, ca_secret,
    ca_spares_key, zone_ca_key, zone_ca_prefix,
};
pub use from_zone::{SendingZone, attribute_to_zone};
pub(crate) use identity::provided_cas;
pub use read_set::{Intent, read_set};
pub use role::Role;
pub use secret::is_internal_secret;
pub(crate) use source::application_namespace;
pub use source::{CLUSTER_KEYS_PREFIX, MIRROR_PREFIX, cluster_keys};
pub use zone::{meshes_of_deleted_zone, owned_by};

/// Maximum size of a resource's name, labels and canonical spec. It is below the transaction and
/// KDS batch limits, so every accepted resource can be replicated and synced.
pub const MAX_RESOURCE_BYTES: usize = 1 << 20;

/// The part of [`MAX_RESOURCE_BYTES`] reserved for a zone ingress's `availableServices`.
pub const MAX_AVAILABLE_SERVICES_BYTES: usize = MAX_RESOURCE_BYTES / 4 * 3;

/// The inputs to an admission decision.
#[derive(Debug, Clone, Copy)]
pub struct Admission<'a> {
    pub snapshot: &'a Snapshot,
    pub role: &'a Role,
    pub principal: Principal,
    pub quotas: &'a Quotas,
    pub id: RequestId,
    pub now: Timestamp,
    /// Whether unknown fields are violations instead of warnings.
    pub strict: bool,
    /// Whether the caller confirmed that a mesh's mTLS may be disabled.
    pub disable_mtls: bool,
    /// Whether proxies may advertise loopback addresses.
    pub loopback: Loopback,
}

/// A caller's condition on the current resource (RFC 9110, conditional requests).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// `If-Match: "<version>"`, compared with `modified_at`.
    Version(u64),
    /// `If-Match: *`
    Exists,
    /// `If-None-Match: *`
    Absent,
}

/// A change that passed admission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmittedChange {
    /// `None` if the stored resource is already identical.
    pub transaction: Option<Transaction>,
    /// Whether the resource did not exist in the snapshot.
    pub created: bool,
    pub warnings: Vec<String>,
    /// The CAs that the caller must add to the transaction before writing it.
    pub ca_requests: Vec<CaRequest>,
}

/// The reason why admission rejected a change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("Resource is not valid: {}", join_violations(.0))]
    Invalid(Vec<Violation>),
    /// These fields need capabilities that the author lacks.
    #[error("{}", join_violations(.0))]
    Forbidden(Vec<Violation>),
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaExceeded),
    /// The kind is managed on another control plane or is internal.
    #[error("{detail}")]
    ReadOnly { detail: String },
    #[error("mesh {0} does not exist; create it first")]
    MeshNotFound(String),
    #[error("{0} does not exist")]
    NotFound(Key),
    /// A precondition failed. `current` is the resource's `modified_at`, if it exists.
    #[error("{key} {}", current.map_or("does not exist".to_owned(), |v| format!("is at version {v}")))]
    Precondition { key: Key, current: Option<u64> },
    #[error("{key} belongs to {owner}; change it there")]
    NotOwner { key: Key, owner: Owner },
}

fn unchanged_check(snapshot: &Snapshot, key: &Key) -> Check {
    match snapshot.get(key) {
        Some(resource) => Check::Unchanged { key: key.clone(), modified_at: resource.modified_at },
        None => Check::Absent(key.clone()),
    }
}

fn join_violations(violations: &[Violation]) -> String {
    violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

impl Rejection {
    fn invalid(field: &str, reason: impl Into<String>) -> Self {
        Self::Invalid(vec![Violation::new(field, reason)])
    }
}

impl<'a> Admission<'a> {
    /// Creates the admission of an administrator's write, with strict validation and default limits.
    pub fn new(snapshot: &'a Snapshot, role: &'a Role, id: RequestId, now: Timestamp) -> Self {
        Self {
            snapshot,
            role,
            principal: Principal::Administrator,
            quotas: Quotas::DEFAULT,
            id,
            now,
            strict: true,
            disable_mtls: false,
            loopback: Loopback::Denied,
        }
    }

    fn transaction(&self, precondition: Option<(&Key, Precondition)>) -> Transaction {
        let preconditions = precondition.map(|(key, precondition)| precondition.into_check(key));
        Transaction {
            id: self.id,
            at: self.now,
            writer: self.role.owner(),
            preconditions: preconditions.into_iter().collect(),
            checks: Vec::new(),
            operations: Vec::new(),
            options: WriteOptions::default(),
        }
    }

    /// Builds a transaction that only checks that the resource is unchanged, for a no-op request
    /// whose result must still be recorded.
    pub fn noop_transaction(&self, key: &Key) -> Transaction {
        let mut transaction = self.transaction(None);
        transaction.checks.push(unchanged_check(self.snapshot, key));
        transaction
    }

    /// Fails early if the precondition does not hold. A version newer than the snapshot is checked
    /// at apply time instead.
    fn check_precondition(
        &self,
        key: &Key,
        precondition: Option<Precondition>,
    ) -> Result<(), Rejection> {
        let current = self.snapshot.get(key).map(|resource| resource.modified_at);
        let met = match precondition {
            None => true,
            Some(Precondition::Version(expected)) => {
                current == Some(expected) || expected > self.snapshot.version()
            }
            Some(Precondition::Exists) => current.is_some(),
            Some(Precondition::Absent) => current.is_none(),
        };
        if met { Ok(()) } else { Err(Rejection::Precondition { key: key.clone(), current }) }
    }

    /// Returns a check that the resource has not changed since the snapshot.
    fn unchanged_check(&self, key: &Key) -> Check {
        unchanged_check(self.snapshot, key)
    }

    fn check_owner(&self, key: &Key) -> Result<(), Rejection> {
        match self.snapshot.get(key) {
            Some(resource) if resource.owner != self.role.owner() => {
                Err(Rejection::NotOwner { key: key.clone(), owner: resource.owner.clone() })
            }
            _ => Ok(()),
        }
    }
}

impl Precondition {
    fn into_check(self, key: &Key) -> Check {
        let key = key.clone();
        match self {
            Self::Version(modified_at) => Check::Unchanged { key, modified_at },
            Self::Exists => Check::Exists(key),
            Self::Absent => Check::Absent(key),
        }
    }
}

impl AdmittedChange {
    /// Wraps a transaction that creates no resource, such as a deletion.
    fn from_transaction(transaction: Transaction) -> Self {
        let transaction = Some(transaction);
        Self { transaction, created: false, warnings: Vec::new(), ca_requests: Vec::new() }
    }

    /// Adds the PEM certificate and key of a [requested](Self::ca_requests) CA to the transaction.
    /// Does nothing if the CA was not requested.
    pub fn provide_ca(&mut self, mesh: &str, backend: &str, cert_pem: &[u8], key_pem: &[u8]) {
        let matches = |request: &CaRequest| (&*request.mesh, &*request.backend) == (mesh, backend);
        let Some(index) = self.ca_requests.iter().position(matches) else { return };
        let Some(transaction) = &mut self.transaction else { return };
        let request = self.ca_requests.remove(index);
        let secrets = ca::secrets(&request, cert_pem, key_pem);
        transaction.operations.extend(secrets.map(Operation::Put));
    }
}
