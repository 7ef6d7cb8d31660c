//! Where a sender is with its receiver.

use std::sync::Arc;

use higuma_model::Snapshot;

use super::contents::{Difference, Inventory};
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
    /// A list was cut: what it had up to `from` is there, what it had as of version `listed` is not.
    Relisting {
        from: u64,
        listed: u64,
    },
    /// A part of a version was sent.
    Within(Unsent),
    /// `told`: the receiver knows its position on this stream. `before`: what it has, exactly.
    Following {
        at: u64,
        told: bool,
        before: Option<Arc<Snapshot>>,
    },
    InFlight {
        nonce: String,
        then: Box<Self>,
    },
    Fenced {
        reason: String,
    },
}

/// What is to be sent after version `from`, as it was in one state.
#[derive(Debug)]
pub(super) struct Unsent {
    pub(super) from: u64,
    pub(super) difference: Difference,
    pub(super) state: Arc<Snapshot>,
    /// The version whose list it is part of.
    pub(super) listed: u64,
}
