//! Errors returned by store operations.

use higuma_model::{ApplyRejection, ClusterVersion};

use crate::codec::EntryTooLarge;

/// The reason a write was not acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    #[error(transparent)]
    TooLarge(#[from] EntryTooLarge),
    #[error(transparent)]
    Rejected(ApplyRejection),
    /// Nothing was proposed.
    #[error("no leader: {0}. Nothing was changed; try again when a majority of the members is up")]
    NoLeader(String),
    /// A node lacks the secrets encryption key. Nothing was proposed.
    #[error("{0}. Nothing was changed")]
    NoSecretsKey(String),
    /// Nothing was proposed.
    #[error("busy: {0}. Nothing was changed; try again")]
    Busy(String),
    /// Nothing was proposed.
    #[error(
        "this change requires cluster version {required}, but the cluster is at {current} \
         because of {blockers}. Nothing was changed; upgrade every node, then try again"
    )]
    UpgradeRequired { required: ClusterVersion, current: ClusterVersion, blockers: String },
    /// The write may have been applied, or may be applied later.
    #[error("the outcome of the write is unknown ({0}): check before retrying")]
    Unknown(String),
}

/// An error reading the state.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("no leader confirmed this read: {0}. `stale` reads are still available")]
    Unavailable(String),
    #[error("timed out waiting for version {requested}: this node is at version {current}")]
    Behind { current: u64, requested: u64 },
}

/// An error indicating that Raft has stopped on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this node no longer participates in its cluster")]
pub struct Stopped;

/// An error from an admin operation.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// Nothing was changed.
    #[error("no leader: {0}. Nothing was changed; try again when a majority of the members is up")]
    NoLeader(String),
    /// Nothing was changed, and a later attempt may succeed.
    #[error("{0}. Nothing was changed; try again")]
    Unavailable(String),
    /// Nothing was changed.
    #[error("{0}")]
    Rejected(String),
    /// A node lacks the secrets encryption key. Nothing was changed.
    #[error("{0}")]
    NoSecretsKey(String),
    /// The operation may have taken effect, or may take effect later.
    #[error("the outcome of the operation is unknown ({0}): check `higuma cluster status`")]
    Unknown(String),
}
