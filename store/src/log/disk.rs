//! The file operations that the log needs. The interface is small so that tests can substitute a
//! disk that drops, tears and reorders unsynced writes.

#[cfg(any(test, feature = "simulation"))]
#[cfg_attr(not(test), expect(dead_code, reason = "simulations use only part of this module"))]
pub(crate) mod lossy;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::PathBuf;

use crate::snapshot::MAX_SNAPSHOT_BYTES;

/// A flat directory of files, addressed by file name.
pub(crate) trait Disk: Clone + Send + Sync + 'static {
    type File: DiskFile;

    /// Returns the full path of a file, for error messages.
    fn path(&self, name: &str) -> PathBuf;
    fn list(&self) -> io::Result<Vec<String>>;
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Creates an empty file, replacing any existing one.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all previous creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;
}

/// A file open for reading and writing.
pub(crate) trait DiskFile: Send + Sync + 'static {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Fills `bytes` from `offset`. Fails if the file is too short.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
    /// Makes the written data and the file length durable.
    fn sync(&self) -> io::Result<()>;
    /// Evicts a synced file from the page cache so that the next read hits the disk. Best effort: a
    /// failure only weakens read-back verification.
    fn drop_cache(&self);
}

/// The sync behavior. All modes except `Normal` are for mutants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncMode {
    Normal,
    /// Never syncs, so writes are not durable.
    Skip,
    /// Syncs but ignores the result.
    IgnoreErrors,
}

/// A directory on the real file system.
#[derive(Debug, Clone)]
pub(crate) struct Directory {
    path: PathBuf,
    sync_mode: SyncMode,
}

/// A file on the real file system.
#[derive(Debug)]
pub(crate) struct OsFile {
    file: File,
    sync_mode: SyncMode,
}

impl Directory {
    /// The directory must exist.
    pub(crate) fn new(path: PathBuf, sync_mode: SyncMode) -> Self {
        Self { path, sync_mode }
    }
}

impl Disk for Directory {
    type File = OsFile;

    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.path)?;
        names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        // Snapshots are the largest files.
        higuma_files::read(&self.path(name), MAX_SNAPSHOT_BYTES)
    }

    fn create(&self, name: &str) -> io::Result<OsFile> {
        // The file may contain unencrypted secrets.
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).mode(0o600);
        Ok(OsFile { file: file.open(self.path(name))?, sync_mode: self.sync_mode })
    }

    fn open(&self, name: &str) -> io::Result<OsFile> {
        let file = File::options().read(true).write(true).open(self.path(name))?;
        Ok(OsFile { file, sync_mode: self.sync_mode })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        if self.sync_mode == SyncMode::Skip { Ok(()) } else { File::open(&self.path)?.sync_all() }
    }
}

impl DiskFile for OsFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(bytes, offset)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn drop_cache(&self) {
        if self.sync_mode == SyncMode::Skip {
            // Eviction would make the kernel write the dirty pages back.
            return;
        }
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
    }

    fn sync(&self) -> io::Result<()> {
        // fdatasync suffices: it persists the length, and timestamps do not matter.
        match self.sync_mode {
            SyncMode::Normal => self.file.sync_data(),
            SyncMode::Skip => Ok(()),
            SyncMode::IgnoreErrors => self.file.sync_data().or(Ok(())),
        }
    }
}
