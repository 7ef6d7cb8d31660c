//! Which cluster version what needs, and which ones a program takes part in. A new kind of command, of
//! resource or of secret bytes gets its version here, and is not proposed below it.

use higuma_model::{
    Audience, Check, ClusterVersion, Draft, Key, Operation, Resource, Snapshot, Transaction,
};

/// The cluster versions that a program can take part in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Supported {
    pub oldest: ClusterVersion,
    pub newest: ClusterVersion,
}

impl Supported {
    /// By this program. It goes on from what the release before it left. `oldest` may rise by one with
    /// each release; once it is above [`ClusterVersion::FIRST`], new clusters must begin there too.
    pub const OWN: Self = Self { oldest: ClusterVersion::FIRST, newest: ClusterVersion(9) };

    /// As members tell it. Programs that know of no cluster version tell 0 or nothing.
    pub(crate) fn told(oldest: u32, newest: u32) -> Self {
        let version = |told: u32| ClusterVersion(told).max(ClusterVersion::FIRST);
        Self { oldest: version(oldest), newest: version(newest) }
    }

    /// What is told of `oldest`: nothing where it is the first version, as nothing was told then.
    pub(crate) fn oldest_told(self) -> u32 {
        told(self.oldest)
    }

    /// The same of `newest`, to who asks a node before it takes part.
    pub(crate) fn newest_told(self) -> u32 {
        told(self.newest)
    }

    /// Whether the program takes entries and writes in streams. Those of the first version take single
    /// calls only.
    pub(crate) fn knows_streams(self) -> bool {
        self.newest > ClusterVersion::FIRST
    }

    /// Whether the program goes on with a cluster as it finds it.
    pub(crate) fn check(self, cluster: ClusterVersion) -> Result<(), Unsupported> {
        let oldest = self.oldest;
        if cluster < oldest {
            return Err(Unsupported::Older { cluster, oldest });
        }
        self.follow(cluster)
    }

    /// Whether the program can follow a cluster to a version. To one that is older, too: what comes
    /// next in the log may raise it.
    pub(crate) fn follow(self, cluster: ClusterVersion) -> Result<(), Unsupported> {
        let newest = self.newest;
        if cluster > newest { Err(Unsupported::Newer { cluster, newest }) } else { Ok(()) }
    }
}

fn told(version: ClusterVersion) -> u32 {
    if version == ClusterVersion::FIRST { 0 } else { version.0 }
}

/// Why a program does not take part in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    #[error(
        "the cluster is at cluster version {cluster}, and this program supports up to {newest}: all \
         nodes were upgraded, and there is no way back. Start this node with the program that the \
         others run"
    )]
    Newer { cluster: ClusterVersion, newest: ClusterVersion },
    #[error(
        "the cluster is at cluster version {cluster}, and this program supports {oldest} and later: \
         no release can be left out. Start this node with the program that it had, and upgrade all \
         nodes to a release in between first"
    )]
    Older { cluster: ClusterVersion, oldest: ClusterVersion },
}

/// The cluster version that a transaction needs. Of what the state holds already every member knows.
pub(crate) fn needed(transaction: &Transaction, state: &Snapshot) -> ClusterVersion {
    let of_operation = |operation: &Operation| match operation {
        Operation::Put(Draft { audience: Audience::Only(_), .. }) => OWN_AUDIENCES,
        Operation::Put(draft) => of_resource(&draft.key, state),
        Operation::Delete(_) | Operation::DeleteMesh(_) => ClusterVersion::FIRST,
        Operation::DeleteZone(_) | Operation::ReplaceStore(_) => ZONES_AS_A_WHOLE,
        Operation::Receive(received) => of_all(&received.upserts, state),
        Operation::Adopt(adopted) => of_all(&adopted.received.upserts, state),
    };
    let of_check = |check: &Check| match check {
        Check::Epoch(_) => EPOCH_CHECKS,
        _ => ClusterVersion::FIRST,
    };
    let checks = transaction.checks.iter().map(of_check);
    let needed = transaction.operations.iter().map(of_operation).chain(checks).max();
    needed.unwrap_or(ClusterVersion::FIRST)
}

fn of_all(resources: &[Resource], state: &Snapshot) -> ClusterVersion {
    let needed = resources.iter().map(|resource| of_resource(&resource.key, state));
    needed.max().unwrap_or(ClusterVersion::FIRST)
}

fn of_resource(key: &Key, state: &Snapshot) -> ClusterVersion {
    let kind = key.kind();
    let is_known = || state.of_kind(kind).next().is_some();
    match kind.info().since {
        ClusterVersion::FIRST => ClusterVersion::FIRST,
        _ if is_known() => ClusterVersion::FIRST,
        version => version,
    }
}

/// Of what deletes a zone with what it owns, and replaces its store.
const ZONES_AS_A_WHOLE: ClusterVersion = ClusterVersion(4);

/// Of checks that the epoch is the same still.
const EPOCH_CHECKS: ClusterVersion = ClusterVersion(8);

/// Of what single zones get, such as CAs of their own.
const OWN_AUDIENCES: ClusterVersion = ClusterVersion::ZONE_CAS;

/// Of secrets that are encrypted: the command that begins it is proposed from here on.
pub(crate) const ENCRYPTED_SECRETS: ClusterVersion = ClusterVersion(3);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use higuma_model::{
        ClusterId, Kind, Labels, Owner, RequestId, SecretBytes, Spec, Terms, Timestamp,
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
            demands: vec![],
            checks: vec![],
            operations: vec![Operation::Delete(draft.key.clone()), Operation::Put(draft)],
            terms: Terms::default(),
        }
    }

    #[test]
    fn what_is_new_needs_a_newer_version_until_every_member_has_seen_it() {
        let mut state = Snapshot::new(ClusterId(1));
        assert_eq!(needed(&put(Kind::Secret), &state), ClusterVersion::FIRST);
        assert_eq!(needed(&put(Kind::GlobalSecret), &state), ClusterVersion(3));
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
        assert_eq!(needed(&put(Kind::GlobalSecret), &state), ClusterVersion::FIRST);
    }

    #[test]
    fn a_cluster_rises_by_one_and_never_falls() {
        let mut state = Snapshot::new(ClusterId(1));
        for (to, then) in [(4, 2), (2, 2), (3, 3), (2, 3), (3, 3), (4, 4)] {
            state.upgrade(ClusterVersion(to));
            assert_eq!(state.cluster_version(), ClusterVersion(then), "upgraded to {to}");
        }
    }

    #[test]
    fn what_a_program_tells_is_what_the_others_hear() {
        for (oldest, newest, told) in [(2, 2, (0, 0)), (2, 3, (0, 3)), (3, 4, (3, 4))] {
            let own = Supported { oldest: ClusterVersion(oldest), newest: ClusterVersion(newest) };
            assert_eq!((own.oldest_told(), own.newest_told()), told);
            assert_eq!(Supported::told(own.oldest_told(), own.newest_told()), own);
        }
    }
}
