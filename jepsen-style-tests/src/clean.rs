//! Cleanup of resources leaked by killed runs: processes, mounts, loop devices, namespaces with
//! their links and rules, containers with their networks and volumes, and files. Run records and
//! logs are kept.

use std::path::Path;

use anyhow::{Context as _, bail};

use crate::cluster::compose::docker;
use crate::cluster::processes::{disk, folders::Folders, marks, network};
use crate::registry::{self, Entry};

/// Cleans up run `id`, or every run whose harness has exited. Returns one line per removed
/// resource.
pub(crate) fn clean(id: Option<&str>) -> anyhow::Result<Vec<String>> {
    let entries = registry::entries()?;
    let mut removed = Vec::new();
    match id {
        Some(id) => match entries.iter().find(|entry| entry.id == id) {
            Some(entry) if entry.is_running() => {
                bail!("run {id} is still active in process {}; stop it with Ctrl-C", entry.pid())
            }
            Some(entry) => removed.extend(remove(entry)?),
            None => removed.extend(remove_host_resources(id)?),
        },
        None => {
            for entry in entries.iter().filter(|entry| !entry.is_running()) {
                removed.extend(remove(entry)?);
            }
            let is_registered = |id: &String| entries.iter().any(|entry| entry.id == *id);
            let ids = [network::ids(), docker::runs()].concat();
            for id in ids.iter().filter(|id| !is_registered(id)) {
                removed.extend(remove_host_resources(id)?);
            }
        }
    }
    Ok(removed)
}

/// Removes all of a run's resources except its record and logs, then unregisters it.
pub(crate) fn remove(entry: &Entry) -> anyhow::Result<Vec<String>> {
    let id = &entry.id;
    let mut removed = Vec::new();
    let killed = marks::kill(id, None)?;
    if killed > 0 {
        removed.push(format!("run {id}: {killed} processes"));
    }
    let dirs = Folders { run: entry.dir.clone() };
    for mount in disk::mounted_below(&dirs.mounts()) {
        disk::unmount(&mount)?;
        removed.push(format!("run {id}: mount {} and its loop device", mount.display()));
    }
    removed.extend(remove_host_resources(id)?);
    for dir in dirs.passing() {
        if dir.exists() {
            remove_dir(&dir)?;
            removed.push(format!("run {id}: {}", dir.display()));
        }
    }
    entry.remove()?;
    Ok(removed)
}

/// Removes the processes, namespaces and containers tagged with the run ID.
fn remove_host_resources(id: &str) -> anyhow::Result<Vec<String>> {
    let mut removed = Vec::new();
    let killed = marks::kill(id, None)?;
    if killed > 0 {
        removed.push(format!("run {id}: {killed} processes"));
    }
    let namespaces = network::remove(id)?;
    removed.extend(namespaces.iter().map(|name| format!("run {id}: namespace {name}")));
    removed.extend(docker::remove(id)?);
    Ok(removed)
}

fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    std::fs::remove_dir_all(dir).with_context(|| format!("failed to remove {}", dir.display()))
}
