//! Phases of the sender state machine.

use std::sync::Arc;

use higuma_model::Snapshot;

use super::contents::{Diff, Inventory};
use crate::proto::higuma::commit::ResumeMode;

#[derive(Debug)]
pub(super) enum Phase {
    Deciding,
    Opening {
        nonce: String,
        mode: ResumeMode,
    },
    Listing {
        from: u64,
        inventory: Option<Inventory>,
    },
    /// A list taken at version `listed` was split, and has been sent up to `from`.
    ContinuingList {
        from: u64,
        listed: u64,
    },
    /// A version has been partially sent.
    MidVersion(PendingDiff),
    /// `announced` is set once a position was sent. `before` is the exact synced state, if known.
    Streaming {
        at: u64,
        announced: bool,
        before: Option<Arc<Snapshot>>,
    },
    InFlight {
        nonce: String,
        /// `None` for a mark.
        batch_bytes: Option<usize>,
        next: Box<Self>,
    },
    Fenced {
        reason: String,
    },
}

/// The changes after version `from` that remain to be sent, computed from `state`.
#[derive(Debug)]
pub(super) struct PendingDiff {
    pub(super) from: u64,
    pub(super) diff: Diff,
    pub(super) state: Arc<Snapshot>,
    /// The version at which the list was taken.
    pub(super) listed: u64,
}
