//! What all members of a cluster understand.

use std::fmt;

/// Says which commands, kinds and fields may stand in a cluster's log: those that every member
/// understands. It rises by one at a time and never falls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// Of a cluster that no entry of its log raised. (Programs that know of no cluster version call
    /// the newest command that they apply 2.)
    pub const FIRST: Self = Self(2);

    /// From here on a zone gets CAs of its own, and no other zone gets those.
    pub const ZONE_CAS: Self = Self(6);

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
