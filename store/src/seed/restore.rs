//! Creation of a new cluster from a backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use higuma_model::ClusterId;

use super::{LogEnd, SeedError, SeedNode};
use crate::identity::{DataDir, DataDirError, find_existing_entry};
use crate::options::NodeId;
use crate::proto;
use crate::secrets::DecryptError;
use crate::snapshot::Backup;

/// The log position of a restored state: the first entry after the one that would have initialized
/// the cluster.
const RESTORED_LOG_ID: proto::LogId = proto::LogId { term: 1, index: 1 };

/// An error restoring a backup. The directory is left unchanged or empty.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "the data directory {} is not empty: it contains `{found}`. Restore into an empty \
         or new directory; nothing was changed",
        path.display()
    )]
    NotEmpty { path: PathBuf, found: String },
    #[error("failed to decrypt the backup's secrets: {0}. Nothing was changed")]
    Secret(DecryptError),
    #[error(transparent)]
    Seed(#[from] SeedError),
}

impl From<DataDirError> for RestoreError {
    fn from(error: DataDirError) -> Self {
        Self::Seed(error.into())
    }
}

/// Restores a backup into the empty directory of a new cluster's first node. When started with the
/// same members, that node bootstraps its empty peers and sends them the state.
///
/// # Errors
/// Fails if the backup's secrets were not decrypted, if the directory is locked, not empty or not
/// writable, or if `node` does not have the lowest ID in `members`.
pub fn restore(
    backup: &Backup,
    dir: &Path,
    node: NodeId,
    members: &BTreeMap<NodeId, String>,
) -> Result<ClusterId, RestoreError> {
    if let Some(error) = &backup.decrypt_error {
        return Err(RestoreError::Secret(error.clone()));
    }
    let not_empty = |found| RestoreError::NotEmpty { path: dir.to_owned(), found };
    // Also check before locking, to avoid leaving a lock file in an unrelated directory.
    if let Some(found) = find_existing_entry(dir)? {
        return Err(not_empty(found));
    }
    let data_dir = DataDir::lock(dir)?;
    if let Some(found) = find_existing_entry(dir)? {
        return Err(not_empty(found));
    }
    let end = LogEnd {
        last: RESTORED_LOG_ID,
        term: RESTORED_LOG_ID.term,
        base: backup.state.version(),
        epoch_term: RESTORED_LOG_ID.term,
    };
    let seed_node = SeedNode { data_dir: &data_dir, node, members };
    Ok(seed_node.seed(&backup.state, &end, ".")?)
}
