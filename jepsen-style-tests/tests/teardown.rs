//! Verifies that a killed harness leaks no processes, mounts, loop devices or disk images.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{eventually, require};
use tokio::process::Command;

/// Lists the host resources that refer to `dir`. Namespaces disappear with their last process.
async fn resources(dir: &Path) -> Result<Vec<String>> {
    let script = r#"{ losetup --all; cat /proc/mounts; readlink /proc/[0-9]*/cwd
        find "$0" -name '*.img'; } | grep -F "$(basename "$0")""#;
    let output = Command::new("sh").args(["-c", script]).arg(dir).output().await?;
    Ok(String::from_utf8(output.stdout)?.lines().map(Into::into).collect())
}

#[tokio::test]
async fn killed_run_leaks_nothing() -> Result<()> {
    require!(Namespaces, LoopDevices);
    let out = tempfile::TempDir::with_prefix("higuma-chaos-")?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_higuma-chaos"));
    command.args("run --test register --nemesis slow --time 60s --seed 1 --out".split(' '));
    let mut harness = command.arg(out.path()).stdout(Stdio::null()).kill_on_drop(true).spawn()?;
    eventually("a fault is active", || async {
        let run = fs::read_dir(&out)?.next().context("no run directory")??.path();
        ensure!(fs::read_to_string(run.join("faults.jsonl"))?.contains("\"installed\":"));
        Ok(())
    })
    .await?;
    let in_use = resources(out.path()).await?;
    assert!(in_use.len() >= 3 * 4, "expected four resources per node: {in_use:?}");

    harness.kill().await?;
    eventually("all resources are released", || async {
        let leaked = resources(out.path()).await?;
        ensure!(leaked.is_empty(), "{leaked:?}");
        Ok(())
    })
    .await
}
