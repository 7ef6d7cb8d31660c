//! Stream states and errors reported by the sender.

use crate::batch::MAX_BATCH_BYTES;

/// Progress of a stream, for status reporting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamState {
    /// This node lags behind the receiver and waits to catch up.
    Held,
    Opening,
    Sending,
    /// The receiver has durably applied all changes up to this version.
    Applied(u64),
    /// The receiver rejected the sender's history for this reason.
    Fenced(String),
}

/// An error that closes the stream. It is always safe to reopen it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error(
        "version {version} has {bytes} bytes in {entries} entries, which exceeds the batch \
         limit of {MAX_BATCH_BYTES} bytes; use smaller transactions"
    )]
    TooLarge { version: u64, bytes: usize, entries: u32 },
    #[error("inventory is too large: the limit is {0} bytes")]
    InventoryTooLarge(usize),
    #[error("this node's history was replaced while the stream was open; reconnect")]
    HistoryReplaced,
    #[error("protocol violation by the peer: {0}")]
    Protocol(&'static str),
}
