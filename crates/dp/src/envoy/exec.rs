//! Exec shim for Envoy: a copy of this binary sets the parent-death signal and then execs Envoy.
//! Setting it during a plain spawn would require the unsafe `pre_exec`.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use clap::Args;
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

/// Arguments of the hidden `higuma dp exec-envoy -- PARENT ENVOY [ARGUMENT]...`.
#[derive(Args, Clone, Debug)]
pub struct ExecEnvoyArgs {
    /// PID of the process that Envoy must not outlive
    #[arg(value_name = "PARENT")]
    pub parent: u32,
    /// Path to the Envoy binary
    #[arg(value_name = "ENVOY")]
    pub envoy: PathBuf,
    /// Arguments passed to Envoy
    #[arg(value_name = "ARGUMENT", trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<OsString>,
}

/// Replaces this process with Envoy, which receives SIGTERM when the parent exits for any reason.
///
/// # Errors
/// Returns only if the parent has already exited or the binary cannot be executed.
pub fn exec_envoy(args: &ExecEnvoyArgs) -> anyhow::Result<Infallible> {
    set_parent_process_death_signal(Some(Signal::TERM))
        .context("failed to set the parent-death signal")?;
    // The parent may have exited before the signal was set.
    let parent = getppid().map(|parent| parent.as_raw_nonzero().get().cast_unsigned());
    anyhow::ensure!(parent == Some(args.parent), "the parent process has exited");
    let error = Command::new(&args.envoy).args(&args.arguments).exec();
    Err(error).with_context(|| format!("failed to execute {}", args.envoy.display()))
}

/// The binary and leading arguments that invoke [`exec_envoy`].
#[derive(Clone, Debug)]
pub struct Launcher {
    program: PathBuf,
    args: Vec<OsString>,
}

impl Launcher {
    /// Uses the running binary, even if its file has been replaced.
    pub fn current_exe() -> Self {
        Self::new("/proc/self/exe", ["dp", "exec-envoy"])
    }

    /// Creates a launcher. `program ARGS -- PARENT ENVOY ARGUMENT...` must call [`exec_envoy`].
    pub fn new<W: Into<OsString>>(
        program: impl Into<PathBuf>,
        args: impl IntoIterator<Item = W>,
    ) -> Self {
        Self { program: program.into(), args: args.into_iter().map(Into::into).collect() }
    }

    /// Returns the command that execs `envoy`. The caller appends Envoy's arguments.
    pub(super) fn command(&self, envoy: &Path) -> Command {
        let mut command = Command::new(&self.program);
        command.args(&self.args).arg("--").arg(std::process::id().to_string()).arg(envoy);
        command
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Exec {
        #[command(flatten)]
        args: ExecEnvoyArgs,
    }

    #[test]
    fn fails_if_parent_has_exited() {
        let argv = ["exec-envoy", "--", "1", "/bin/false", "--config-path", "x", "-l", "off"];
        let args = Exec::try_parse_from(argv).expect("valid").args;
        assert_eq!(args.envoy, Path::new("/bin/false"));
        assert_eq!(args.arguments, ["--config-path", "x", "-l", "off"]);
        // Process 1 is never the parent of a test.
        let error = exec_envoy(&args).expect_err("not our parent").to_string();
        assert_eq!(error, "the parent process has exited");
    }
}
