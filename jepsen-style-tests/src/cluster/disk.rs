//! A node's dedicated file system: ext4 in a sparse image on a loop device.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use rustix::fs::{FallocateFlags, fallocate, syncfs};
use rustix::io::Errno;

use super::{retry, run};

const DISK_BYTES: u64 = 512 << 20;
const MIN_BLOCK_BYTES: u64 = 1024;

/// `EXT4_IOC_SHUTDOWN` with `NOLOGFLUSH`, which stops all writes without flushing the journal.
/// Python issues the ioctl because Rust would need unsafe code.
const SHUTDOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";

/// Removes the disk when stdin closes, which also happens if the harness is killed.
const WATCHDOG: &str = r#"read -r _; umount --lazy "$0"; rm -rf "$0.img" "$0.next" "$0.copy""#;

#[derive(Debug)]
pub(super) struct Disk {
    mount_point: PathBuf,
    has_power: bool,
    watchdog: Child,
}

impl Disk {
    /// Creates and mounts the file system. The image is stored next to `mount_point`.
    pub(super) fn create(mount_point: PathBuf) -> Result<Self> {
        fs::create_dir_all(&mount_point)?;
        let image = mount_point.with_extension("img");
        let mut watchdog = Command::new("sh");
        watchdog.args(["-c", WATCHDOG]).arg(&mount_point).process_group(0).stdin(Stdio::piped());
        let disk = Self { mount_point, has_power: true, watchdog: watchdog.spawn()? };
        File::create(&image)?.set_len(DISK_BYTES)?;
        run(Command::new("mkfs.ext4").args(["-qF", "-m0", "-Enodiscard"]).arg(image))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the data directory, which is separate from `lost+found` and the ballast.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.mount_point.join("data")
    }

    /// Discards all unsynced and future writes.
    pub(super) fn cut_power(&mut self) -> Result<()> {
        if self.has_power {
            // Prefer the system's Python, because a version manager's shim can take seconds.
            let system = Some("/usr/bin/python3").filter(|path| Path::new(path).exists());
            let mut python = Command::new(system.unwrap_or("python3"));
            run(python.args(["-IS", "-c", SHUTDOWN]).arg(&self.mount_point))?;
            self.has_power = false;
        }
        Ok(())
    }

    /// Remounts the file system if its power was cut, which replays the journal.
    pub(super) fn restore_power(&mut self) -> Result<()> {
        if !self.has_power {
            retry("the disk is unmounted", || run(Command::new("umount").arg(&self.mount_point)))?;
            self.replace_image()?;
            self.mount()?;
            self.has_power = true;
        }
        Ok(())
    }

    /// Allocates all free blocks to a ballast file, or releases them. The image stays sparse.
    pub(super) fn set_full(&self, full: bool) -> Result<()> {
        let path = self.mount_point.join("ballast");
        if !full {
            // The ballast is not synced, so a power cut may have removed it.
            return if path.exists() { Ok(fs::remove_file(path)?) } else { Ok(()) };
        }
        let file = File::options().append(true).create(true).open(path)?;
        let (mut offset, mut size) = (file.metadata()?.len(), DISK_BYTES / 8);
        while size >= MIN_BLOCK_BYTES {
            match fallocate(&file, FallocateFlags::empty(), offset, size) {
                Ok(()) => offset += size,
                Err(Errno::NOSPC) => size /= 2,
                Err(error) => return Err(error).context("failed to fill the disk"),
            }
        }
        Ok(())
    }

    /// Copies the data directory for a later [`Disk::revert`].
    pub(super) fn save(&self) -> Result<()> {
        let copy = self.mount_point.with_extension("copy");
        remove_dir(&copy)?;
        run(Command::new("cp").arg("-a").args([self.data_dir(), copy])).map(drop)
    }

    /// Durably replaces the data directory with the saved copy.
    pub(super) fn revert(&mut self) -> Result<()> {
        self.wipe()?;
        let copy = self.mount_point.with_extension("copy");
        run(Command::new("cp").arg("-a").args([copy, self.data_dir()]))?;
        self.sync()
    }

    /// Durably deletes the data directory.
    pub(super) fn wipe(&mut self) -> Result<()> {
        self.restore_power()?;
        remove_dir(&self.data_dir())?;
        self.sync()
    }

    pub(super) fn sync(&self) -> Result<()> {
        syncfs(File::open(&self.mount_point)?).context("failed to sync the disk")
    }

    /// Continues with a copy of the image. Another mount namespace may still hold the file system
    /// that was shut down, whose device would later write its cached blocks over newer ones.
    fn replace_image(&self) -> Result<()> {
        let image = self.mount_point.with_extension("img");
        let next = self.mount_point.with_extension("next");
        run(Command::new("cp").arg("--sparse=always").args([&image, &next]))?;
        fs::rename(next, image).context("failed to replace the disk's image")
    }

    /// Mounts the image on a new loop device.
    fn mount(&self) -> Result<()> {
        let image = self.mount_point.with_extension("img");
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(image))?;
        let mount = run(Command::new("mount").args(["-t", "ext4", &device]).arg(&self.mount_point));
        // The kernel defers the detach until the device is unmounted.
        run(Command::new("losetup").args(["--detach", &device])).and(mount).map(drop)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Waiting closes the watchdog's stdin. It reports its own errors on stderr.
        let _ = self.watchdog.wait();
    }
}

/// Removes a directory tree if it exists.
pub(super) fn remove_dir(dir: &Path) -> Result<()> {
    let result = if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) };
    result.with_context(|| format!("failed to remove {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use higuma_lab::require;
    use tempfile::TempDir;

    use super::*;

    /// Starts a process that keeps a copy of all current mounts until its stdin closes.
    fn hold_mounts() -> Result<Child> {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "echo; exec cat"]);
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let stdout = holder.stdout.as_mut().context("the process has no stdout")?;
        stdout.read_exact(&mut [0])?;
        Ok(holder)
    }

    /// Commits a new file to the journal, which leaves its directory dirty in the device's cache.
    fn create_file(disk: &Disk, name: &str) -> Result<()> {
        fs::create_dir_all(disk.data_dir())?;
        File::create(disk.data_dir().join(name))?.sync_all()?;
        Ok(())
    }

    #[test]
    fn mount_from_before_a_power_cut_cannot_change_the_disk() -> Result<()> {
        require!(Namespaces, LoopDevices);
        let runtime = tokio::runtime::Runtime::new()?;
        let _context = runtime.enter();

        let dir = TempDir::with_prefix("higuma-chaos-")?;
        let mut disk = Disk::create(dir.path().join("disk"))?;
        let mut holder = hold_mounts()?;
        create_file(&disk, "old")?;

        disk.cut_power()?;
        disk.wipe()?;
        create_file(&disk, "new")?;
        disk.sync()?;
        // This empties the journal, whose replay would repair the damage.
        disk.cut_power()?;
        disk.restore_power()?;

        holder.wait()?;
        disk.cut_power()?;
        disk.restore_power()?;

        assert!(disk.data_dir().join("new").exists());
        assert!(!disk.data_dir().join("old").exists());
        Ok(())
    }
}
