//! The lineage of clusters that were restored from a backup or from a surviving node.

use super::{ClusterId, Contents, Snapshot, Upstream};
use crate::{Kind, Owner};

/// Maximum number of recorded predecessors. A peer that missed more restores than this sees an
/// unrelated history.
pub const MAX_PREDECESSORS: usize = 16;

impl Snapshot {
    /// Iterates over the clusters that this one was restored from, oldest first, each with its last
    /// inherited version and epoch.
    pub fn predecessors(&self) -> impl DoubleEndedIterator<Item = &Upstream> + ExactSizeIterator {
        self.predecessors.iter()
    }

    /// Returns this state as the initial state of `cluster`. Versions and epochs are preserved, so
    /// a peer that is not ahead of this state can resume from its position.
    #[must_use]
    pub fn to_successor(&self, cluster: ClusterId) -> Self {
        let epoch = self.epoch_at(self.version).map_or(0, |epoch| epoch.nonce);
        let mut contents = Contents::from_snapshot(self);
        contents.cluster = cluster;
        contents.predecessors.push(Upstream {
            cluster: self.cluster,
            epoch,
            version: self.version,
        });
        let excess = contents.predecessors.len().saturating_sub(MAX_PREDECESSORS);
        contents.predecessors.drain(..excess);
        Self::from(contents)
    }

    /// Returns the name of the standalone zone that has written this state. Only such a zone owns meshes.
    pub fn standalone_zone(&self) -> Option<&str> {
        self.of_kind(Kind::Mesh).find_map(|mesh| match &mesh.owner {
            Owner::Zone(zone) => Some(&**zone),
            Owner::Global => None,
        })
    }

    /// Returns the last position inherited from `cluster`, if it is a predecessor.
    pub fn predecessor(&self, cluster: ClusterId) -> Option<Upstream> {
        self.predecessors.iter().find(|predecessor| predecessor.cluster == cluster).copied()
    }

    /// Returns the predecessor whose inherited history contains `position`. The epoch must match,
    /// and the version must not exceed the last inherited one.
    pub fn predecessor_at(&self, position: Upstream) -> Option<Upstream> {
        let epoch = self.epoch_at(position.version).map_or(0, |epoch| epoch.nonce);
        let predecessor = self.predecessor(position.cluster)?;
        (position.version <= predecessor.version && position.epoch == epoch).then_some(predecessor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::Epoch;

    const A: ClusterId = ClusterId(1);
    const B: ClusterId = ClusterId(2);
    const C: ClusterId = ClusterId(3);

    fn at(cluster: ClusterId, epoch: u64, version: u64) -> Upstream {
        Upstream { cluster, epoch, version }
    }

    /// Returns cluster A at version 9. Its epoch 11 ended at version 4.
    fn first() -> Snapshot {
        let mut contents = Contents::new(A);
        contents.version = 9;
        contents.epochs = vec![Epoch { nonce: 11, since: 1 }, Epoch { nonce: 12, since: 5 }];
        Snapshot::from(contents)
    }

    #[test]
    fn recognizes_only_inherited_positions() {
        let mut contents = Contents::from_snapshot(&first().to_successor(B));
        contents.version = 40;
        contents.epochs.push(Epoch { nonce: 21, since: 30 });
        let last = Snapshot::from(contents).to_successor(C);
        let (from_a, from_b) = (at(A, 12, 9), at(B, 21, 40));
        assert!(last.predecessors().eq([&from_a, &from_b]));
        for (position, expected) in [
            (at(A, 11, 4), Some(from_a)),
            (at(A, 12, 5), Some(from_a)),
            (at(A, 12, 9), Some(from_a)),
            (at(A, 12, 10), None),
            (at(A, 11, 5), None),
            (at(A, 13, 9), None),
            (at(B, 12, 9), Some(from_b)),
            (at(B, 21, 40), Some(from_b)),
            (at(B, 21, 41), None),
            (at(C, 21, 40), None),
        ] {
            assert_eq!(last.predecessor_at(position), expected, "{position:?}");
        }
    }

    #[test]
    fn successor_preserves_state_and_limits_predecessors() {
        let mut snapshot = first();
        for cluster in 100..100 + MAX_PREDECESSORS as u128 + 1 {
            let next = snapshot.to_successor(ClusterId(cluster));
            let mut reverted = Contents::from_snapshot(&next);
            reverted.cluster = snapshot.cluster();
            reverted.predecessors = snapshot.predecessors().copied().collect();
            assert_eq!(Snapshot::from(reverted), snapshot);
            snapshot = next;
        }
        assert_eq!(snapshot.predecessors().len(), MAX_PREDECESSORS);
        assert_eq!(snapshot.predecessors().next().map(|p| p.cluster), Some(ClusterId(100)));
    }
}
