//! Supervision of the Envoy child process: start, monitor, drain and stop. Independent of control
//! planes and documents.

mod binary;
mod calls;
mod exec;
mod log;
mod tuning;

use std::fmt;
use std::fs::Permissions;
use std::io::{PipeWriter, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use higuma_api::enforcement::Enforcement;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::call::CallError;
use crate::{Admin, AdminAddress};
pub use binary::{Binary, BinaryError, Version};
pub use exec::{ExecEnvoyArgs, Launcher, exec_envoy};
use log::Tail;

/// Minimum drain time of a replaced listener. It outlasts the 10 s lifetime of connections between
/// proxies, which an ingress cannot close without cutting requests.
const MIN_LISTENER_DRAIN_TIME: Duration = Duration::from_secs(15);

/// Delay between SIGTERM and SIGKILL. Envoy normally exits in about 100 ms.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for Envoy's last log lines. A process that inherited its stderr may keep it open.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The `[level][component] message` format that `log` parses.
const LOG_FORMAT: &str = "[%l][%n] %v";

/// Options for starting Envoy.
#[derive(Debug)]
pub struct StartOptions<'a> {
    pub binary: &'a Binary,
    pub launcher: &'a Launcher,
    /// Envoy's bootstrap; its admin address is `admin`.
    pub bootstrap: &'a Value,
    pub admin: &'a AdminAddress,
    pub concurrency: u32,
    pub enforcement: Enforcement,
    pub drain_time: Duration,
    /// The value of Envoy's `--log-level`.
    pub log_level: &'a str,
    /// Parent of the private runtime directory. Defaults to the system's temporary directory.
    pub work_dir: Option<&'a Path>,
    /// The pipe that Envoy opens as `/proc/self/fd/0`. It takes the place of the unused standard
    /// input, because passing any other descriptor requires unsafe code.
    pub access_logs: PipeWriter,
}

/// A failure to start Envoy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("failed to create a directory in {}: {source}; choose another with --work-dir", path.display())]
    CreateDir { path: PathBuf, source: std::io::Error },
    #[error("failed to write {}: {source}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error("failed to start {}: {source}", path.display())]
    Spawn { path: PathBuf, source: std::io::Error },
    #[error("failed to create the Envoy admin client: {0}")]
    Admin(CallError),
}

/// Envoy's exit status and final log output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    pub status: ExitStatus,
    /// The last lines of its log, oldest first.
    pub last_lines: Vec<String>,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Envoy exited ({})", self.status)?;
        if self.last_lines.is_empty() {
            return f.write_str("; no log output");
        }
        f.write_str("; last log lines:")?;
        self.last_lines.iter().try_for_each(|line| write!(f, "\n  {line}"))
    }
}

/// A running Envoy. Dropping it kills it and removes its files.
#[derive(Debug)]
pub struct Envoy {
    child: Child,
    pid: Pid,
    admin: Admin,
    /// Whether its listeners come from a control plane.
    dynamic: bool,
    tail: Tail,
    log: JoinSet<()>,
    /// Holds the bootstrap file. Removed on drop.
    _dir: TempDir,
}

impl Envoy {
    /// Starts Envoy in its own process group, so that Ctrl-C reaches only the agent and Envoy can
    /// drain. The kernel terminates Envoy when the calling *thread* exits, so call this from a
    /// thread that lives as long as the process, such as a runtime worker.
    ///
    /// # Errors
    /// Fails if setup or spawning fails. No files are leaked.
    pub fn start(options: StartOptions<'_>) -> Result<Self, StartError> {
        let (dir, config) = write_bootstrap(&options)?;
        let admin = Admin::new(options.admin).map_err(StartError::Admin)?;
        let overlay = tuning::overlay(tuning::kernel_caps_rto(), options.enforcement);
        let mut command = Command::from(options.launcher.command(&options.binary.path));
        command
            .arg("--config-path")
            .arg(&config)
            .args(["--config-yaml", &overlay.to_string()])
            // Avoids shared memory and socket conflicts between Envoys on one host.
            .arg("--disable-hot-restart")
            .args(["--concurrency", &options.concurrency.to_string()])
            .args([
                "--drain-time-s",
                &options.drain_time.max(MIN_LISTENER_DRAIN_TIME).as_secs().to_string(),
            ])
            .args(["--drain-strategy", "immediate"])
            // Flush call failures promptly instead of every 64 KiB.
            .args(["--file-flush-interval-msec", "1000"])
            .args(["--log-level", options.log_level])
            .args(["--log-format", LOG_FORMAT, "--log-format-escaped"])
            .stdin(options.access_logs)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        let path = || options.binary.path.clone();
        let spawn_error = |source| StartError::Spawn { path: path(), source };
        let mut child = command.spawn().map_err(spawn_error)?;
        let stderr = child.stderr.take().expect("invariant: stderr is piped");
        let stdout = child.stdout.take().expect("invariant: stdout is piped");
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let pid = pid.expect("invariant: an unreaped child has a PID");
        let tail = Tail::default();
        let mut log = JoinSet::new();
        log.spawn(log::forward(stderr, tail.clone()));
        log.spawn(log::copy_output(stdout));
        let dynamic = options.bootstrap.pointer("/dynamic_resources").is_some()
            || options.bootstrap.pointer("/dynamicResources").is_some();
        Ok(Self { child, pid, admin, dynamic, tail, log, _dir: dir })
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.pid.as_raw_nonzero().get().cast_unsigned()
    }

    /// Returns the admin client.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// Returns whether the listeners come from a control plane. See [`Admin::ready`].
    pub fn is_dynamic(&self) -> bool {
        self.dynamic
    }

    /// Waits for Envoy to exit. Cancel safe, and may be called repeatedly.
    ///
    /// # Errors
    /// Fails if waiting for the process fails.
    pub async fn exited(&mut self) -> std::io::Result<Exit> {
        let status = self.child.wait().await?;
        self.flush_output().await;
        Ok(Exit { status, last_lines: self.tail.lines() })
    }

    /// Waits for the last output of an Envoy that has exited.
    async fn flush_output(&mut self) {
        let closed = async { while self.log.join_next().await.is_some() {} };
        drop(timeout(LOG_FLUSH_TIMEOUT, closed).await);
    }

    /// Fails health checks, drains the listeners and waits for `drain_time`. Returns early only if
    /// Envoy exits.
    pub async fn drain(&mut self, drain_time: Duration) {
        let admin = self.admin.clone();
        let request = async {
            let result = admin.fail_healthchecks().await;
            result.and(admin.drain_listeners().await)
        };
        tokio::select! {
            status = self.child.wait() => {
                tracing::warn!(?status, "Envoy exited during the drain request");
                return;
            }
            request = request => if let Err(error) = request {
                tracing::warn!(%error, "drain request failed; stopping Envoy after the drain time");
            }
        }
        if timeout(drain_time, self.child.wait()).await.is_ok() {
            tracing::warn!("Envoy exited while draining");
        }
    }

    /// Sends SIGTERM, then SIGKILL after [`STOP_TIMEOUT`], and removes Envoy's files.
    ///
    /// # Errors
    /// Fails if signaling or waiting for the process fails.
    pub async fn stop(mut self) -> std::io::Result<ExitStatus> {
        if let Some(status) = self.child.try_wait()? {
            return Ok(status);
        }
        kill_process(self.pid, Signal::TERM)?;
        if let Ok(status) = timeout(STOP_TIMEOUT, self.child.wait()).await {
            self.flush_output().await;
            return status;
        }
        tracing::warn!("Envoy did not exit within {STOP_TIMEOUT:?} of SIGTERM; killing it");
        self.child.kill().await?;
        self.child.wait().await
    }
}

/// Writes the bootstrap (mode 0600) to a new private directory (mode 0700).
fn write_bootstrap(options: &StartOptions<'_>) -> Result<(TempDir, PathBuf), StartError> {
    let parent = options.work_dir.map_or_else(std::env::temp_dir, Path::to_owned);
    let created = std::fs::create_dir_all(&parent).and_then(|()| {
        tempfile::Builder::new()
            .prefix("higuma-envoy-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&parent)
    });
    let dir = created.map_err(|source| StartError::CreateDir { path: parent, source })?;
    let path = dir.path().join("bootstrap.json");
    let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    match file.and_then(|mut file| file.write_all(options.bootstrap.to_string().as_bytes())) {
        Ok(()) => Ok((dir, path)),
        Err(source) => Err(StartError::Write { path, source }),
    }
}
