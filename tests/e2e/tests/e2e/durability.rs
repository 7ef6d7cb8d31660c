//! Power cuts under the Raft log, which must never lose an acknowledged entry.
//!
//! The log is on an ext4 image. After ext4's shutdown ioctl no write reaches the image, so unsynced
//! data is lost. This models neither a device's own write cache nor torn sectors.
//!
//! `HIGUMA_POWER_CUTS` sets the number of cuts, and `HIGUMA_SEED` the batch sizes and cut times.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use higuma_e2e::*;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Instant, timeout};

/// A log that grew for longer would fill the image.
const CUTS_PER_LOG: u64 = 8;
/// Issues `EXT4_IOC_SHUTDOWN` with `NOLOGFLUSH` when stdin closes. In Rust this needs `unsafe`.
const SHUTDOWN: &str = "import fcntl, os, struct, sys
fd = os.open(sys.argv[1], os.O_RDONLY)
print('ready', flush=True)
sys.stdin.read()
fcntl.ioctl(fd, 0x8004587D, struct.pack('I', 2))";
/// Uses a new loop device, because another mount namespace may pin the shut-down file system.
const MOUNT: &str = r#"device=$(losetup --find --show image)
trap 'losetup --detach "$device"' EXIT
mount -t ext4 "$device" root"#;

/// An ext4 image that is unmounted and deleted even if the test is killed.
struct Disk {
    dir: PathBuf,
    cleanup: std::process::Child,
}

impl Disk {
    async fn create() -> Result<Self> {
        let dir = tempfile::TempDir::with_prefix("higuma-power-cut-")?.keep();
        let mut cleanup = std::process::Command::new("sh");
        cleanup.args(["-c", r#"read -r _; umount --lazy "$0/root"; rm -rf "$0""#]).arg(&dir);
        let disk = Self { dir, cleanup: cleanup.process_group(0).stdin(Stdio::piped()).spawn()? };
        disk.mount_after("mkdir root; truncate -s 1G image; mkfs.ext4 -q -F image").await?;
        Ok(disk)
    }

    async fn mount_after(&self, script: &str) -> Result<()> {
        let script = format!("{script}\n{MOUNT}");
        let output =
            Command::new("sh").args(["-ec", &script]).current_dir(&self.dir).output().await?;
        ensure!(output.status.success(), "failed to mount the image: {output:?}");
        Ok(())
    }

    /// Continues with a copy of the image. A pinned file system still writes to its own when it is finally unmounted.
    async fn remount(&self) -> Result<()> {
        self.mount_after("umount root; cp --sparse=always image copy; mv copy image").await
    }

    /// Cuts the power as soon as `work` completes. Python starts first, because its startup time
    /// would let the writer sync entries that it had acknowledged too early.
    async fn cut_after<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let root = self.dir.join("root");
        let (mut python, mut lines) =
            spawn(Command::new("python3").args(["-ISc", SHUTDOWN]).arg(root))?;
        lines.next_line().await?;
        let result = work.await?;
        ensure!(python.wait().await?.success(), "the ext4 shutdown ioctl failed");
        Ok(result)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Waiting closes stdin, which starts the cleanup.
        let _ = self.cleanup.wait();
    }
}

type Stdout = Lines<BufReader<ChildStdout>>;

fn spawn(command: &mut Command) -> Result<(Child, Stdout)> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| format!("failed to run {command:?}"))?;
    let stdout = child.stdout.take().context("no stdout")?;
    Ok((child, BufReader::new(stdout).lines()))
}

fn log_writer(log: &Path, seed: u32) -> Result<Command> {
    let path = build_artifact("examples/log_writer");
    let path = path.context("the log_writer example is missing: run `make build`")?;
    let mut command = Command::new(path);
    command.arg(log).arg(seed.to_string());
    Ok(command)
}

/// Reads the writer's next line, which must be `EVENT LENGTH`.
async fn read_length(lines: &mut Stdout, event: &str) -> Result<u64> {
    let line = timeout(HANG_TIMEOUT, lines.next_line()).await??.context("the writer failed")?;
    Ok(line.strip_prefix(event).with_context(|| format!("unexpected {line:?}"))?.trim().parse()?)
}

/// Opens the log, verifies every entry and returns the length.
async fn verify(log: &Path) -> Result<u64> {
    let (mut writer, mut lines) = spawn(log_writer(log, 0)?.arg("verify"))?;
    let length = read_length(&mut lines, "opened").await?;
    ensure!(writer.wait().await?.success(), "failed to close the log");
    Ok(length)
}

fn setting(name: &str, default: u64) -> Result<u64> {
    let value = std::env::var(name).map_or(Ok(default), |value| value.parse());
    value.with_context(|| format!("invalid {name}: expected a number"))
}

#[tokio::test]
async fn power_cut() -> Result<()> {
    require!(Root, LoopDevices, Binary("mkfs.ext4"), Binary("python3"));
    let (cuts, seed) = (setting("HIGUMA_POWER_CUTS", 4)?, setting("HIGUMA_SEED", 7)?);
    println!("HIGUMA_SEED={seed}");
    let (disk, mut rng) = (Disk::create().await?, StdRng::seed_from_u64(seed));
    let (control, log) = (disk.dir.join("root/control"), disk.dir.join("root/log"));

    disk.cut_after(async {
        let mut file = File::create(&control)?;
        file.sync_all()?;
        Ok(file.write_all(&[1; 65_536])?)
    })
    .await?;
    disk.remount().await?;
    ensure!(control.metadata()?.len() < 65_536, "unsynced data survived, so cuts prove nothing");

    for cut in 1..=cuts {
        if cut % CUTS_PER_LOG == 0 {
            fs::remove_dir_all(&log)?;
        }
        let write = async {
            let (writer, mut lines) = spawn(&mut log_writer(&log, rng.random())?)?;
            read_length(&mut lines, "opened").await?;
            let mut acked = read_length(&mut lines, "acked").await?;
            let deadline = Instant::now() + Duration::from_millis(rng.random_range(20..600));
            while let Ok(length) =
                tokio::time::timeout_at(deadline, read_length(&mut lines, "acked")).await
            {
                acked = length?;
            }
            Ok((writer, lines, acked))
        };
        // The pipe stays open so that the writer is still running when the power is cut.
        let (mut writer, _pipe, acked) = disk.cut_after(write).await?;
        writer.kill().await?;
        disk.remount().await?;
        let recovered = disk.cut_after(verify(&log)).await?;
        println!("cut {cut}: {acked} entries acknowledged, {recovered} recovered");
        ensure!(recovered >= acked, "acknowledged entries were lost");
        disk.remount().await?;
        ensure!(verify(&log).await? >= recovered, "a second cut lost recovered entries");
    }
    Ok(())
}
