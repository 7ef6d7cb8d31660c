//! Cluster version requirements, and the versions that this binary supports. Each new kind of
//! command, resource or secret encoding gets a version here and is not proposed below it.

use higuma_model::{
    Audience, Check, ClusterVersion, Draft, Key, Operation, Snapshot, SyncBatch, Transaction,
    labels,
};

/// The range of cluster versions that a binary supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupportedVersions {
    pub oldest: ClusterVersion,
    pub newest: ClusterVersion,
}

impl SupportedVersions {
    /// The range for this binary, which must overlap with the previous release. `oldest` may
    /// increase by one per release; once it exceeds [`ClusterVersion::FIRST`], new clusters must
    /// start there too.
    pub const CURRENT: Self = Self { oldest: ClusterVersion::FIRST, newest: ClusterVersion(16) };

    /// Decodes a member's advertised range. Releases that predate cluster versions send 0.
    pub(crate) fn from_wire(oldest: u32, newest: u32) -> Self {
        let version = |raw: u32| ClusterVersion(raw).max(ClusterVersion::FIRST);
        Self { oldest: version(oldest), newest: version(newest) }
    }

    /// Encodes `oldest`. The first version is sent as 0, to match releases without the field.
    pub(crate) fn oldest_wire(self) -> u32 {
        to_wire(self.oldest)
    }

    /// Encodes `newest` in the same way, for the `Hello` reply.
    pub(crate) fn newest_wire(self) -> u32 {
        to_wire(self.newest)
    }

    /// Returns whether streamed appends and proposals are supported. The first version has only
    /// unary RPCs.
    pub(crate) fn supports_streams(self) -> bool {
        self.newest > ClusterVersion::FIRST
    }

    /// Checks that a cluster's version is within the range.
    pub(crate) fn check(self, cluster: ClusterVersion) -> Result<(), UnsupportedVersion> {
        let oldest = self.oldest;
        if cluster < oldest {
            return Err(UnsupportedVersion::Older { cluster, oldest });
        }
        self.check_not_newer(cluster)
    }

    /// Checks only the upper bound. An older version is allowed, because a later log entry may
    /// raise it.
    pub(crate) fn check_not_newer(self, cluster: ClusterVersion) -> Result<(), UnsupportedVersion> {
        let newest = self.newest;
        if cluster > newest { Err(UnsupportedVersion::Newer { cluster, newest }) } else { Ok(()) }
    }
}

fn to_wire(version: ClusterVersion) -> u32 {
    if version == ClusterVersion::FIRST { 0 } else { version.0 }
}

/// An error indicating that this binary does not support the cluster's version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedVersion {
    #[error(
        "the cluster is at cluster version {cluster}, but this binary supports up to \
         {newest}: downgrades are not possible after all nodes were upgraded. Start this \
         node with the same release as the others"
    )]
    Newer { cluster: ClusterVersion, newest: ClusterVersion },
    #[error(
        "the cluster is at cluster version {cluster}, but this binary supports {oldest} and \
         later: releases cannot be skipped. Start this node with its previous release, and \
         upgrade all nodes to an intermediate release first"
    )]
    Older { cluster: ClusterVersion, oldest: ClusterVersion },
}

/// Returns the cluster version that a transaction requires. Kinds already in `state` need no
/// upgrade.
pub(crate) fn required_version(transaction: &Transaction, state: &Snapshot) -> ClusterVersion {
    // The policies of a global or a standalone zone have no zone label.
    let is_zone_policy = |draft: &Draft| {
        draft.key.kind().info().is_target_ref_policy() && draft.labels.contains_key(labels::ZONE)
    };
    let for_operation = |operation: &Operation| match operation {
        Operation::Put(Draft { audience: Audience::Only(_), .. }) => ZONE_AUDIENCES,
        Operation::Put(draft) if is_zone_policy(draft) => {
            ClusterVersion::ZONE_POLICIES.max(required_for_key(&draft.key, state))
        }
        Operation::Put(draft) => required_for_key(&draft.key, state),
        Operation::Delete(_) | Operation::DeleteMesh(_) => ClusterVersion::FIRST,
        Operation::DeleteZone(_) | Operation::ReplaceStore(_) => ZONE_OPERATIONS,
        Operation::Receive(received) => required_for_batch(received, state),
        Operation::Adopt(adopted) => required_for_batch(&adopted.batch, state),
    };
    let for_check = |check: &Check| match check {
        Check::Epoch(_) => EPOCH_CHECKS,
        Check::CreatedAt { .. } | Check::ListUnchanged { .. } => ClusterVersion::READ_SETS,
        _ => ClusterVersion::FIRST,
    };
    let checks = transaction.checks.iter().map(for_check);
    let required = transaction.operations.iter().map(for_operation).chain(checks).max();
    required.unwrap_or(ClusterVersion::FIRST)
}

fn required_for_batch(batch: &SyncBatch, state: &Snapshot) -> ClusterVersion {
    let is_staged = batch.is_partial || batch.adoption_part.is_some();
    let minimum = if is_staged { ClusterVersion::STAGED_SYNC } else { ClusterVersion::FIRST };
    let required = batch.upserts.iter().map(|resource| match resource.is_zone_policy() {
        true => ClusterVersion::ZONE_POLICIES.max(required_for_key(&resource.key, state)),
        false => required_for_key(&resource.key, state),
    });
    required.fold(minimum, Ord::max)
}

fn required_for_key(key: &Key, state: &Snapshot) -> ClusterVersion {
    let kind = key.kind();
    let is_known = || state.of_kind(kind).next().is_some();
    match kind.info().since {
        ClusterVersion::FIRST => ClusterVersion::FIRST,
        _ if is_known() => ClusterVersion::FIRST,
        version => version,
    }
}

/// Required for deleting a zone with its resources and for replacing its store.
const ZONE_OPERATIONS: ClusterVersion = ClusterVersion(4);

/// Required for epoch checks.
const EPOCH_CHECKS: ClusterVersion = ClusterVersion(8);

/// Required for resources addressed to specific zones, such as per-zone CAs.
const ZONE_AUDIENCES: ClusterVersion = ClusterVersion::ZONE_CAS;

/// Required for the command that enables secrets encryption.
pub(crate) const ENCRYPTED_SECRETS: ClusterVersion = ClusterVersion(3);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use higuma_model::{
        ClusterId, Kind, Labels, Owner, RequestId, Resource, SecretBytes, Spec, Timestamp,
        WriteOptions,
    };

    use super::*;

    fn put(kind: Kind) -> Transaction {
        let draft = Draft {
            key: Key::new(kind, "", "a"),
            audience: Audience::None,
            labels: Labels::new(),
            spec: Spec::Secret(SecretBytes::plain(b"s")),
            status: None,
        };
        Transaction {
            id: RequestId { at: Timestamp(1), random: 1 },
            at: Timestamp(1),
            writer: Owner::Global,
            preconditions: vec![],
            checks: vec![],
            operations: vec![Operation::Delete(draft.key.clone()), Operation::Put(draft)],
            options: WriteOptions::default(),
        }
    }

    #[test]
    fn new_kind_requires_upgrade_unless_already_stored() {
        let mut state = Snapshot::new(ClusterId(1));
        assert_eq!(required_version(&put(Kind::Secret), &state), ClusterVersion::FIRST);
        assert_eq!(required_version(&put(Kind::GlobalSecret), &state), ClusterVersion(3));
        let Operation::Put(draft) = put(Kind::GlobalSecret).operations.remove(1) else { panic!() };
        state.put(Arc::new(Resource {
            key: draft.key,
            owner: Owner::Global,
            version: 1,
            modified_at: 1,
            created: Timestamp(1),
            modified: Timestamp(1),
            audience: draft.audience,
            labels: draft.labels,
            spec: draft.spec,
            status: None,
        }));
        assert_eq!(required_version(&put(Kind::GlobalSecret), &state), ClusterVersion::FIRST);
    }

    #[test]
    fn zone_policy_requires_upgrade() {
        let state = Snapshot::new(ClusterId(1));
        let mut transaction = put(Kind::MeshTimeout);
        assert_eq!(required_version(&transaction, &state), Kind::MeshTimeout.info().since);
        let Operation::Put(draft) = &mut transaction.operations[1] else { panic!() };
        draft.labels.insert(labels::ZONE.to_owned(), "east".to_owned());
        assert_eq!(required_version(&transaction, &state), ClusterVersion::ZONE_POLICIES);
    }

    #[test]
    fn cluster_version_only_increases_by_one() {
        let mut state = Snapshot::new(ClusterId(1));
        for (to, expected) in [(4, 2), (2, 2), (3, 3), (2, 3), (3, 3), (4, 4)] {
            state.upgrade(ClusterVersion(to));
            assert_eq!(state.cluster_version(), ClusterVersion(expected), "upgraded to {to}");
        }
    }

    #[test]
    fn supported_versions_round_trip() {
        for (oldest, newest, wire) in [(2, 2, (0, 0)), (2, 3, (0, 3)), (3, 4, (3, 4))] {
            let supported = SupportedVersions {
                oldest: ClusterVersion(oldest),
                newest: ClusterVersion(newest),
            };
            assert_eq!((supported.oldest_wire(), supported.newest_wire()), wire);
            assert_eq!(
                SupportedVersions::from_wire(supported.oldest_wire(), supported.newest_wire()),
                supported
            );
        }
    }
}
