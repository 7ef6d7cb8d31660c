//! What a sender says of its stream.

use crate::batch::MAX_BATCH_BYTES;

/// How far a stream is, for whoever shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamState {
    /// This node lags behind the receiver and waits to catch up.
    Held,
    Opening,
    Sending,
    /// Everything up to here is acknowledged: durably applied.
    Applied(u64),
    /// The receiver follows another history and says so.
    Fenced(String),
}

/// Why a stream ends at this end. Reopening it is always safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error(
        "what was written at version {version} takes {bytes} bytes in {entries} entries, but a batch \
         holds {MAX_BATCH_BYTES}: write less at once"
    )]
    TooLarge { version: u64, bytes: usize, entries: u32 },
    #[error("the inventory is too large: it may take at most {0} bytes")]
    InventoryTooLarge(usize),
    #[error("this node's history was replaced while the stream was open: open it anew")]
    Replaced,
    #[error("the peer broke the protocol: {0}")]
    Protocol(&'static str),
}
