//! Execution of `simulate-seed` processes.

use std::path::PathBuf;
use std::process::Stdio;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::process::Command;
use tokio::time::timeout;

/// Number of trace lines printed on failure.
const TRACE_TAIL_LINES: usize = 40;
/// Wall-clock limit. A run normally takes seconds, but hangs if simulated time stops advancing.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Runner {
    binary: PathBuf,
    parallelism: usize,
}

/// The result of a run.
pub(crate) enum Outcome {
    Converged,
    /// The tail of the trace and the failure reason.
    Failed(String),
}

impl Runner {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let binary = std::env::current_exe()?.with_file_name("simulate-seed");
        Ok(Self { binary, parallelism: available_parallelism()?.get() })
    }

    /// Returns the command that reproduces a run.
    pub(crate) fn command(&self, seed: u64) -> String {
        format!("{} {seed} --trace", self.binary.display())
    }

    /// Runs one job per core and passes each result to `on_result` until it returns `false`.
    pub(crate) async fn run_parallel<T>(
        &self,
        runs: impl Iterator<Item = impl Future<Output = anyhow::Result<T>>>,
        mut on_result: impl FnMut(T) -> bool,
    ) -> anyhow::Result<()> {
        let mut results = stream::iter(runs).buffer_unordered(self.parallelism);
        while let Some(run) = results.try_next().await? {
            if !on_result(run) {
                break;
            }
        }
        Ok(())
    }

    pub(crate) async fn run_once(&self, seed: u64, flags: &[&str]) -> anyhow::Result<Outcome> {
        self.run(seed, flags).await.map(|(outcome, _)| outcome)
    }

    /// Runs a seed twice and fails if the traces differ.
    pub(crate) async fn run_twice(&self, seed: u64) -> anyhow::Result<Outcome> {
        let (outcome, first) = self.run(seed, &[]).await?;
        if let Outcome::Failed(_) = outcome {
            return Ok(outcome);
        }
        let (_, second) = self.run(seed, &[]).await?;
        let mismatch = first.lines().zip(second.lines()).position(|(a, b)| a != b);
        Ok(match mismatch {
            None if first == second => Outcome::Converged,
            line => {
                let line =
                    line.unwrap_or_else(|| first.lines().count().min(second.lines().count()));
                let line_of =
                    |trace: &str| trace.lines().nth(line).unwrap_or("end of trace").to_owned();
                Outcome::Failed(format!(
                    "seed {seed} FAILED: two runs diverge at line {} of the trace:\n{}\n{}",
                    line + 1,
                    line_of(&first),
                    line_of(&second)
                ))
            }
        })
    }

    /// Returns the outcome and trace of one run.
    async fn run(&self, seed: u64, flags: &[&str]) -> anyhow::Result<(Outcome, String)> {
        let mut command = Command::new(&self.binary);
        command.arg(seed.to_string()).arg("--trace").args(flags);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let Ok(output) = timeout(RUN_TIMEOUT, command.output()).await else {
            // Not a failed check, so it must not count as a detected mutant.
            anyhow::bail!("{}: timed out after {RUN_TIMEOUT:?}", self.command(seed));
        };
        let output = output.with_context(|| format!("failed to run {}", self.binary.display()))?;
        let trace = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let outcome = match output.status.code() {
            Some(0) => Outcome::Converged,
            Some(2) => anyhow::bail!("{}: {stderr}", self.command(seed)),
            _ => Outcome::Failed(format!("{stderr}{}", tail(&trace))),
        };
        Ok((outcome, trace))
    }
}

fn tail(trace: &str) -> String {
    let lines: Vec<&str> = trace.lines().collect();
    lines[lines.len().saturating_sub(TRACE_TAIL_LINES)..].join("\n")
}
