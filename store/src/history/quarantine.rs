//! Quarantine of unusable history databases.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Number of corrupt databases retained for diagnosis.
const MAX_QUARANTINED: usize = 2;

/// Renames an unusable database so that a new one can be created, and deletes the oldest
/// quarantined database.
pub(super) fn quarantine(path: &Path) -> io::Result<PathBuf> {
    let name = |n: usize| path.with_extension(format!("damaged-{n}"));
    match fs::remove_dir_all(name(MAX_QUARANTINED)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    for n in (1..MAX_QUARANTINED).rev() {
        rename_if_exists(&name(n), &name(n + 1))?;
    }
    rename_if_exists(path, &name(1))?;
    Ok(name(1))
}

fn rename_if_exists(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
