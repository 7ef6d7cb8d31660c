//! The plugin's entry in the node's network configuration. It never creates a configuration, which
//! the runtime would take for that of the primary plugin.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::plugin::ANNOTATIONS_CAPABILITY;
use super::{PLUGIN, replace_file};

/// A configuration has a few kilobytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Appends the plugin to the configuration that the runtime uses, and returns that file.
///
/// # Errors
/// Fails without a change if there is no such list yet, or if its plugins are not in `bin_dir`.
pub(super) fn add_plugin(net_dir: &Path, bin_dir: &Path) -> Result<PathBuf> {
    let path = configurations(net_dir)?.into_iter().next();
    let path = path.with_context(|| {
        format!(
            "waiting for a network configuration in {}; is cni.netDir right?",
            net_dir.display()
        )
    })?;

    let mut list = read(&path)?;
    let plugins = list.get_mut("plugins").and_then(Value::as_array_mut);
    let plugins =
        plugins.with_context(|| format!("{} is not a list of plugins", path.display()))?;
    if plugins.iter().any(is_own) {
        return Ok(path);
    }

    // If the runtime looked for plugins elsewhere, the entry would stop all new pods.
    let primary = plugins.first().and_then(|plugin| plugin["type"].as_str());
    let primary = primary.with_context(|| format!("{} has no plugin", path.display()))?;
    ensure!(
        bin_dir.join(primary).symlink_metadata().is_ok(),
        "waiting for the plugin {primary} in {}; is cni.binDir right?",
        bin_dir.display()
    );

    plugins.push(json!({"type": PLUGIN, "capabilities": {ANNOTATIONS_CAPABILITY: true}}));
    write(&path, &list)?;
    Ok(path)
}

/// Removes the plugin from all configurations.
pub(super) fn remove_plugin(net_dir: &Path) -> Result<()> {
    for path in configurations(net_dir)? {
        let Ok(mut list) = read(&path) else { continue };
        let Some(plugins) = list.get_mut("plugins").and_then(Value::as_array_mut) else { continue };
        if plugins.iter().any(is_own) {
            plugins.retain(|plugin| !is_own(plugin));
            write(&path, &list)?;
        }
    }
    Ok(())
}

fn is_own(plugin: &Value) -> bool {
    plugin["type"] == PLUGIN
}

/// Lists the configurations in the order in which a runtime considers them.
fn configurations(net_dir: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(net_dir).with_context(|| format!("failed to list {}", net_dir.display()))?;

    let mut paths = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if matches!(extension, Some("conf" | "conflist" | "json")) && !path.is_dir() {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

fn read(path: &Path) -> Result<Value> {
    let context = || format!("failed to read {}", path.display());
    let bytes = higuma_files::read(path, MAX_FILE_BYTES).with_context(context)?;
    serde_json::from_slice(&bytes).with_context(context)
}

fn write(path: &Path, list: &Value) -> Result<()> {
    let target = path.canonicalize()?;
    let permissions = target.metadata()?.permissions();
    replace_file(&target, format!("{list:#}\n").as_bytes(), permissions)
        .with_context(|| format!("failed to write {}", path.display()))
}
