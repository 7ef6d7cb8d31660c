//! Conditions under which a receiver stops syncing from its sender.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::{ClusterId, Key, Kind, Owner, Resource, Snapshot};

use crate::batch::Position;
use crate::proto::higuma::commit::ResumeMode;
use crate::wire::Direction;

/// An inventory sync that removes more resources of one kind than both thresholds suggests that the
/// sender lost its state. Legitimate cleanups of that size during a disconnect are rare, and one
/// command confirms them.
const MASS_REMOVAL_COUNT: usize = 50;
const MASS_REMOVAL_PERCENT: usize = 20;

/// The reason a receiver is fenced. Each message includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fence {
    #[error(
        "the sender is cluster {sender}, but the local data came from cluster {local}; \
         correct the address, or switch clusters with `higuma zone adopt`"
    )]
    ClusterMismatch { local: ClusterId, sender: ClusterId },
    #[error(
        "the sender is cluster {sender}, restored from a backup at version {restored}, but \
         this zone has synced version {}. The zone keeps its data until the policies match \
         or you run `higuma zone adopt`", local.version
    )]
    OlderBackup { local: Position, sender: ClusterId, restored: u64 },
    #[error(
        "the sender is cluster {sender}, but this zone is pinned to {pinned}; correct the \
         address or the pinned ID"
    )]
    PinMismatch { pinned: ClusterId, sender: ClusterId },
    #[error(
        "the sender's history up to version {} differs from the synced history: the cluster \
         was restored or recreated. The zone keeps its data until you run `higuma zone \
         adopt`", local.version
    )]
    HistoryMismatch { local: Position },
    #[error(
        "the sender's cluster is at version {sender}, behind the synced version {}: it was \
         rolled back. The zone keeps its data until you run `higuma zone adopt`", local.version
    )]
    RolledBack { local: Position, sender: u64 },
    #[error(
        "the sender would remove {removed} of {total} {kind} resources after a long \
         disconnect. The zone keeps them until you run `higuma zone adopt`"
    )]
    MassRemoval { kind: Kind, removed: usize, total: usize },
}

impl Fence {
    /// Returns whether the fence is lifted automatically if the sender has the same policies.
    pub(crate) fn may_auto_adopt(&self) -> bool {
        matches!(self, Self::OlderBackup { .. })
    }
}

/// The contents of the sender's opening commit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Opening {
    pub(super) at: Position,
    pub(super) mode: ResumeMode,
    /// The sender's predecessor cluster and the last version inherited from it.
    pub(super) predecessor: Option<(ClusterId, u64)>,
}

/// Returns a fence if the opening is incompatible with `position` or the pinned cluster.
pub(super) fn check(
    position: Option<Position>,
    pinned: Option<ClusterId>,
    opening: Opening,
) -> Option<Fence> {
    let Opening { at, mode, predecessor } = opening;
    if let Some(pinned) = pinned.filter(|pinned| *pinned != at.cluster) {
        return Some(Fence::PinMismatch { pinned, sender: at.cluster });
    }
    let local = position?;
    if local.cluster != at.cluster {
        match predecessor.filter(|(cluster, _)| *cluster == local.cluster) {
            None => {
                return Some(Fence::ClusterMismatch { local: local.cluster, sender: at.cluster });
            }
            Some((_, restored)) if local.version > restored => {
                return Some(Fence::OlderBackup { local, sender: at.cluster, restored });
            }
            Some(_) => {}
        }
    }
    match mode {
        ResumeMode::RolledBack => Some(Fence::RolledBack { local, sender: at.version }),
        // A full list means that the sender does not recognize the receiver's position.
        ResumeMode::Foreign | ResumeMode::List => Some(Fence::HistoryMismatch { local }),
        ResumeMode::None | ResumeMode::Resume | ResumeMode::Inventory => None,
    }
}

/// Counts only the sender's own resources, so that one zone cannot fence another by removing its own.
pub(super) fn mass_removal(
    direction: &Direction,
    removed: &[Key],
    local: &Snapshot,
) -> Option<Fence> {
    let sender = direction.sender().map_or(Owner::Global, Owner::zone);
    let is_own = |key: &&Key| local.get(key).is_some_and(|stored| stored.owner == sender);

    // A role can empty its own meshes, whereas a sender that has lost data spares none.
    let changed = BTreeSet::from_iter(removed.iter().filter(is_own).map(Key::owning_mesh));
    let is_spared = |stored: &Arc<Resource>| {
        stored.key.kind().info().policy.is_some()
            && stored.owner == sender
            && !changed.contains(&stored.key.owning_mesh())
    };
    if sender == Owner::Global && local.iter().any(is_spared) {
        return None;
    }

    let mut by_kind = BTreeMap::<Kind, usize>::new();
    for key in removed.iter().filter(is_own) {
        *by_kind.entry(key.kind()).or_default() += 1;
    }
    by_kind.into_iter().filter(|(_, removed)| *removed > MASS_REMOVAL_COUNT).find_map(
        |(kind, removed)| {
            let synced = local.of_kind(kind).filter(|stored| stored.owner == sender);
            let total = synced.count();
            let exceeded = removed * 100 > total * MASS_REMOVAL_PERCENT;
            exceeded.then_some(Fence::MassRemoval { kind, removed, total })
        },
    )
}
