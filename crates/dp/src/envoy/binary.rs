//! Lookup and version check of the Envoy binary.

use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde::Serialize;
use tokio::process::Command;
use tokio::time::timeout;

/// The oldest Envoy that sends the body of an HTTP health check, which gRPC checks rely on.
const MIN_VERSION: (u32, u32) = (1, 36);
/// The oldest Envoy that is known to select a TCP proxy's cluster after the TLS handshake.
const HANDSHAKE_VERSION: (u32, u32) = (1, 40);
/// Install location of `make install`, relative to the prefix that contains `bin/higuma`.
const BUNDLED_PATH: &str = "libexec/higuma/envoy";
/// Install location of `make setup`, relative to the working directory.
const INSTALL_PATH: &str = ".tools/envoy-1.40.0/envoy";
/// `envoy --version` takes about 50 ms, or longer with a cold cache (the binary exceeds 100 MB).
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

/// The Envoy version reported to the control plane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Version {
    /// The release, such as `1.40.0`.
    pub version: String,
    /// The full build string: commit, version, tree state, build type and TLS library.
    pub build: String,
}

/// A supported Envoy executable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binary {
    pub path: PathBuf,
    pub version: Version,
    /// Whether it can check permissions at the TLS handshake.
    pub checks_handshakes: bool,
}

/// A failure to find a usable Envoy.
#[derive(Debug, thiserror::Error)]
pub enum BinaryError {
    #[error(
        "Envoy not found in PATH or at {INSTALL_PATH}; install it with `make setup`, or set \
         --envoy (or HIGUMA_ENVOY)"
    )]
    NotFound,
    #[error(
        "--envoy (or HIGUMA_ENVOY): {} is not an executable file; install Envoy with `make \
         setup`, or specify another path",
        .0.display()
    )]
    NotExecutable(PathBuf),
    #[error("`{} --version` failed: {reason}; check that it is an Envoy binary for this platform", path.display())]
    NoVersion { path: PathBuf, reason: String },
    #[error(
        "Envoy too old: {} is {version}, but {}.{} or newer is required; install it with \
         `make setup`",
        path.display(), MIN_VERSION.0, MIN_VERSION.1
    )]
    TooOld { path: PathBuf, version: String },
}

impl Binary {
    /// Finds Envoy at `explicit`, at the `make install` location, in PATH or at the `make setup`
    /// location, and checks its version.
    ///
    /// # Errors
    /// Fails if Envoy is missing, cannot run or is too old.
    pub async fn find(explicit: Option<&Path>) -> Result<Self, BinaryError> {
        let exe = std::env::current_exe().unwrap_or_default();
        let bundled = exe.ancestors().nth(2).map(|prefix| prefix.join(BUNDLED_PATH));
        // The prefix may be a shared directory such as /tmp, where anyone can create this file.
        let owner = |path: &Path| std::fs::symlink_metadata(path).ok().map(|file| file.uid());
        let is_trusted = |path: &PathBuf| {
            path.ancestors().take(3).all(|part| [Some(0), owner(&exe)].contains(&owner(part)))
        };
        let bundled = bundled.filter(|path| is_executable(path) && is_trusted(path));
        let explicit = explicit.or(bundled.as_deref());
        let path = locate(explicit, std::env::var_os("PATH").as_deref(), Path::new(INSTALL_PATH))?;
        let version_error = |reason| BinaryError::NoVersion { path: path.clone(), reason };
        let mut command = Command::new(&path);
        command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(VERSION_TIMEOUT, command.output())
            .await
            .map_err(|_| version_error(format!("timed out after {VERSION_TIMEOUT:?}")))?
            .map_err(|error| version_error(error.to_string()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = parse(&text).filter(|_| output.status.success());
        let Some((major_minor, version)) = version else {
            let stdout: String = text.trim().chars().take(100).collect();
            return Err(version_error(format!("{}, output `{stdout}`", output.status)));
        };
        if major_minor < MIN_VERSION {
            return Err(BinaryError::TooOld { path, version: version.version });
        }
        Ok(Self { path, version, checks_handshakes: major_minor >= HANDSHAKE_VERSION })
    }
}

fn locate(
    explicit: Option<&Path>,
    search: Option<&OsStr>,
    installed: &Path,
) -> Result<PathBuf, BinaryError> {
    if let Some(explicit) = explicit {
        let executable = is_executable(explicit);
        return if executable { Ok(explicit.to_owned()) } else { Err(not_executable(explicit)) };
    }
    let in_path = search.into_iter().flat_map(std::env::split_paths).map(|dir| dir.join("envoy"));
    in_path
        .chain([installed.to_owned()])
        .find(|path| is_executable(path))
        .ok_or(BinaryError::NotFound)
}

fn not_executable(path: &Path) -> BinaryError {
    BinaryError::NotExecutable(path.to_owned())
}

fn is_executable(path: &Path) -> bool {
    let file = std::fs::metadata(path);
    file.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// Parses `…  version: COMMIT/1.40.0/Clean/RELEASE/BoringSSL` into (major, minor) and the version.
fn parse(text: &str) -> Option<((u32, u32), Version)> {
    let (_, build) = text.split_once("version: ")?;
    let build = build.lines().next()?.trim();
    let version = build.split('/').nth(1)?;
    let mut parts = version.split(['.', '-']).map(str::parse::<u32>);
    let parts = (parts.next()?.ok()?, parts.next()?.ok()?);
    Some((parts, Version { version: version.to_owned(), build: build.to_owned() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_script(dir: &Path, name: &str, text: &str) -> PathBuf {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().expect("parent")).expect("create dir");
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("write");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("mode");
        path
    }

    #[test]
    fn prefers_flag_then_path_then_installed() {
        let dir = tempfile::tempdir().expect("tempdir");
        let (bin, empty) = (dir.path().join("bin"), dir.path().join("empty"));
        let in_path = write_script(&bin, "envoy", "");
        let installed = write_script(dir.path(), "tools/envoy", "");
        let search = std::env::join_paths([&empty, &bin]).expect("paths");
        let find = |explicit: Option<&Path>, search: Option<&OsStr>, installed: &Path| {
            locate(explicit, search, installed).map_err(|error| error.to_string())
        };
        let path_var = Some(search.as_os_str());
        assert_eq!(find(Some(&installed), path_var, &installed), Ok(installed.clone()));
        assert_eq!(find(None, path_var, &installed), Ok(in_path));
        assert_eq!(find(None, Some(empty.as_os_str()), &installed), Ok(installed.clone()));
        let none = find(None, None, &empty).expect_err("not found");
        assert!(none.contains("make setup") && none.contains("--envoy"), "{none}");
        let explicit = find(Some(&empty), path_var, &installed).expect_err("missing file");
        assert!(
            explicit.contains("empty is not an executable") && explicit.contains("make setup"),
            "{explicit}"
        );
    }

    #[tokio::test]
    async fn versions_are_checked() {
        struct Case {
            script: &'static str,
            want: Result<&'static str, &'static str>,
        }
        let case = |script, want| Case { script, want };
        let dir = tempfile::tempdir().expect("tempdir");
        let cases = [
            case("echo \"envoy  version: 9e/1.40.0/Clean/RELEASE/BoringSSL\"", Ok("1.40.0")),
            case(
                "echo \"envoy  version: 9e/1.36.0-dev/Clean/RELEASE/BoringSSL\"",
                Ok("1.36.0-dev"),
            ),
            case("echo \"envoy  version: 9e/2.0.1/Clean/RELEASE/BoringSSL\"", Ok("2.0.1")),
            case(
                "echo \"envoy  version: 9e/1.35.9/Clean/RELEASE/BoringSSL\"",
                Err("is 1.35.9, but 1.36 or newer is required; install it with `make setup`"),
            ),
            case("echo hello", Err("output `hello`; check that it is an Envoy binary")),
            case("exit 3", Err("exit status: 3")),
        ];
        for (index, case) in cases.into_iter().enumerate() {
            let path = write_script(dir.path(), &format!("envoy-{index}"), case.script);
            match (Binary::find(Some(&path)).await, case.want) {
                (Ok(binary), Ok(want)) => assert_eq!(binary.version.version, want),
                (Err(error), Err(expected)) => {
                    assert!(error.to_string().contains(expected), "{error}")
                }
                (got, want) => panic!("{}: got {got:?}, expected {want:?}", case.script),
            }
        }
    }
}
