//! Backups: node-independent state files from which a new cluster can be created.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use higuma_model::{ClusterId, Kind, SecretsKeyId, Snapshot, Timestamp};

use super::error::FormatError;
use super::frame::{BACKUP_FORMAT, Header, Reader, Sink, Writer};
use super::partial::MAX_SNAPSHOT_BYTES;
use super::state;
use crate::codec::{cluster_bytes, digest, digest_bytes};
use crate::options::NodeId;
use crate::proto::SnapshotBackup;
use crate::secrets::{DecryptError, SecretsKeys};
use crate::upgrade::SupportedVersions;

/// The origin and creation time of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupMetadata {
    /// Creation time, according to the node that wrote the backup.
    pub created_at: Timestamp,
    pub node: NodeId,
    /// Version of the binary that wrote the backup.
    pub binary_version: String,
}

/// A decoded and verified backup.
#[derive(Debug, Clone, PartialEq)]
pub struct Backup {
    pub metadata: BackupMetadata,
    /// Size of the file.
    pub bytes: u64,
    /// The keys that encrypt its secrets. Empty if they are in plaintext.
    pub secrets_keys: BTreeSet<SecretsKeyId>,
    /// Set if the secrets could not be decrypted, in which case they are empty in `state`.
    pub decrypt_error: Option<DecryptError>,
    pub state: Snapshot,
}

/// An error reading a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("failed to read {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} is not a Higuma backup: invalid file header", path.display())]
    NotABackup { path: PathBuf },
    #[error(
        "the backup {} is corrupt at byte {offset}: {reason}. Use another backup",
        path.display()
    )]
    Corrupt { path: PathBuf, offset: usize, reason: String },
    #[error(
        "the backup {} has format {found}, but this binary supports format {BACKUP_FORMAT}. \
         Use the newer version of Higuma that wrote it",
        path.display()
    )]
    Format { path: PathBuf, found: u32 },
    #[error(
        "the backup {} is intact but cannot be decoded ({reason}). Use the newer version of \
         Higuma that wrote it",
        path.display()
    )]
    Unsupported { path: PathBuf, reason: String },
    #[error(
        "the resources in the backup {} do not match their recorded hash, which indicates a \
         bug in the node that wrote it or in this binary. Take a new backup from another \
         node",
        path.display()
    )]
    HashMismatch { path: PathBuf },
    #[error("the backup {} has a valid checksum, but {reason}. Use another backup", path.display())]
    Secret { path: PathBuf, reason: DecryptError },
}

/// Writes a backup in chunks of up to about 256 KiB. The output is deterministic.
///
/// # Errors
/// Returns any error from `sink`.
pub fn write_backup<'a>(
    state: &Snapshot,
    metadata: &BackupMetadata,
    sink: &'a mut Sink<'a>,
) -> io::Result<()> {
    let header = SnapshotBackup {
        cluster: cluster_bytes(state.cluster()),
        version: state.version(),
        created_ms: metadata.created_at.0,
        node: metadata.node,
        binary_version: metadata.binary_version.clone(),
        content: digest_bytes(state.content_hash()),
        sections: state::sections(state),
    };
    let mut out = Writer::new(sink, &header)?;
    state::write(state, &mut out)?;
    out.finish().map(drop)
}

impl Backup {
    /// Reads and verifies a backup. Encrypted secrets are verified only if their keys are given.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt, not a backup, or from an unsupported version.
    pub fn read(path: &Path, keys: &SecretsKeys) -> Result<Self, BackupError> {
        let io = |source| BackupError::Io { path: path.to_owned(), source };
        let bytes = higuma_files::read(path, MAX_SNAPSHOT_BYTES).map_err(io)?;
        Self::decode(bytes.into(), path, keys)
    }

    /// Like [`read`](Self::read), from a stream. `name` identifies it in errors.
    ///
    /// # Errors
    /// Fails if the stream is unreadable, or is not a complete backup.
    pub fn from_reader(
        reader: impl io::Read,
        name: &Path,
        keys: &SecretsKeys,
    ) -> Result<Self, BackupError> {
        let mut bytes = Vec::new();
        let read = reader.take(MAX_SNAPSHOT_BYTES).read_to_end(&mut bytes);
        read.map_err(|source| BackupError::Io { path: name.to_owned(), source })?;
        Self::decode(bytes.into(), name, keys)
    }

    fn decode(bytes: Bytes, path: &Path, keys: &SecretsKeys) -> Result<Self, BackupError> {
        if !bytes.starts_with(&SnapshotBackup::MAGIC) {
            return Err(BackupError::NotABackup { path: path.to_owned() });
        }
        let length = bytes.len() as u64;
        let to_error = |error: FormatError| BackupError::from_decode_error(error, path);
        let reader = Reader::<SnapshotBackup>::open(bytes).map_err(to_error)?;
        let header = reader.header.clone();
        let cluster = state::decode_cluster_id(&header.cluster).map_err(to_error)?;
        let (mut contents, _) = state::read(reader, cluster).map_err(to_error)?;
        let secrets = contents.resources.iter().filter_map(|resource| resource.secret()?.key());
        let secrets_keys =
            secrets.chain(contents.encryption.map(|encryption| encryption.key)).collect();
        let decrypt_error = match keys.decrypt_contents(&mut contents) {
            Ok(()) => None,
            Err(reason @ DecryptError::MissingKey { .. }) => Some(reason),
            Err(reason) => return Err(to_error(FormatError::Secret(reason))),
        };
        let state = Snapshot::from(contents);
        let differs = digest(&header.content).ok() != Some(state.content_hash());
        if (differs && decrypt_error.is_none()) || header.version != state.version() {
            return Err(BackupError::HashMismatch { path: path.to_owned() });
        }
        if SupportedVersions::CURRENT.check_not_newer(state.cluster_version()).is_err() {
            let reason = format!("cluster version {}", state.cluster_version());
            return Err(BackupError::Unsupported { path: path.to_owned(), reason });
        }
        let (created_at, binary_version) = (Timestamp(header.created_ms), header.binary_version);
        let metadata = BackupMetadata { created_at, node: header.node, binary_version };
        Ok(Self { metadata, bytes: length, secrets_keys, decrypt_error, state })
    }

    pub fn cluster(&self) -> ClusterId {
        self.state.cluster()
    }

    /// Returns the number of resources of each kind.
    pub fn counts_by_kind(&self) -> BTreeMap<Kind, usize> {
        let mut counts = BTreeMap::new();
        for resource in self.state.iter() {
            *counts.entry(resource.key.kind()).or_default() += 1;
        }
        counts
    }
}

impl BackupError {
    fn from_decode_error(error: FormatError, path: &Path) -> Self {
        let path = path.to_owned();
        match error {
            FormatError::Corrupt { offset, reason } => Self::Corrupt { path, offset, reason },
            FormatError::Format(found) => Self::Format { path, found },
            FormatError::Section(kind) => {
                Self::Unsupported { path, reason: format!("section {kind}") }
            }
            FormatError::Unsupported(reason) => Self::Unsupported { path, reason },
            FormatError::Secret(reason) => Self::Secret { path, reason },
            // Unreachable: a backup is not checked against an expected cluster.
            FormatError::WrongCluster { .. } => Self::NotABackup { path },
        }
    }
}

#[cfg(test)]
mod tests;
