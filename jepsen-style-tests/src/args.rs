//! Command-line arguments.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::suite::Suite;

#[derive(Debug, Parser)]
#[command(
    name = "higuma-chaos",
    version,
    about = "Inject faults into a Higuma deployment and check the history that its clients \
         observed",
    after_help = "Exit codes: 0 all checks passed; 1 a property was violated; 2 usage error;\n\
        3 the harness failed (no conclusion about Higuma); 4 undecided.\n\n\
        Tests and nemeses are described in jepsen-style-tests/README.md"
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a test under faults, check its history and write a report
    Run(RunArgs),
    /// Run a predefined list of tests
    Suite(SuiteArgs),
    /// Verify that the tests detect every deliberate defect
    Mutants(MutantArgs),
    /// Rerun the checkers on a run directory
    Check(DirArgs),
    /// Regenerate the report in a run directory
    Report(DirArgs),
    /// List the tests
    Tests,
    /// List the nemeses
    Nemeses,
}

#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Examples:\n  higuma-chaos run --test register --nemesis mixed --time 30s \
        --seed 7\n  higuma-chaos run --test set --nemesis power --time 2m\n  higuma-chaos run \
        --test append --nemesis flip --time 1m --seed 3\n  higuma-chaos run --test traffic \
        --nemesis kill --replicas 3 --seed 7\n  higuma-chaos run --test register --nemesis pause \
        --mutant stale-read --seed 1"
)]
pub(crate) struct RunArgs {
    /// Workload to run; see `higuma-chaos tests`
    #[arg(long, value_name = "NAME")]
    pub(crate) test: String,
    /// Faults to inject; see `higuma-chaos nemeses`
    #[arg(long, value_name = "NAME", default_value = "mixed")]
    pub(crate) nemesis: String,
    /// Duration of the workload, such as 30s, 5m or 1h
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub(crate) time: Duration,
    /// Seed for the clients and the nemesis [default: random]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Backend that runs the system under test
    #[arg(long, value_enum, default_value_t = Database::Processes)]
    pub(crate) database: Database,
    /// Deliberate defect to enable; requires `make build`
    #[arg(long, value_name = "NAME")]
    pub(crate) mutant: Option<String>,
    /// Use the default Raft log retention (required for release builds)
    ///
    /// Otherwise the log is kept short to force snapshots and purges.
    #[arg(long)]
    pub(crate) full_log: bool,
    /// Number of replicas in zone west
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub(crate) replicas: u8,
    /// Parent directory for run directories [default: target/chaos]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// Keep the cluster running until Ctrl-C for manual inspection
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) binaries: Binaries,
}

/// The binaries under test.
#[derive(Debug, Clone, Args)]
pub(crate) struct Binaries {
    /// Binary that the nodes run [default: $HIGUMA, or `higuma` next to this binary]
    #[arg(long, value_name = "FILE", env = "HIGUMA_BINARY", hide_short_help = true)]
    pub(crate) binary: Option<PathBuf>,
    /// Path of the Envoy binary, for tests with proxies [default: same lookup as `higuma dp run`]
    #[arg(long, value_name = "FILE", env = "HIGUMA_ENVOY", hide_short_help = true)]
    pub(crate) envoy: Option<PathBuf>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct MutantArgs {
    /// Test only this mutant
    #[arg(long, value_name = "NAME")]
    pub(crate) mutant: Option<String>,
    /// Parent directory for run directories [default: target/chaos]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) binaries: Binaries,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DirArgs {
    /// Run directory, such as `target/chaos/ID`
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SuiteArgs {
    /// Suite to run
    pub(crate) suite: Suite,
    /// Run only the cases whose TEST/NEMESIS contains this text
    #[arg(long, value_name = "TEXT")]
    pub(crate) only: Option<String>,
    /// Override the duration of each run
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) time: Option<Duration>,
    /// Override the suite's seed
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Parent directory for run directories [default: target/chaos]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) binaries: Binaries,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Database {
    /// Local processes, each node with its own network namespace and file system
    Processes,
    /// The containers defined in docker-compose.yml
    Compose,
}

impl Database {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Processes => "processes",
            Self::Compose => "compose",
        }
    }
}

/// Shorter runs end before the first fault is healed.
const MIN_DURATION: Duration = Duration::from_secs(5);
/// A log grows to 1 GiB in about a day of writes.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

fn parse_duration(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().map(Duration::from_secs);
    let time = seconds.or_else(|_| humantime::parse_duration(text)).map_err(|e| e.to_string())?;
    // The replay command records whole seconds.
    let time = Duration::from_secs(time.as_secs());
    if !(MIN_DURATION..=MAX_DURATION).contains(&time) {
        return Err("must be between 5s and 24h".to_owned());
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn parses_durations_within_bounds() {
        assert_eq!(parse_duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(parse_duration("90"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("1h"), Ok(Duration::from_secs(3600)));
        for invalid in ["", "s", "2d", "-3s", "4s", "25h", "99999999999999999999s"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }
}
