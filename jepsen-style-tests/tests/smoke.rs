//! The chaos runs that are part of `make test`.

use std::process::Command;

use anyhow::{Result, ensure};

#[test]
fn smoke_suite_holds() -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_higuma-chaos"))
        .args(["suite", "smoke"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .status()?;

    ensure!(status.success(), "the smoke suite failed ({status})");
    Ok(())
}
