//! The plugin's files. A node may have another C library than the image, and neither `nft` nor a
//! shell, so a *bundle* has both programs with their libraries and glibc's dynamic loader:
//!
//! ```text
//! higuma-cni            #!BUNDLE/lib:/loader BUNDLE/lib/higuma-cni
//! BUNDLE/lib:/loader    #!BUNDLE/lib/ld.so --library-path
//! BUNDLE/lib/           ld.so, higuma-cni, nft and the libraries
//! ```
//!
//! A `#!` line can have only one argument, to which Linux appends the script's path (see
//! `execve(2)`). The path of `loader` thus becomes the value of `--library-path`, and its colon
//! makes it a list that starts with `BUNDLE/lib`.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use super::{PLUGIN, plugin, replace_file};

const PREFIX: &str = ".higuma-cni-";
/// Far more than Linux allows for a `#!` line.
const MAX_SCRIPT_BYTES: u64 = 4096;

/// The directory of one version of the plugin.
pub(super) struct Bundle<'a>(&'a Path);

impl<'a> Bundle<'a> {
    /// Returns the bundle that contains a program.
    pub(super) fn of(program: &'a Path) -> Option<Self> {
        Some(Self(program.parent()?.parent()?))
    }

    /// Returns the script that runs the program in its first argument with the bundle's libraries.
    pub(super) fn loader(&self) -> PathBuf {
        self.0.join("lib:/loader")
    }

    pub(super) fn file(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.join("lib").join(name)
    }

    async fn fill(&self) -> Result<()> {
        fs::create_dir(self.0.join("lib"))?;
        self.add_program(&std::env::current_exe()?, PLUGIN).await?;
        self.add_program(&find_nft()?, "nft").await?;
        File::open(self.0.join("lib"))?.sync_all()?;

        fs::create_dir(self.0.join("lib:"))?;
        write_script(&self.loader(), &self.file("ld.so"), Path::new("--library-path"))
    }

    async fn add_program(&self, program: &Path, name: &str) -> Result<()> {
        copy(program, &self.file(name))?;

        // The variable makes the loader list the libraries, as in `ldd`.
        let listing = Command::new(program).env("LD_TRACE_LOADED_OBJECTS", "1").output().await?;
        for line in String::from_utf8(listing.stdout)?.lines() {
            let words = Vec::from_iter(line.split_whitespace());
            match words[..] {
                [library, "=>", path, _] if !library.contains('/') => {
                    copy(Path::new(path), &self.file(library))?;
                }
                [path, ..] if path.contains("/ld") => copy(Path::new(path), &self.file("ld.so"))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn write_launcher(&self, path: &Path) -> Result<()> {
        write_script(path, &self.loader(), &self.file(PLUGIN))
    }

    async fn verify(&self) -> Result<()> {
        let launcher = self.0.join(PLUGIN);
        self.write_launcher(&launcher)?;
        plugin::verify(&launcher).await?;

        let nft =
            Command::new(self.loader()).arg(self.file("nft")).arg("--version").output().await?;
        ensure!(nft.status.success(), "nft failed: {}", String::from_utf8_lossy(&nft.stderr));
        Ok(())
    }
}

/// Copies this program to the node, and makes the copy the plugin once it has passed a test. The
/// previous bundle stays, for calls that are in progress.
pub(super) async fn install(bin_dir: &Path) -> Result<()> {
    let lock = File::open(bin_dir)?;
    lock.lock()?;
    remove_unused(bin_dir)?;

    let directory = tempfile::Builder::new().prefix(PREFIX).tempdir_in(bin_dir)?;
    let bundle = Bundle(directory.path());
    bundle.fill().await?;
    bundle.verify().await?;

    let directory = directory.keep();
    Bundle(&directory).write_launcher(&bin_dir.join(PLUGIN))
}

fn remove_unused(bin_dir: &Path) -> Result<()> {
    let launcher = higuma_files::read_text(&bin_dir.join(PLUGIN), MAX_SCRIPT_BYTES);
    let launcher = launcher.unwrap_or_default();
    for entry in fs::read_dir(bin_dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(PREFIX) && !launcher.contains(&name) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

fn find_nft() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join("nft"));
    candidates.find(|file| file.is_file()).context("nft not found: use the image higuma-proxy")
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::copy(from, to).with_context(|| format!("failed to copy {}", from.display()))?;
    File::open(to)?.sync_all()?;
    Ok(())
}

fn write_script(path: &Path, interpreter: &Path, argument: &Path) -> Result<()> {
    let script = format!("#!{} {}\n", interpreter.display(), argument.display());
    replace_file(path, script.as_bytes(), Permissions::from_mode(0o755))
}
