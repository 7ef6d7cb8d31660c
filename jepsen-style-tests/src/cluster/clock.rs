//! Wall clock jumps. libfaketime reads each control plane's offset from a file on every call.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{Lab, Settings};

/// Configures the control planes to run under libfaketime.
pub(super) async fn enable(lab: &Lab) -> Result<()> {
    let library = find_library().context("libfaketime not found: run scripts/setup-chaos")?;
    let mut subjects = Vec::new();
    for node in lab.topology().nodes {
        let Some(id) = node.id() else { continue };
        let (file, address) = (offset_file(&node.name), lab.address(&node.name)?);
        lab.write(&file, "+0\n")?;
        let settings = Settings::new()
            .env("LD_PRELOAD", library.display())
            .env("FAKETIME_TIMESTAMP_FILE", lab.dir().join(file).display())
            .env("FAKETIME_NO_CACHE", 1)
            .env("FAKETIME_DONT_FAKE_MONOTONIC", 1);
        lab.configure(&node.name, settings)?;
        match node.zone {
            Some(zone) => subjects.push(format!("--zones={zone}={address}")),
            None if node.spare => {}
            None => subjects.push(format!("--nodes={id}={address}")),
        }
    }
    // New certificates are backdated by only an hour, so reissue them to survive larger jumps.
    // The lab regenerates the other credentials when it starts.
    for dir in ["pki", "proxies"].map(|name| lab.dir().join(name)) {
        fs::remove_dir_all(&dir).and_then(|()| fs::create_dir(&dir))?;
    }
    let generate = lab.cli("generate cluster-tls --cluster-name lab --out pki").args(subjects);
    generate.env("LD_PRELOAD", library).env("FAKETIME", "-1d").ok().await.map(drop)
}

/// Sets the offset of a node's clock from real time. It persists across restarts.
pub(super) fn set(lab: &Lab, node: &str, seconds: i64) -> Result<()> {
    let file = offset_file(node);
    ensure!(lab.dir().join(&file).exists(), "the node does not run under libfaketime");
    lab.write(&file, &format!("{seconds:+}\n"))
}

fn offset_file(node: &str) -> String {
    format!("etc/{node}.faketime")
}

/// Searches `/usr/lib` and its per-architecture subdirectories.
fn find_library() -> Option<PathBuf> {
    let subdirs = fs::read_dir("/usr/lib").ok()?.flatten().map(|entry| entry.path());
    let dirs = subdirs.chain(["/usr/lib".into()]);
    dirs.map(|dir| dir.join("faketime/libfaketimeMT.so.1")).find(|path| path.is_file())
}
