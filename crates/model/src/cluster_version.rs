//! The feature level that all members of a cluster support.

use std::fmt;

/// The version that gates which commands, kinds and fields may appear in the Raft log. It increases
/// by one at a time and never decreases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of a cluster that was never upgraded. Binaries that predate cluster versions
    /// support commands up to version 2.
    pub const FIRST: Self = Self(2);

    /// The first version in which each zone gets its own CAs, which are synced only to that zone.
    pub const ZONE_CAS: Self = Self(6);

    /// The first version in which a zone's policies are written and synced.
    pub const ZONE_POLICIES: Self = Self(10);

    /// The first version that imports resources from Kubernetes.
    pub const KUBERNETES: Self = Self(12);

    /// The first version with the checks that allow admission against a node's local state.
    pub const READ_SETS: Self = Self(14);

    /// The first version that hides the parts of a synced backlog until all have arrived.
    pub const STAGED_SYNC: Self = Self(15);

    /// The first version with the kind MeshedPods.
    pub const MESHED_PODS: Self = Self(16);

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
