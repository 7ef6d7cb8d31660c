//! Snapshot errors, with recovery instructions for operators.

use std::io;
use std::path::{Path, PathBuf};

use higuma_model::ClusterId;

use super::frame::FORMAT;
use crate::log::rejoin;
use crate::secrets::DecryptError;

/// An error loading or storing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the snapshot {} is corrupt at byte {offset}: {reason}. This node's state cannot be \
         rebuilt from the remaining log or an older snapshot. {}",
        path.display(),
        rejoin!()
    )]
    Corrupt { path: PathBuf, offset: usize, reason: String },
    #[error(
        "no snapshot found in {}, but the log starts after entry {purged}: the earlier \
         state is lost. Restore the file if possible. {}",
        path.display(),
        rejoin!()
    )]
    Missing { path: PathBuf, purged: u64 },
    #[error(
        "the snapshot {} ends at entry {last}, but the log starts after entry {purged}: a \
         newer snapshot is missing. Restore the file if possible. {}",
        path.display(),
        rejoin!()
    )]
    Gap { path: PathBuf, last: u64, purged: u64 },
    #[error(
        "{} is a snapshot of cluster {found}, but this node belongs to cluster {expected}. \
         Restore this node's own files",
        path.display()
    )]
    WrongCluster { path: PathBuf, found: ClusterId, expected: ClusterId },
    #[error(
        "{} has format {found}, but this binary supports format {FORMAT}. Run the version \
         that wrote it",
        path.display()
    )]
    Format { path: PathBuf, found: u32 },
    #[error(
        "{} contains section {kind}, which this binary does not support. Run the newer \
         version that wrote it",
        path.display()
    )]
    Section { path: PathBuf, kind: u32 },
    #[error(
        "{} is intact but cannot be decoded ({reason}). Run the version that wrote it",
        path.display()
    )]
    Unsupported { path: PathBuf, reason: String },
    #[error(
        "the snapshot {} failed read-back verification after it was synced: this disk is \
         unreliable. The log still contains all data. {}",
        path.display(),
        rejoin!()
    )]
    ReadBack { path: PathBuf },
    #[error("the snapshot {} is intact but cannot be decrypted: {reason}", path.display())]
    Secret { path: PathBuf, reason: DecryptError },
    #[error("the store is closed")]
    Closed,
    #[error("snapshot task failed: {0}")]
    Thread(String),
}

/// An error decoding a snapshot or backup, without the file path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FormatError {
    Corrupt { offset: usize, reason: String },
    Format(u32),
    Section(u32),
    Unsupported(String),
    WrongCluster { found: ClusterId, expected: ClusterId },
    Secret(DecryptError),
}

impl FormatError {
    pub(super) fn corrupt(offset: usize, reason: String) -> Self {
        Self::Corrupt { offset, reason }
    }

    pub(super) fn with_path(self, path: PathBuf) -> SnapshotError {
        match self {
            Self::Corrupt { offset, reason } => SnapshotError::Corrupt { path, offset, reason },
            Self::Format(found) => SnapshotError::Format { path, found },
            Self::Section(kind) => SnapshotError::Section { path, kind },
            Self::Unsupported(reason) => SnapshotError::Unsupported { path, reason },
            Self::WrongCluster { found, expected } => {
                SnapshotError::WrongCluster { path, found, expected }
            }
            Self::Secret(reason) => SnapshotError::Secret { path, reason },
        }
    }
}

impl SnapshotError {
    /// Returns the error without recovery instructions, for a file that is not needed.
    pub(super) fn detail(&self) -> String {
        match self {
            Self::Corrupt { offset, reason, .. } => format!("byte {offset}: {reason}"),
            other => other.to_string(),
        }
    }

    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }
}
