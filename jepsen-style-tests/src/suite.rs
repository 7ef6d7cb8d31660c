//! Predefined lists of runs.

use std::time::Duration;

use anyhow::anyhow;
use clap::ValueEnum;
use tokio_util::sync::CancellationToken;

use crate::args::{Database, RunArgs, SuiteArgs};
use crate::command::{self, Failure};
use crate::run::RunDir;
use crate::verdict::RunStatus;
use crate::{cluster, nemesis, output, runner, workload};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Suite {
    /// Linearizability and traffic under mixed faults
    Smoke,
    /// Every test under mixed faults, plus distant nodes and slow, corrupt and lost disks
    All,
    /// Every test under every compatible nemesis
    Soak,
    /// Dozens of power cuts, kills and full disks
    Torture,
}

/// Test, nemesis, seconds per run, and the number of faults to reach by repeating with new seeds.
type Case = (&'static str, &'static str, u64, usize);

const SMOKE: [Case; 2] = [("register", "mixed", 30, 0), ("traffic", "mixed", 30, 0)];
const DISK_LOSS: [Case; 2] = [("append", "flip", 10, 0), ("traffic", "lost-zone", 15, 0)];
const DISTANCE: [Case; 5] = [
    ("register", "wan", 40, 0),
    ("register", "slow-disk", 40, 0),
    ("zone-register", "wan", 40, 0),
    ("zone-register", "slow-disk", 40, 0),
    ("admission", "wan", 20, 0),
];
const TORTURE: [Case; 6] = [
    ("set", "power-one", 60, 30),
    ("set", "power-all", 60, 30),
    ("register", "kill", 60, 30),
    ("append", "restart-all", 60, 20),
    ("set", "disk", 60, 20),
    ("membership", "mixed", 60, 40),
];

impl Suite {
    fn cases(self) -> Vec<Case> {
        let tests = workload::all();
        match self {
            Self::Smoke => SMOKE.into(),
            Self::Torture => TORTURE.into(),
            Self::All => {
                let mixed = tests.iter().map(|test| match test.name() {
                    name @ ("transaction" | "append" | "watch" | "admission" | "zone-register") => {
                        (name, "mixed", 15, 0)
                    }
                    name => (name, "mixed", 30, 0),
                });
                DISK_LOSS.into_iter().chain(DISTANCE).chain(mixed).collect()
            }
            Self::Soak => {
                let under = |nemesis| {
                    let tests = tests.iter().filter(move |t| t.incompatibility(nemesis).is_none());
                    tests.map(move |test| (test.name(), nemesis, 30, 0))
                };
                nemesis::names().into_iter().flat_map(under).collect()
            }
        }
    }

    /// Returns the default seed, the replicas in zone west, and the undecided runs allowed per case.
    fn parameters(self) -> anyhow::Result<(u64, u8, usize)> {
        Ok(match self {
            Self::Smoke | Self::All => (7, 3, 0),
            Self::Soak => (1, 1, 1),
            Self::Torture => (command::random()? % 1_000_000, 1, 3),
        })
    }
}

/// Returns whether this machine cannot run chaos tests, and if so records the skip. Fails in CI.
pub(crate) fn should_skip(name: &str) -> anyhow::Result<bool> {
    // The lab reports a skip under the name of the current thread.
    let thread = std::thread::Builder::new().name(format!("higuma-chaos {name}"));
    let check = thread.spawn(|| cluster::REQUIREMENTS.iter().any(|r| r.should_skip()))?;
    check.join().map_err(|_| anyhow!("this machine cannot run the chaos tests"))
}

/// Runs a suite, prints one line per run, and returns the most severe status.
pub(crate) async fn run(args: SuiteArgs, stop: CancellationToken) -> Result<RunStatus, Failure> {
    let mut cases = args.suite.cases();
    if let Some(only) = &args.only {
        cases.retain(|(test, nemesis, ..)| format!("{test}/{nemesis}").contains(only));
    }
    if cases.is_empty() {
        return Err(Failure::Usage("--only matches no TEST/NEMESIS in this suite".into()));
    }
    if should_skip("suite")? {
        return Ok(RunStatus::Held);
    }
    let (mut worst, mut summary) = (RunStatus::Held, String::new());
    for case in cases {
        worst = worst.max(run_case(case, &args, &stop, &mut summary).await?);
        if stop.is_cancelled() {
            worst = worst.max(RunStatus::HarnessFailed);
            break;
        }
    }
    output::print(summary);
    Ok(worst)
}

async fn run_case(
    (test, nemesis, seconds, min_faults): Case,
    args: &SuiteArgs,
    stop: &CancellationToken,
    summary: &mut String,
) -> Result<RunStatus, Failure> {
    let (default_seed, replicas, mut undecided_allowed) = args.suite.parameters()?;
    let (mut seed, mut total_faults) = (args.seed.unwrap_or(default_seed), 0);
    loop {
        output::print(format!("--- {test}/{nemesis}"));
        let run = command::plan_run(RunArgs {
            test: test.into(),
            nemesis: nemesis.into(),
            time: args.time.unwrap_or_else(|| Duration::from_secs(seconds)),
            seed: Some(seed),
            database: Database::Processes,
            mutant: None,
            out: args.out.clone(),
            keep: false,
            full_log: false,
            replicas,
            binaries: args.binaries.clone(),
        })?;
        let (dir, status) = runner::execute(&run, stop.clone()).await?;
        command::print_results(&dir, status)?;
        let faults = dir.faults()?.iter().filter(|event| event.installed.is_some()).count();
        let [built, installed] = count_snapshots(&dir)?;
        *summary += &format!(
            "\n{test:<13} {nemesis:<12} {status:?}: {faults} faults, {built} snapshots built, \
             {installed} installed"
        );
        if status != RunStatus::Held {
            *summary += &format!("\n  replay: {}", run.replay);
            if status != RunStatus::Undecided || undecided_allowed == 0 {
                return Ok(status);
            }
            undecided_allowed -= 1;
        }
        (seed, total_faults) = (seed.wrapping_add(1), total_faults + faults);
        if total_faults >= min_faults {
            return Ok(RunStatus::Held);
        }
    }
}

/// Counts the snapshots that were built and installed during a run.
fn count_snapshots(dir: &RunDir) -> anyhow::Result<[usize; 2]> {
    let mut logs = String::new();
    for entry in std::fs::read_dir(dir.logs())? {
        logs += &std::fs::read_to_string(entry?.path())?;
    }
    Ok(["snapshot built", "snapshot installed"].map(|message| logs.matches(message).count()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suites_contain_only_valid_cases() {
        for (test, nemesis, ..) in Suite::value_variants().iter().flat_map(|suite| suite.cases()) {
            let workload = workload::all().into_iter().find(|w| w.name() == test).expect(test);
            assert!(nemesis::names().contains(&nemesis), "{nemesis}");
            assert_eq!(workload.incompatibility(nemesis), None);
        }
    }
}
