//! Short-lived commands.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::io::AsyncWriteExt as _;

use crate::HANG_TIMEOUT;

static USE_CURRENT_EXE: AtomicBool = AtomicBool::new(false);

/// Makes [`binary`] return the current executable, whatever its name. Used by `higuma lab`.
pub fn use_current_exe() {
    USE_CURRENT_EXE.store(true, Ordering::Relaxed);
}

/// Finds the `higuma` binary: `$HIGUMA`, or else the [`build_artifact`].
pub fn binary() -> Result<PathBuf> {
    if USE_CURRENT_EXE.load(Ordering::Relaxed) {
        return Ok(std::env::current_exe()?);
    }
    if let Some(path) = std::env::var_os("HIGUMA") {
        return Ok(std::path::absolute(path)?);
    }
    let found = build_artifact("higuma");
    found.context("higuma binary not found: run `cargo build -p higuma-cli` or set HIGUMA")
}

/// Finds a file of the build that the current executable is part of. `path` is relative to the profile's directory,
/// such as `target/debug`.
pub fn build_artifact(path: &str) -> Option<PathBuf> {
    // Cargo puts a test in PROFILE/build/PACKAGE/HASH/out.
    const MAX_DIRECTORIES: usize = 5;

    let current = std::env::current_exe().ok()?;
    let directories = current.ancestors().skip(1).take(MAX_DIRECTORIES);
    directories.map(|directory| directory.join(path)).find(|path| path.is_file())
}

/// Prepares a `higuma` command that needs no lab. `args` is split at whitespace.
pub fn higuma(args: &str) -> Exec {
    Exec::new(binary().map(|path| clean_env(Command::new(path)))).args(args.split_whitespace())
}

/// Prepares any command that needs no lab.
pub fn command(program: impl AsRef<OsStr>) -> Exec {
    Exec::new(Ok(clean_env(Command::new(program))))
}

/// Returns the arguments with which `strace` runs a program and adds `delay` to each of its `fsync`
/// and `fdatasync` calls. The program keeps its process ID, and its other calls run at full speed.
pub fn strace_sync_delay(delay: Duration) -> Vec<String> {
    let options = "--daemonize --follow-forks --seccomp-bpf --quiet=all --output=/dev/null";
    let mut args: Vec<_> = options.split(' ').map(str::to_owned).collect();
    args.push("--trace=fsync,fdatasync".to_owned());
    args.push(format!("--inject=fsync,fdatasync:delay_enter={}us", delay.as_micros()));
    args
}

/// Removes the caller's Higuma settings, except for the log level and the Envoy binary.
pub(crate) fn clean_env(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("HIGUMA_") && name != "HIGUMA_LOG" {
            command.env_remove(name);
        }
    }
    command.envs(envoy().map(|path| ("HIGUMA_ENVOY", path)));
    command
}

/// Resolves the Envoy binary in advance, because processes run in another directory.
fn envoy() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("HIGUMA_ENVOY") {
        return std::path::absolute(path).ok();
    }
    // Cargo runs tests two levels below the workspace root.
    let root = if std::env::var_os("CARGO_MANIFEST_DIR").is_some() { "../.." } else { "." };
    let installed = |dir| std::fs::canonicalize(format!("{dir}/.tools/envoy-1.40.0/envoy")).ok();
    installed(".").or_else(|| installed(root))
}

/// A command builder. Errors in preparing the command are reported when it runs.
#[derive(Debug)]
#[must_use = "call `run`, `ok`, `exits` or `json` to run the command"]
pub struct Exec {
    command: Result<Command>,
    stdin: String,
}

impl Exec {
    pub(crate) fn new(command: Result<Command>) -> Self {
        Self { command, stdin: String::new() }
    }

    /// Appends arguments without splitting them.
    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        if let Ok(command) = &mut self.command {
            command.args(args);
        }
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        if let Ok(command) = &mut self.command {
            command.env(name, value);
        }
        self
    }

    /// Sets the standard input.
    pub fn stdin(self, input: &str) -> Self {
        Self { stdin: input.into(), ..self }
    }

    /// Returns the underlying command, without the standard input, for streaming or background use.
    pub fn into_command(self) -> Result<tokio::process::Command> {
        let mut command = tokio::process::Command::from(self.command?);
        command.kill_on_drop(true);
        Ok(command)
    }

    /// Runs the command and accepts any exit code. Fails after [`HANG_TIMEOUT`].
    pub async fn run(mut self) -> Result<Output> {
        let input = std::mem::take(&mut self.stdin);
        let mut inner = self.into_command()?;
        let args = std::iter::once(inner.as_std().get_program()).chain(inner.as_std().get_args());
        let command = args.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
        inner.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = inner.spawn().with_context(|| format!("failed to run `{command}`"))?;
        let mut stdin = child.stdin.take().context("stdin is not piped")?;
        // The command may exit without reading its input, so a write error is ignored.
        let write = async move { stdin.write_all(input.as_bytes()).await };
        let exit = tokio::time::timeout(HANG_TIMEOUT, child.wait_with_output());
        let output = tokio::join!(write, exit).1.with_context(|| format!("`{command}` hung"))??;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|b| String::from_utf8_lossy(b).into());
        Ok(Output { command, code: output.status.code(), stdout, stderr })
    }

    /// Runs the command and fails unless it exits with `code`.
    pub async fn exits(self, code: i32) -> Result<Output> {
        let output = self.run().await?;
        ensure!(output.code == Some(code), "expected exit code {code}, but {output}");
        Ok(output)
    }

    /// Runs the command and fails unless it succeeds.
    pub async fn ok(self) -> Result<Output> {
        self.exits(0).await
    }

    /// Runs the command with `-o json`, fails unless it succeeds, and parses its output.
    pub async fn json(self) -> Result<serde_json::Value> {
        let output = self.args(["-o", "json"]).ok().await?;
        serde_json::from_str(&output.stdout).with_context(|| format!("invalid JSON: {output}"))
    }
}

/// The result of a command.
#[derive(Debug, Clone)]
pub struct Output {
    command: String,
    /// The exit code, or `None` if a signal killed the command.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl std::fmt::Display for Output {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let status = self.code.map_or_else(|| "a signal".into(), |code| format!("code {code}"));
        write!(f, "`{}` exited with {status}:\n{}{}", self.command, self.stdout, self.stderr)
    }
}
