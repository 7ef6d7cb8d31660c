//! Log errors, with recovery instructions for operators.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::extent::Gap;
use super::frame::FORMAT;
use crate::identity::Identity;

/// Recovery instructions for a corrupt node. Its data must be kept until it is replaced, both for
/// diagnosis and because a quorum may need the entries it acknowledged.
macro_rules! rejoin {
    () => {
        "To rejoin: first replace this node in its cluster (add a node with a new ID, wait \
         until it has caught up, remove this one), and only then delete this node's data \
         directory"
    };
}

pub(crate) use rejoin;

/// An error opening the log. The disk is unchanged, except for cleanup after a crash.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the log is corrupt: {} at byte {offset}: {reason}. This is not a torn write: \
         entries that this node acknowledged are lost or altered. {}",
        path.display(),
        rejoin!()
    )]
    Corrupt { path: PathBuf, offset: u64, reason: String },
    #[error(
        "the log is incomplete: {} is missing. A crash cannot cause this: entries that this \
         node acknowledged are lost. Restore the file if possible. {}",
        path.display(),
        rejoin!()
    )]
    Missing { path: PathBuf },
    #[error(
        "{} belongs to {found}, but this is {expected}. Start this process with its own \
         data directory, or restore the original file",
        path.display()
    )]
    WrongOwner { path: PathBuf, found: Identity, expected: Identity },
    #[error(
        "{} has format {found}, but this binary supports format {FORMAT}. Run the version \
         that wrote it",
        path.display()
    )]
    Format { path: PathBuf, found: u32 },
    #[error(
        "{} at byte {offset} is intact but cannot be decoded ({reason}). Run the version \
         that wrote it",
        path.display()
    )]
    UnknownRecord { path: PathBuf, offset: u64, reason: String },
}

impl OpenError {
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}

/// An error committing a batch. After `Io`, some records may be on disk and the log is poisoned.
/// After `TooLarge` or `Gap`, nothing was written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommitError {
    #[error(
        "failed to {action} {}: {source}. Acknowledged writes are on disk, but the outcome \
         of in-flight writes is unknown, and this node has stopped writing. Free disk space \
         or repair the disk, then restart the node; it will catch up from its peers. If the \
         disk is lost, replace this node in its cluster",
        path.display()
    )]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("the log failed earlier: {0}")]
    Poisoned(Arc<str>),
    #[error("a record of {bytes} bytes exceeds the log's limit of {limit} bytes")]
    TooLarge { bytes: usize, limit: usize },
    #[error("log indexes must be contiguous: {0}")]
    Gap(#[from] Gap),
}

impl CommitError {
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}
