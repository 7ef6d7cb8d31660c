//! Tracking of used node IDs, which are never reused.

use std::collections::BTreeSet;

use super::types::{MembershipConfig, NodeId};

/// The current members and the highest ID ever assigned, derived from the applied entries. New
/// members always get a higher ID, so any other non-member is considered removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RemovedMembers {
    highest: NodeId,
    members: BTreeSet<NodeId>,
}

impl RemovedMembers {
    /// Restores the state recorded in a snapshot.
    pub(crate) fn new(highest: NodeId, membership: &MembershipConfig) -> Self {
        let mut this = Self { highest, members: BTreeSet::new() };
        this.update(membership);
        this
    }

    /// Applies a new membership, including learners.
    pub(crate) fn update(&mut self, membership: &MembershipConfig) {
        self.members = membership.nodes().map(|(id, _)| *id).collect();
        self.highest = self.highest.max(self.members.last().copied().unwrap_or_default());
    }

    pub(crate) fn highest(&self) -> NodeId {
        self.highest
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        id <= self.highest && !self.members.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Peer;

    #[test]
    fn used_id_without_member_is_removed() {
        let membership = |ids: &[NodeId]| {
            let ids: BTreeSet<NodeId> = ids.iter().copied().collect();
            let peers = ids.iter().map(|id| (*id, Peer::default())).collect::<Vec<_>>();
            let peers: std::collections::BTreeMap<_, _> = peers.into_iter().collect();
            MembershipConfig::new(vec![ids], peers).unwrap()
        };
        let mut removed = RemovedMembers::default();
        assert!(!removed.contains(1), "nothing is applied yet");
        removed.update(&membership(&[1, 2, 3]));
        assert!(!removed.contains(3) && !removed.contains(4), "node 4 may still be added");
        removed.update(&membership(&[1, 2, 3, 4]));
        removed.update(&membership(&[1, 2]));
        assert!(removed.contains(4) && removed.contains(3) && !removed.contains(5));
        assert_eq!(removed.highest(), 4);
        assert_eq!(RemovedMembers::new(4, &membership(&[1, 2])), removed);
    }
}
