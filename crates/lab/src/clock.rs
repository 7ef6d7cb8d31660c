//! Wrong wall clocks. libfaketime reads each node's offset from a file on every call.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use crate::{Lab, Settings};

impl Lab {
    /// Makes a control plane node run under libfaketime from its next start, so that
    /// [`Lab::set_clock_offset`] can shift its clock.
    pub fn enable_fake_clock(&self, node: &str) -> Result<()> {
        let file = offset_file(node);
        self.write(&file, "+0\n")?;

        let settings = Settings::new()
            .env("LD_PRELOAD", faketime_library()?.display())
            .env("FAKETIME_TIMESTAMP_FILE", self.dir().join(file).display())
            .env("FAKETIME_NO_CACHE", 1)
            .env("FAKETIME_DONT_FAKE_MONOTONIC", 1);
        self.configure(node, settings)
    }

    /// Sets the offset of a node's clock from real time. It persists across restarts.
    pub fn set_clock_offset(&self, node: &str, seconds: i64) -> Result<()> {
        let file = offset_file(node);
        ensure!(self.dir().join(&file).exists(), "{node} does not run under libfaketime");
        self.write(&file, &format!("{seconds:+}\n"))
    }
}

fn offset_file(node: &str) -> String {
    format!("etc/{node}.faketime")
}

/// Returns the path of libfaketime, in `/usr/lib` or one of its per-architecture subdirectories.
pub fn faketime_library() -> Result<PathBuf> {
    let mut directories = vec![PathBuf::from("/usr/lib")];
    for entry in fs::read_dir("/usr/lib")? {
        directories.push(entry?.path());
    }

    let mut paths = directories.iter().map(|dir| dir.join("faketime/libfaketimeMT.so.1"));
    paths.find(|path| path.is_file()).context("libfaketime not found: run scripts/setup-chaos")
}
