//! Mutation testing: verifies that the suite detects each deliberate defect.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::args::{Database, MutantArgs, RunArgs};
use crate::command::{self, Failure};
use crate::output;
use crate::report;
use crate::runner;
use crate::verdict::{CheckResult, RunStatus};

/// A defect and the run that must detect it.
struct Mutant {
    name: &'static str,
    /// Description for the summary table.
    defect: &'static str,
    test: &'static str,
    nemesis: &'static str,
    seconds: u64,
    /// Tried in order until one detects the defect. A seed fixes the schedule, but not process
    /// timing.
    seeds: &'static [u64],
}

const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "ack-before-sync",
        defect: "acknowledges before the log is synced",
        test: "set",
        nemesis: "power-all",
        seconds: 15,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "stale-read",
        defect: "serves linearizable reads without the leader",
        test: "register",
        nemesis: "partition",
        seconds: 15,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "stale-admission",
        defect: "rejects or skips a write based on stale state",
        test: "admission",
        nemesis: "wan",
        seconds: 10,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "obey-rollback",
        defect: "a zone syncs from a rolled-back global",
        test: "zones",
        nemesis: "rollback",
        seconds: 15,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "empty-list-deletes",
        defect: "an empty initial list deletes resources",
        test: "zones",
        nemesis: "empty",
        seconds: 15,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "empty-list-deletes",
        defect: "deletes resources missing from an old backup",
        test: "zones",
        nemesis: "old-backup",
        seconds: 15,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "split-transaction",
        defect: "a transaction is written as two entries",
        test: "append",
        nemesis: "none",
        seconds: 6,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "forget-keys",
        defect: "treats a repeated Idempotency-Key as new",
        test: "transaction",
        nemesis: "none",
        seconds: 6,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "skip-versions",
        defect: "a watch skips versions",
        test: "watch",
        nemesis: "none",
        seconds: 6,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "ignore-sync-errors",
        defect: "a node keeps running after fsync fails",
        test: "set",
        nemesis: "sync-error",
        seconds: 10,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "unsynced-snapshot",
        defect: "purges the log before the snapshot is synced",
        test: "set",
        // Nodes run longer between power cuts than under `power-all`.
        nemesis: "power-one",
        seconds: 30,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "reuse-numbers",
        defect: "adds a node with a previously used ID",
        test: "membership",
        nemesis: "none",
        seconds: 15,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "keep-removed",
        defect: "a removed member keeps running",
        test: "membership",
        nemesis: "none",
        seconds: 10,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "rejoin-wiped",
        defect: "a wiped member rejoins with its old ID",
        test: "register",
        nemesis: "wipe",
        seconds: 10,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "cut-damage",
        defect: "silently truncates a corrupt log",
        test: "set",
        nemesis: "flip",
        seconds: 10,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "refuse-torn",
        defect: "treats a torn write as corruption",
        test: "set",
        nemesis: "torn",
        seconds: 10,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "skip-entries",
        defect: "one node skips entries that others apply",
        test: "set",
        nemesis: "none",
        seconds: 6,
        seeds: &[1, 2, 3],
    },
    Mutant {
        name: "wait-for-all",
        defect: "a write waits for the slowest disk",
        test: "register",
        nemesis: "slow-sync",
        seconds: 15,
        seeds: &[2, 3, 4],
    },
];

/// Runs each mutant. Exits with 0 if all are detected, 1 if one is missed, 3 on a harness failure.
pub(crate) async fn mutants(
    args: MutantArgs,
    stop: CancellationToken,
) -> Result<ExitCode, Failure> {
    let selected: Vec<&Mutant> = match &args.mutant {
        None => MUTANTS.iter().collect(),
        Some(name) => MUTANTS.iter().filter(|mutant| mutant.name == name).collect(),
    };
    if selected.is_empty() {
        let names: Vec<&str> = MUTANTS.iter().map(|mutant| mutant.name).collect();
        return Err(Failure::Usage(format!(
            "unknown mutant; expected one of {}",
            names.join(", ")
        )));
    }
    if crate::suite::should_skip("mutants")? {
        return Ok(ExitCode::SUCCESS);
    }
    let mut lines = Vec::new();
    let mut exit_code = ExitCode::SUCCESS;
    for mutant in selected {
        let started = Instant::now();
        let detection = detect(mutant, &args, &stop).await?;
        let elapsed = command::format_seconds(started.elapsed());
        let (summary, code) = match detection {
            Detection::Detected(checker) => (format!("found by `{checker}` in {elapsed}"), None),
            Detection::Missed => {
                (format!("NOT FOUND in {elapsed}"), Some(RunStatus::Violated.exit_code()))
            }
            Detection::HarnessFailed => {
                (format!("harness failed, {elapsed}"), Some(RunStatus::HarnessFailed.exit_code()))
            }
        };
        exit_code = code.unwrap_or(exit_code);
        lines.push(format!("{:<20} {:<48} {summary}", mutant.name, mutant.defect));
        if stop.is_cancelled() {
            break;
        }
    }
    output::print("");
    for line in lines {
        output::print(line);
    }
    Ok(exit_code)
}

enum Detection {
    Detected(String),
    Missed,
    HarnessFailed,
}

async fn detect(
    mutant: &Mutant,
    args: &MutantArgs,
    stop: &CancellationToken,
) -> Result<Detection, Failure> {
    let mut failed = false;
    for seed in mutant.seeds {
        let run = command::plan_run(RunArgs {
            test: mutant.test.to_owned(),
            nemesis: mutant.nemesis.to_owned(),
            time: Duration::from_secs(mutant.seconds),
            seed: Some(*seed),
            database: Database::Processes,
            mutant: Some(mutant.name.to_owned()),
            out: args.out.clone(),
            keep: false,
            full_log: false,
            replicas: 1,
            binaries: args.binaries.clone(),
        })?;
        let (dir, status) = runner::execute(&run, stop.clone()).await?;
        report::render(dir.path())?;
        match status {
            RunStatus::Violated => {
                let verdicts = dir.verdicts()?;
                let checkers =
                    verdicts.iter().filter(|v| matches!(v.result, CheckResult::Violated { .. }));
                let checkers: Vec<&str> =
                    checkers.map(|verdict| verdict.checker.as_str()).collect();
                return Ok(Detection::Detected(checkers.join("`, `")));
            }
            RunStatus::HarnessFailed => {
                let record = dir.record()?;
                output::note(format!("{}: {}", mutant.name, record.harness_failures.join("; ")));
                failed = true;
            }
            RunStatus::Held | RunStatus::Undecided => {}
        }
        if stop.is_cancelled() {
            break;
        }
    }
    Ok(if failed { Detection::HarnessFailed } else { Detection::Missed })
}
