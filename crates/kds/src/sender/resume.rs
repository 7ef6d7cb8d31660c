//! Selection of the resume mode from the sender's and receiver's positions.

use higuma_model::Snapshot;

use crate::batch::{Position, epoch_at};
use crate::proto::higuma::commit::ResumeMode;

/// Returns the resume mode for a receiver at `peer`, or `None` if this node lags and cannot decide
/// yet. Only detecting a rollback needs `read_index`; local history decides all other cases.
pub(super) fn resume_mode(
    snapshot: &Snapshot,
    peer: Option<Position>,
    read_index: Option<u64>,
) -> Option<ResumeMode> {
    let Some(peer) = peer else { return Some(ResumeMode::List) };
    if peer.cluster != snapshot.cluster() && snapshot.predecessor_at(peer).is_none() {
        // A node that has applied nothing does not know its predecessors yet.
        return snapshot.epochs().next().map(|_| ResumeMode::Foreign);
    }
    if peer.version > snapshot.version() {
        // An epoch that has already ended locally cannot contain the receiver's later version.
        let epoch_ended = snapshot.epochs().rev().skip(1).any(|epoch| epoch.nonce == peer.epoch);
        let rolled_back = read_index.is_some_and(|read_index| read_index < peer.version);
        return match (epoch_ended, rolled_back) {
            (true, _) => Some(ResumeMode::Foreign),
            (false, true) => Some(ResumeMode::RolledBack),
            (false, false) => None,
        };
    }
    if epoch_at(snapshot, peer.version) != peer.epoch {
        return Some(ResumeMode::Foreign);
    }
    if peer.version < snapshot.horizon() {
        return Some(ResumeMode::Inventory);
    }
    Some(ResumeMode::Resume)
}
