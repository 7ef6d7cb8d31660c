//! Runs of `simulate-seed`.

use std::path::PathBuf;
use std::process::Stdio;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::process::Command;
use tokio::time::timeout;

/// What a failure shows of the trace.
const LINES: usize = 40;
/// A run takes some seconds; one that gets nowhere in simulated time would never end.
const LONGEST: Duration = Duration::from_secs(300);

pub(crate) struct Runs {
    program: PathBuf,
    at_once: usize,
}

/// What became of a run.
pub(crate) enum Ended {
    Settled,
    /// The end of its trace, and why.
    Failed(String),
}

impl Runs {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let program = std::env::current_exe()?.with_file_name("simulate-seed");
        Ok(Self { program, at_once: available_parallelism()?.get() })
    }

    /// What repeats a run.
    pub(crate) fn command(&self, seed: u64) -> String {
        format!("{} {seed} --trace", self.program.display())
    }

    /// Runs as many at once as there are cores, and takes each as it ends, until `take` wants no more.
    pub(crate) async fn side_by_side<T>(
        &self,
        runs: impl Iterator<Item = impl Future<Output = anyhow::Result<T>>>,
        mut take: impl FnMut(T) -> bool,
    ) -> anyhow::Result<()> {
        let mut ended = stream::iter(runs).buffer_unordered(self.at_once);
        while let Some(run) = ended.try_next().await? {
            if !take(run) {
                break;
            }
        }
        Ok(())
    }

    pub(crate) async fn once(&self, seed: u64, flags: &[&str]) -> anyhow::Result<Ended> {
        self.run(seed, flags).await.map(|(ended, _)| ended)
    }

    /// The same must happen each time.
    pub(crate) async fn twice(&self, seed: u64) -> anyhow::Result<Ended> {
        let (ended, first) = self.run(seed, &[]).await?;
        if let Ended::Failed(_) = ended {
            return Ok(ended);
        }
        let (_, second) = self.run(seed, &[]).await?;
        let differs = first.lines().zip(second.lines()).position(|(one, other)| one != other);
        Ok(match differs {
            None if first == second => Ended::Settled,
            line => {
                let line =
                    line.unwrap_or_else(|| first.lines().count().min(second.lines().count()));
                let of = |trace: &str| trace.lines().nth(line).unwrap_or("its end").to_owned();
                Ended::Failed(format!(
                    "seed {seed} FAILED: two runs differ, first in line {} of the trace:\n{}\n{}",
                    line + 1,
                    of(&first),
                    of(&second)
                ))
            }
        })
    }

    /// How it ended, and its trace.
    async fn run(&self, seed: u64, flags: &[&str]) -> anyhow::Result<(Ended, String)> {
        let mut command = Command::new(&self.program);
        command.arg(seed.to_string()).arg("--trace").args(flags);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let Ok(output) = timeout(LONGEST, command.output()).await else {
            let why = format!("seed {seed} FAILED: it did not end within {LONGEST:?}");
            return Ok((Ended::Failed(why), String::new()));
        };
        let output = output.with_context(|| format!("cannot run {}", self.program.display()))?;
        let trace = String::from_utf8_lossy(&output.stdout).into_owned();
        let said = String::from_utf8_lossy(&output.stderr);
        let ended = match output.status.code() {
            Some(0) => Ended::Settled,
            Some(2) => anyhow::bail!("{}: {said}", self.command(seed)),
            _ => Ended::Failed(format!("{said}{}", last(&trace))),
        };
        Ok((ended, trace))
    }
}

fn last(trace: &str) -> String {
    let lines: Vec<&str> = trace.lines().collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}
