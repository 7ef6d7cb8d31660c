//! Data directory ownership: each directory belongs to one node of one cluster.
//!
//! The `identity` file is written before the log exists and its owner never changes. Every log
//! segment repeats the identity, and a lock excludes other processes. This module does not read the
//! log. It rejects a directory that belongs to another node or whose log is missing.

mod staging;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use higuma_model::ClusterId;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

pub(crate) use staging::find_existing_entry;

/// Format version of the `identity` file.
const FORMAT: u32 = 1;

/// The file is a few hundred bytes; the limit leaves space for future formats.
const MAX_IDENTITY_BYTES: u64 = 64 << 10;

const IDENTITY: &str = "identity";
const IDENTITY_TMP: &str = "identity.tmp";
const LOCK: &str = "lock";
const LOG: &str = "log";
const SNAPSHOTS: &str = "snapshots";
const HISTORY: &str = "history";
/// Staging directory for a restore or `force-new`.
const INCOMING: &str = "incoming";
/// Marker written to `incoming` when staging is complete. Contains the path for the old contents.
const COMPLETE: &str = "complete";

/// The owner of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: u64,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {}", self.node, self.cluster)
    }
}

/// An error opening or using a data directory. None of these errors is transient.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "the data directory {} is in use: another process holds its lock. Stop that \
         process, or use a different directory",
        path.display()
    )]
    Locked { path: PathBuf },
    #[error(
        "the data directory {} belongs to {found}, but this process is {expected}. Start it \
         with its own directory, or with an empty one if the node is new",
        path.display()
    )]
    WrongOwner { path: PathBuf, found: Identity, expected: String },
    #[error(
        "{} has format {found}, but this binary supports format {FORMAT}. Run the newer \
         version that wrote it",
        path.display()
    )]
    Format { path: PathBuf, found: u64 },
    #[error(
        "invalid identity file {} ({reason}). Restore it from a copy, or replace this node \
         in the cluster and only then delete its data directory",
        path.display()
    )]
    Corrupt { path: PathBuf, reason: String },
    #[error(
        "{} contains a log but no identity file. Restore the file, or replace this node in \
         the cluster and only then delete its data directory",
        path.display()
    )]
    NoIdentity { path: PathBuf },
    #[error(
        "`higuma restore` or `higuma cluster force-new` was interrupted in the data \
         directory {}. Run `higuma cluster force-new` again to resume or restart it. For a \
         restore, delete the directory and restore again",
        path.display()
    )]
    Unfinished { path: PathBuf },
}

/// The serialized `identity` file.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    cluster: String,
    node: u64,
    /// Whether the log was created. If so, a missing log means corruption, not a first start.
    log: bool,
    /// Whether this node has the cluster's initial state and has yet to send the cluster ID to its
    /// peers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    hand_out: bool,
    /// Whether a running cluster added this node, in which case it never initializes a log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    added: bool,
}

/// The parsed `identity` file.
#[derive(Debug, Clone, Copy)]
struct Metadata {
    identity: Identity,
    has_log: bool,
    distribute_id: bool,
    added: bool,
}

impl Metadata {
    fn new(identity: Identity) -> Self {
        Self { identity, has_log: false, distribute_id: false, added: false }
    }
}

/// A data directory, locked by this process until the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct DataDir {
    path: PathBuf,
    _lock: Arc<File>,
}

impl DataDir {
    /// Locks the directory, creating it if necessary.
    pub(crate) fn lock(path: &Path) -> Result<Self, DataDirError> {
        // Owner-only, because it may contain unencrypted secrets.
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(io_error("create the data directory", path))?;
        // Write access gives control over the cluster state. Read access only reveals names and
        // sizes, because every file is owner-only.
        higuma_files::check_permissions(path).map_err(io_error("use the data directory", path))?;
        let name = path.join(LOCK);
        // Open read-write so that a FIFO at this path does not block.
        let file = private_file().create(true).truncate(false).read(true).open(&name);
        let file = file.map_err(io_error("open the lock file", &name))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { path: path.to_owned(), _lock: Arc::new(file) }),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                Err(DataDirError::Locked { path: path.to_owned() })
            }
            Err(errno) => Err(io_error("lock", &name)(errno.into())),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the owner, or `None` if unclaimed. Fails if the directory belongs to another node.
    pub(crate) fn identity(&self, node: u64) -> Result<Option<Identity>, DataDirError> {
        if self.path.join(INCOMING).exists() {
            return Err(DataDirError::Unfinished { path: self.path.clone() });
        }
        match self.owner()? {
            Some(found) if found.node != node => {
                Err(self.wrong_owner(found, format!("configured as node {node}")))
            }
            Some(found) => Ok(Some(found)),
            None if self.has_segments()? => {
                Err(DataDirError::NoIdentity { path: self.path.clone() })
            }
            None => Ok(None),
        }
    }

    /// Returns the owner without validating it.
    pub(crate) fn owner(&self) -> Result<Option<Identity>, DataDirError> {
        Ok(self.read()?.map(|metadata| metadata.identity))
    }

    /// Durably claims the directory for `identity`, before anything else is written to it.
    /// Idempotent. Fails if it belongs to another node or cluster.
    pub(crate) fn claim(&self, identity: &Identity) -> Result<(), DataDirError> {
        match self.identity(identity.node)? {
            Some(found) if found == *identity => Ok(()),
            Some(found) => Err(self.wrong_owner(found, identity.to_string())),
            None => self.write(Metadata::new(*identity)),
        }
    }

    /// Claims the directory for a node that a running cluster is adding.
    pub(crate) fn claim_added(&self, identity: &Identity) -> Result<(), DataDirError> {
        match self.identity(identity.node)? {
            None => self.write(Metadata { added: true, ..Metadata::new(*identity) }),
            Some(_) => self.claim(identity),
        }
    }

    /// Returns whether a running cluster started adding this node.
    pub(crate) fn was_added(&self) -> Result<bool, DataDirError> {
        Ok(self.read()?.is_some_and(|metadata| metadata.added))
    }

    /// Returns the log directory, creating it if necessary.
    pub(crate) fn log_path(&self) -> Result<PathBuf, DataDirError> {
        self.subdir(LOG)
    }

    /// Returns the snapshot directory, creating it if necessary.
    pub(crate) fn snapshots_path(&self) -> Result<PathBuf, DataDirError> {
        self.subdir(SNAPSHOTS)
    }

    fn subdir(&self, name: &str) -> Result<PathBuf, DataDirError> {
        let path = self.path.join(name);
        match fs::DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => self.sync()?,
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(io_error("create", &path)(e)),
        }
        Ok(path)
    }

    /// Returns the path of the history database without creating it.
    pub(crate) fn history_path(&self) -> PathBuf {
        self.path.join(HISTORY)
    }

    /// Returns whether a log was ever created here, in which case a missing log is corruption.
    pub(crate) fn had_log(&self) -> Result<bool, DataDirError> {
        Ok(self.read()?.is_some_and(|metadata| metadata.has_log))
    }

    /// Durably records that the log exists.
    pub(crate) fn mark_log_created(&self, identity: &Identity) -> Result<(), DataDirError> {
        let added = self.was_added()?;
        let metadata = Metadata { has_log: true, added, ..Metadata::new(*identity) };
        if self.had_log()? { Ok(()) } else { self.write(metadata) }
    }

    /// Returns whether the cluster ID still has to be sent to the peers.
    pub(crate) fn must_distribute_id(&self) -> Result<bool, DataDirError> {
        Ok(self.read()?.is_some_and(|metadata| metadata.distribute_id))
    }

    /// Durably records that every member has the cluster ID.
    pub(crate) fn mark_id_distributed(&self) -> Result<(), DataDirError> {
        match self.read()? {
            Some(metadata) => self.write(Metadata { distribute_id: false, ..metadata }),
            None => Ok(()),
        }
    }

    fn wrong_owner(&self, found: Identity, expected: String) -> DataDirError {
        DataDirError::WrongOwner { path: self.path.clone(), found, expected }
    }

    fn has_segments(&self) -> Result<bool, DataDirError> {
        let path = self.path.join(LOG);
        match fs::read_dir(&path) {
            Ok(mut names) => Ok(names.next().is_some()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(io_error("list", &path)(e)),
        }
    }

    fn read(&self) -> Result<Option<Metadata>, DataDirError> {
        let path = self.path.join(IDENTITY);
        let text = match higuma_files::read(&path, MAX_IDENTITY_BYTES) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_error("read", &path)(e)),
        };
        let corrupt = |reason: String| DataDirError::Corrupt { path: path.clone(), reason };
        // Check the format first, because a newer format may have different fields.
        let file: serde_json::Value =
            serde_json::from_slice(&text).map_err(|e| corrupt(e.to_string()))?;
        match file.get("format").and_then(serde_json::Value::as_u64) {
            Some(format) if format == u64::from(FORMAT) => {}
            Some(found) => return Err(DataDirError::Format { path, found }),
            None => return Err(corrupt("missing format".into())),
        }
        let file: IdentityFile =
            serde_json::from_value(file).map_err(|e| corrupt(e.to_string()))?;
        let cluster = u128::from_str_radix(&file.cluster, 16)
            .map_err(|_| corrupt(format!("invalid cluster ID `{}`", file.cluster)))?;
        let identity = Identity { cluster: ClusterId(cluster), node: file.node };
        let IdentityFile { log: has_log, hand_out: distribute_id, added, .. } = file;
        Ok(Some(Metadata { identity, has_log, distribute_id, added }))
    }

    /// Atomically replaces the `identity` file: writes and syncs a temporary file, renames it, and
    /// syncs the directory.
    fn write(&self, metadata: Metadata) -> Result<(), DataDirError> {
        let (tmp, path) = (self.path.join(IDENTITY_TMP), self.path.join(IDENTITY));
        let Metadata { identity: Identity { cluster, node }, has_log, distribute_id, added } =
            metadata;
        let cluster = cluster.to_string();
        let file = IdentityFile {
            format: FORMAT,
            cluster,
            node,
            log: has_log,
            hand_out: distribute_id,
            added,
        };
        let mut text = serde_json::to_vec(&file).expect("invariant: plain fields serialize");
        text.push(b'\n');
        let result = private_file().create(true).truncate(true).open(&tmp).and_then(|mut file| {
            file.write_all(&text)?;
            file.sync_all()
        });
        result.map_err(io_error("write", &tmp))?;
        fs::rename(&tmp, &path).map_err(io_error("rename to", &path))?;
        self.sync()
    }

    /// Syncs the directory and, because the directory may be new, its parent.
    fn sync(&self) -> Result<(), DataDirError> {
        sync_dir(&self.path).map_err(io_error("sync", &self.path))?;
        match self.path.canonicalize().map_err(io_error("find", &self.path))?.parent() {
            Some(parent) => sync_dir(parent).map_err(io_error("sync", parent)),
            None => Ok(()),
        }
    }
}

/// Returns options for writing an owner-only file.
fn private_file() -> fs::OpenOptions {
    let mut options = File::options();
    options.write(true).mode(0o600);
    options
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests;
