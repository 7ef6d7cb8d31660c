//! Crash-safe replacement of a data directory's contents.
//!
//! The new contents are staged in a subdirectory that a node never starts from. When complete, they
//! are moved into place by a series of renames. After a crash between renames, the directory is
//! rejected until the same command is run again to finish.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use super::{
    COMPLETE, DataDir, DataDirError, HISTORY, IDENTITY, INCOMING, Identity, LOCK, LOG, Metadata,
    SNAPSHOTS, io_error, sync_dir,
};

/// The marker contains only a relative path.
const MAX_MARKER_BYTES: u64 = 4 << 10;

/// Created by the file system at the root of a volume.
const LOST_AND_FOUND: &str = "lost+found";

/// Returns an entry showing that a directory is in use, or `None` if it is empty or missing.
pub(crate) fn find_existing_entry(path: &Path) -> Result<Option<String>, DataDirError> {
    let names = match fs::read_dir(path) {
        Ok(names) => names,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io_error("list", path)(e)),
    };
    for name in names {
        let name = name.map_err(io_error("list", path))?.file_name();
        let name = name.to_string_lossy().into_owned();
        if name != LOCK && name != LOST_AND_FOUND {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

impl DataDir {
    /// Creates an empty staging directory, deleting any leftovers from a crash.
    pub(crate) fn create_staging(&self) -> Result<Self, DataDirError> {
        self.discard_staging()?;
        Self::lock(&self.path.join(INCOMING))
    }

    /// Deletes staged contents that were not installed.
    pub(crate) fn discard_staging(&self) -> Result<(), DataDirError> {
        let path = self.path.join(INCOMING);
        match fs::remove_dir_all(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(io_error("remove", &path)(e)),
            _ => Ok(()),
        }
    }

    /// Durably marks this staging directory, which already has its log and snapshots, as ready for
    /// [`Self::install_staged`]. The old contents will move to `archive`.
    pub(crate) fn finish_staging(
        &self,
        identity: Identity,
        distribute_id: bool,
        archive: &str,
    ) -> Result<(), DataDirError> {
        self.write(Metadata { has_log: true, distribute_id, ..Metadata::new(identity) })?;
        let marker = self.path.join(COMPLETE);
        let result = File::create(&marker).and_then(|mut file| {
            file.write_all(archive.as_bytes())?;
            file.sync_all()
        });
        result.map_err(io_error("write", &marker))?;
        self.sync()
    }

    /// Installs completely staged contents, or returns false if there are none. Safe to retry.
    pub(crate) fn install_staged(&self) -> Result<bool, DataDirError> {
        let staging = self.path.join(INCOMING);
        let marker = staging.join(COMPLETE);
        let archive = match higuma_files::read_text(&marker, MAX_MARKER_BYTES) {
            Ok(archive) => archive,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(io_error("read", &marker)(e)),
        };
        let archive = self.path.join(archive);
        // The history belongs to the old cluster, and none is created during installation.
        self.move_to_archive(HISTORY, &archive)?;
        for name in [LOG, SNAPSHOTS, IDENTITY] {
            let from = staging.join(name);
            if from.exists() {
                self.move_to_archive(name, &archive)?;
                let to = self.path.join(name);
                fs::rename(&from, &to).map_err(io_error("rename to", &to))?;
            }
        }
        self.sync()?;
        fs::remove_dir_all(&staging).map_err(io_error("remove", &staging))?;
        self.sync()?;
        Ok(true)
    }

    fn move_to_archive(&self, name: &str, archive: &Path) -> Result<(), DataDirError> {
        let from = self.path.join(name);
        if !from.exists() {
            return Ok(());
        }
        fs::create_dir_all(archive).map_err(io_error("create", archive))?;
        let to = archive.join(name);
        fs::rename(&from, &to).map_err(io_error("rename to", &to))?;
        // Make the move durable before the replacement takes its place.
        sync_dir(archive).map_err(io_error("sync", archive))?;
        self.sync()
    }
}
