//! How a sender goes on with a receiver, by where both stand.

use higuma_model::Snapshot;

use crate::batch::{Position, epoch_at};
use crate::proto::higuma::commit::ResumeMode;

/// How to go on with a receiver that stands at `peer`; absent: not to be told yet, this node lags
/// behind it. What is proved here is proved by this node's history alone, but for a rollback.
pub(super) fn resume_mode(
    snapshot: &Snapshot,
    peer: Option<Position>,
    proved: Option<u64>,
) -> Option<ResumeMode> {
    let Some(peer) = peer else { return Some(ResumeMode::List) };
    if peer.cluster != snapshot.cluster() && snapshot.predecessor_at(peer).is_none() {
        // A node that has applied nothing knows of no predecessor either.
        return snapshot.epochs().next().map(|_| ResumeMode::Foreign);
    }
    if peer.version > snapshot.version() {
        // An epoch that ended here cannot have gone on to the receiver's version.
        let ended = snapshot.epochs().rev().skip(1).any(|epoch| epoch.nonce == peer.epoch);
        let rolled_back = proved.is_some_and(|proved| proved < peer.version);
        return match (ended, rolled_back) {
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
