//! Registry of the runs on this machine. A run registers before creating any resource and
//! unregisters after removing the last, so that leaks from a killed harness can be found.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

use crate::cluster::processes::marks::Found;

/// Cleared on reboot, like namespaces and mounts.
const REGISTRY_DIR: &str = "/run/higuma-chaos";
/// Run IDs are embedded in namespace and container names.
const MAX_ID_LEN: usize = 12;

/// A registered run.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    pub(crate) id: String,
    /// Absolute path of the run directory.
    pub(crate) dir: PathBuf,
    /// PID of the harness.
    pid: i32,
    start_time: u64,
}

impl Entry {
    /// Registers a run owned by this process.
    pub(crate) fn create(id: &str, dir: &Path) -> anyhow::Result<Self> {
        let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        if id.is_empty() || id.len() > MAX_ID_LEN || !id.bytes().all(is_valid) {
            bail!("invalid run ID {id:?}: expected 1 to {MAX_ID_LEN} characters from a-z and 0-9");
        }
        let pid = i32::try_from(std::process::id()).context("PID out of range")?;
        let Some(process) = Found::now(pid) else { bail!("/proc is not readable") };
        let entry = Self {
            id: id.to_owned(),
            dir: std::path::absolute(dir)
                .with_context(|| format!("invalid run directory {}", dir.display()))?,
            pid: process.pid,
            start_time: process.start_time,
        };
        let path = entry.path();
        let result = std::fs::create_dir_all(REGISTRY_DIR)
            .and_then(|()| std::fs::write(&path, serde_json::to_vec(&entry)?));
        result.with_context(|| format!("failed to write {}", path.display()))?;
        Ok(entry)
    }

    /// Returns whether the run's harness is still running.
    pub(crate) fn is_running(&self) -> bool {
        Found { pid: self.pid, start_time: self.start_time }.lives()
    }

    pub(crate) fn pid(&self) -> i32 {
        self.pid
    }

    /// Unregisters the run.
    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        let path = self.path();
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("failed to remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }

    fn path(&self) -> PathBuf {
        Path::new(REGISTRY_DIR).join(format!("{}.json", self.id))
    }
}

/// Returns all registered runs, sorted by ID.
pub(crate) fn entries() -> anyhow::Result<Vec<Entry>> {
    let Ok(files) = std::fs::read_dir(REGISTRY_DIR) else { return Ok(Vec::new()) };
    let mut entries = Vec::new();
    for file in files.flatten() {
        let path = file.path();
        let text = std::fs::read(&path);
        let text = text.with_context(|| format!("failed to read {}", path.display()))?;
        let entry: Entry = serde_json::from_slice(&text)
            .with_context(|| format!("invalid registry entry {}; remove it", path.display()))?;
        entries.push(entry);
    }
    entries.sort_by(|a: &Entry, b| a.id.cmp(&b.id));
    Ok(entries)
}
