//! Deliberate defects in the KDS client, for mutation tests.

use crate::Fence;

/// A deliberate defect that makes the zone bypass a fence and replace its state with the global's
/// full list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Accepts a rolled-back or rewritten history, as if only the cluster ID were checked.
    ObeyRollback,
    /// Accepts the first list from an unknown cluster, even if empty, and deletes every resource
    /// missing from it.
    EmptyListDeletes,
}

impl Mutant {
    /// Mutants by name.
    pub const NAMES: &[(&str, Self)] =
        &[("obey-rollback", Self::ObeyRollback), ("empty-list-deletes", Self::EmptyListDeletes)];

    /// Returns the configured mutant, but only in debug builds with the `mutants` feature.
    pub(crate) fn active(configured: Option<Self>) -> Option<Self> {
        configured.filter(|_| cfg!(all(feature = "mutants", debug_assertions)))
    }

    /// Returns whether this mutant bypasses `fence`.
    pub(crate) fn bypasses(self, fence: &Fence) -> bool {
        match self {
            Self::ObeyRollback => {
                matches!(fence, Fence::RolledBack { .. } | Fence::HistoryMismatch { .. })
            }
            Self::EmptyListDeletes => {
                matches!(fence, Fence::ClusterMismatch { .. } | Fence::OlderBackup { .. })
            }
        }
    }
}
