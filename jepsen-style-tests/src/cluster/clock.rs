//! Wall clock jumps.

use std::fs;

use anyhow::Result;
use higuma_lab::{Lab, faketime_library};

/// Configures the control planes to run under libfaketime.
pub(super) async fn enable(lab: &Lab) -> Result<()> {
    let library = faketime_library()?;
    let mut subjects = Vec::new();
    for node in lab.topology().nodes {
        let Some(id) = node.id() else { continue };
        lab.enable_fake_clock(&node.name)?;
        let address = lab.address(&node.name)?;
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
