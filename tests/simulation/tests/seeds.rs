//! The seeds that `make test` simulates. `make simulate` continues from there.

use std::process::Command;

use anyhow::{Result, ensure};

#[test]
fn regressions_and_first_seeds_converge() -> Result<()> {
    let status = Command::new(env!("CARGO_BIN_EXE_simulate")).args(["--seeds", "30"]).status()?;

    ensure!(status.success(), "the simulation failed ({status})");
    Ok(())
}
