//! Subcommand implementations.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio_util::sync::CancellationToken;

use crate::args::{Binaries, Database, DirArgs, RunArgs};
use crate::output;
use crate::run::RunDir;
use crate::runner::{self, RunConfig};
use crate::verdict::{RunStatus, Verdict};
use crate::workload::{self, Workload};
use crate::{checker, nemesis, report};

/// Exit code for a usage error.
pub(crate) const EXIT_USAGE: u8 = 2;

/// An error that ends a command without a verdict.
#[derive(Debug)]
pub(crate) enum Failure {
    Usage(String),
    Harness(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Harness(error)
    }
}

impl Failure {
    /// Prints the error and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        match self {
            Self::Usage(message) => {
                output::note(format!("error: {message}"));
                ExitCode::from(EXIT_USAGE)
            }
            Self::Harness(error) => {
                output::note(format!("error: {error:#}"));
                RunStatus::HarnessFailed.exit_code()
            }
        }
    }
}

/// Looks up a workload by name.
fn workload(name: &str) -> Result<Box<dyn Workload>, Failure> {
    let all = workload::all();
    let names: Vec<&str> = all.iter().map(|workload| workload.name()).collect();
    let unknown = format!("unknown test {name:?}; expected one of {}", names.join(", "));
    let found = all.into_iter().find(|workload| workload.name() == name);
    found.ok_or(Failure::Usage(unknown))
}

fn validate_nemesis(name: &str) -> Result<(), Failure> {
    if nemesis::names().contains(&name) {
        return Ok(());
    }
    let names = nemesis::names().join(", ");
    Err(Failure::Usage(format!("unknown nemesis {name:?}; expected one of {names}")))
}

/// Rejects options that the Compose backend does not support.
fn check_compose_support(args: &RunArgs) -> Result<(), Failure> {
    if nemesis::needs_disks_or_clocks(&args.nemesis) {
        let mut names = nemesis::names();
        names.retain(|name| !nemesis::needs_disks_or_clocks(name));
        return Err(Failure::Usage(format!(
            "--database compose does not support nemesis {}, which needs access to disks or \
             clocks; use one of {}",
            args.nemesis,
            names.join(", ")
        )));
    }
    if args.binaries.binary.is_some() {
        return Err(Failure::Usage(
            "with --database compose, set HIGUMA instead of --binary".into(),
        ));
    }
    match &args.mutant {
        Some(mutant) => {
            Err(Failure::Usage(format!("mutant {mutant} requires --database processes")))
        }
        None => Ok(()),
    }
}

/// Runs one test.
pub(crate) async fn run(args: RunArgs, stop: CancellationToken) -> Result<RunStatus, Failure> {
    let run = plan_run(args)?;
    let (dir, status) = runner::execute(&run, stop).await?;
    print_results(&dir, status)?;
    Ok(status)
}

/// Validates the arguments and builds the run configuration.
///
/// # Errors
/// Fails on an unknown name, before any resource is created.
pub(crate) fn plan_run(args: RunArgs) -> Result<RunConfig, Failure> {
    let workload = workload(&args.test)?;
    validate_nemesis(&args.nemesis)?;
    if let Some(message) = workload.incompatibility(&args.nemesis) {
        return Err(Failure::Usage(message));
    }
    if args.database == Database::Compose {
        check_compose_support(&args)?;
        if workload.spares() > 0 {
            return Err(Failure::Usage(format!(
                "test {} needs spare hosts, which --database compose does not provide",
                args.test
            )));
        }
    }
    let seed = match args.seed {
        Some(seed) => seed,
        None => random()? % 1_000_000,
    };
    let out = args.out.clone().unwrap_or_else(default_out);
    let binary = binary(&args.binaries)?;
    Ok(RunConfig {
        workload: workload.into(),
        replay: replay_command(&args, seed),
        nemesis: args.nemesis,
        time: args.time,
        seed,
        database: args.database,
        mutant: args.mutant,
        out,
        keep: args.keep,
        full_log: args.full_log,
        replicas: args.replicas,
        binary,
        envoy: args.binaries.envoy,
    })
}

/// Writes the report, then prints the verdicts and the report's path.
pub(crate) fn print_results(dir: &RunDir, status: RunStatus) -> anyhow::Result<()> {
    report::render(dir.path())?;
    let record = dir.record()?;
    output::verdicts(&dir.verdicts()?, &record.harness_failures, status);
    output::print(format!("report: {}", dir.report().display()));
    output::print(format!("replay: {}", record.replay));
    Ok(())
}

/// Reruns the checkers on a run directory.
pub(crate) fn check(args: &DirArgs) -> Result<RunStatus, Failure> {
    let dir = open_run_dir(&args.dir)?;
    let record = dir.record()?;
    let workload = workload(&record.test)?;
    let verdicts: Vec<Verdict> = checker::check_run(&*workload, &dir)?;
    dir.write_verdicts(&verdicts)?;
    let status = RunStatus::from_verdicts(&verdicts, record.harness_failures.len());
    print_results(&dir, status)?;
    Ok(status)
}

/// Regenerates the report from the stored verdicts.
pub(crate) fn report(args: &DirArgs) -> Result<(), Failure> {
    let dir = open_run_dir(&args.dir)?;
    report::render(dir.path())?;
    output::print(dir.report().display().to_string());
    Ok(())
}

fn open_run_dir(path: &Path) -> Result<RunDir, Failure> {
    if path.join("run.json").is_file() {
        return Ok(RunDir::open(path));
    }
    Err(Failure::Usage(format!("{} is not a run directory: run.json not found", path.display())))
}

pub(crate) fn default_out() -> PathBuf {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
    target.join("chaos")
}

/// Resolves the path of the binary under test.
fn binary(binaries: &Binaries) -> anyhow::Result<PathBuf> {
    let path = match &binaries.binary {
        Some(path) => path.clone(),
        None => higuma_lab::binary()?,
    };
    if !path.is_file() {
        bail!("{} not found; run `make build` or pass --binary FILE", path.display());
    }
    path.canonicalize().with_context(|| format!("failed to resolve {}", path.display()))
}

/// Returns the command line that repeats this run.
fn replay_command(args: &RunArgs, seed: u64) -> String {
    let mut command = format!(
        "higuma-chaos run --test {} --nemesis {} --time {}s --seed {seed} --database {}",
        args.test,
        args.nemesis,
        args.time.as_secs(),
        args.database.name()
    );
    if args.full_log {
        command.push_str(" --full-log");
    }
    if args.replicas > 1 {
        command.push_str(&format!(" --replicas {}", args.replicas));
    }
    if let Some(mutant) = &args.mutant {
        command.push_str(" --mutant ");
        command.push_str(mutant);
    }
    command
}

pub(crate) fn random() -> anyhow::Result<u64> {
    getrandom::u64().context("failed to get a random number")
}

/// Formats a duration in seconds with one decimal place.
pub(crate) fn format_seconds(time: Duration) -> String {
    format!("{}.{} s", time.as_secs(), time.subsec_millis() / 100)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Arguments, Command};

    fn rejection(flags: &str) -> Option<String> {
        let flags = format!("higuma-chaos run --test register {flags}");
        let arguments = Arguments::try_parse_from(flags.split(' ')).unwrap();
        let Command::Run(args) = arguments.command else { unreachable!() };
        match check_compose_support(&args) {
            Err(Failure::Usage(message)) => Some(message),
            _ => None,
        }
    }

    #[test]
    fn compose_rejects_unsupported_options() {
        for nemesis in ["none", "kill", "pause", "partition", "slow", "restart-all"] {
            assert_eq!(rejection(&format!("--nemesis {nemesis}")), None);
        }
        for nemesis in ["mixed", "everything", "power", "disk", "rollback", "clock"] {
            let message = rejection(&format!("--nemesis {nemesis}")).unwrap();
            assert!(message.contains("partition") && !message.contains("power-all"), "{message}");
        }
        assert!(rejection("--nemesis kill --mutant stale-read").unwrap().contains("processes"));
    }
}
