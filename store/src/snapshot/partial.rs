//! Partially received snapshots. A transfer appends to a file, resumes after a connection failure,
//! and is fully verified before the snapshot is used.

use std::io;

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;

use super::error::SnapshotError;
use super::files::{SnapshotFile, SnapshotStore};
use super::frame::Digest;
use super::state::State;
use crate::log::disk::{Disk, DiskFile};

/// Size of a transfer chunk: well below gRPC's message limit and well above its per-message
/// overhead.
pub(crate) const MAX_CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of a received snapshot. It exceeds any state that the store can hold in memory, and
/// keeps a faulty sender from filling the disk.
pub(crate) const MAX_SNAPSHOT_BYTES: u64 = 8 << 30;

const SUFFIX: &str = ".part";

/// A partially received snapshot file.
pub(crate) struct PartialFile<D: Disk> {
    name: String,
    file: D::File,
    length: u64,
    digest: Digest,
    /// Excludes other transfers until this file is installed or dropped.
    guard: OwnedMutexGuard<()>,
}

/// A complete, synced and verified snapshot file, with its decoded state.
pub(crate) struct ReceivedSnapshot<D: Disk> {
    partial: PartialFile<D>,
    pub(crate) state: State,
}

impl<D: Disk> std::fmt::Debug for ReceivedSnapshot<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Received").field("last", &self.state.position.last).finish_non_exhaustive()
    }
}

impl<D: Disk> PartialFile<D> {
    /// Returns the number of bytes received so far.
    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.length)?;
        self.length += bytes.len() as u64;
        Ok(())
    }
}

impl<D: Disk> SnapshotStore<D> {
    /// Opens or creates the partial file for `digest`, and deletes the partial files of superseded
    /// snapshots. A file longer than `bytes` is invalid and starts over.
    pub(crate) fn open_partial(
        &self,
        guard: OwnedMutexGuard<()>,
        digest: Digest,
        bytes: u64,
    ) -> Result<PartialFile<D>, SnapshotError> {
        let file_name = format!("{}{SUFFIX}", hex::encode(digest));
        let names = self.disk.list().map_err(SnapshotError::io("list", &self.disk.path("")))?;
        let mut exists = false;
        for name in names.into_iter().filter(|name| is_partial(name)) {
            if name == file_name {
                exists = true;
                continue;
            }
            let path = self.disk.path(&name);
            self.disk.remove(&name).map_err(SnapshotError::io("remove", &path))?;
        }
        let path = self.disk.path(&file_name);
        let open = || {
            let file =
                if exists { self.disk.open(&file_name)? } else { self.disk.create(&file_name)? };
            match file.length()? {
                length if length <= bytes => Ok((file, length)),
                _ => Ok((self.disk.create(&file_name)?, 0)),
            }
        };
        let (file, length) = open().map_err(SnapshotError::io("open", &path))?;
        Ok(PartialFile { name: file_name, file, length, digest, guard })
    }

    /// Syncs and verifies a complete file. An invalid file is deleted, so the transfer restarts
    /// from the beginning.
    pub(crate) fn verify(
        &self,
        partial: PartialFile<D>,
    ) -> Result<ReceivedSnapshot<D>, SnapshotError> {
        let path = self.disk.path(&partial.name);
        partial.file.sync().map_err(SnapshotError::io("sync", &path))?;
        partial.file.drop_cache();
        let bytes = self.disk.read(&partial.name).map_err(SnapshotError::io("read", &path))?;
        match State::decode(Bytes::from(bytes), self.cluster, &self.keys) {
            Ok((state, digest)) if digest == partial.digest => {
                Ok(ReceivedSnapshot { partial, state })
            }
            Ok(_) => {
                self.discard(&partial)?;
                let reason = "the digest does not match the offer".to_owned();
                Err(SnapshotError::Corrupt { path, offset: 0, reason })
            }
            Err(error) => {
                self.discard(&partial)?;
                Err(error.with_path(path))
            }
        }
    }

    /// Atomically installs a received file as the newest snapshot.
    pub(crate) fn install(&self, received: ReceivedSnapshot<D>) -> Result<State, SnapshotError> {
        let _open = self.lock_open()?;
        let ReceivedSnapshot { partial, state } = received;
        let PartialFile { name, file, length, digest, guard } = partial;
        let snapshot =
            SnapshotFile { position: state.position.clone(), bytes: length, digest, file };
        self.commit(&name, snapshot)?;
        drop(guard);
        self.count_installed();
        Ok(state)
    }

    fn discard(&self, partial: &PartialFile<D>) -> Result<(), SnapshotError> {
        let path = self.disk.path(&partial.name);
        self.disk.remove(&partial.name).map_err(SnapshotError::io("remove", &path))
    }
}

pub(super) fn is_partial(name: &str) -> bool {
    name.ends_with(SUFFIX)
}
