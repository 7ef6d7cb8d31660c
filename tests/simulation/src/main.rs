//! Simulation driver. It runs one `simulate-seed` process per seed, in parallel on all cores.

mod runner;

use std::process::ExitCode;

use clap::Parser;

use runner::{Outcome, Runner};

/// Seeds that have found a bug. They always run first.
const REGRESSIONS: &[u64] = &[];
/// Every Nth seed runs twice to check that the simulation is deterministic.
const DETERMINISM_CHECK_PERIOD: u64 = 10;

/// Mutants that the simulation must detect: flag, name and maximum number of seeds.
const MUTANTS: &[(&str, &str, u64)] = &[
    ("--delivery-mutant", "ignore-silent-proxies", 40),
    ("--store-mutant", "ack-before-sync", 10),
    ("--store-mutant", "skip-entries", 10),
    ("--kds-mutant", "empty-list-deletes", 20),
];

/// Simulate a multi-zone mesh under random faults.
#[derive(Parser)]
#[command(after_help = EXAMPLES)]
struct Args {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Check that the simulation detects known mutants.
    #[arg(long, conflicts_with = "seeds")]
    mutants: bool,
}

const EXAMPLES: &str = "\
Examples:
  Run 1000 seeds, starting at 5000:
    simulate --seeds 1000 --from 5000

  Replay one seed with its full trace and logs:
    simulate-seed 5017 --trace --log info";

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let runner = Runner::new()?;
    let passed = match args.mutants {
        true => find_mutants(&runner, args.from).await?,
        false => simulate(&runner, &args).await?,
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn simulate(runner: &Runner, args: &Args) -> anyhow::Result<bool> {
    let seeds = args.from..args.from.saturating_add(args.seeds);
    let seeds: Vec<u64> = REGRESSIONS.iter().copied().chain(seeds).collect();
    let total = seeds.len();
    let (mut done, mut failed) = (0, Vec::new());
    let jobs = seeds.into_iter().map(|seed| async move {
        let outcome = if seed % DETERMINISM_CHECK_PERIOD == 0 {
            runner.run_twice(seed).await
        } else {
            runner.run_once(seed, &[]).await
        };
        anyhow::Ok((seed, outcome?))
    });
    runner
        .run_parallel(jobs, |(seed, outcome)| {
            done += 1;
            if let Outcome::Failed(reason) = outcome {
                println!("{reason}\nreproduce with: {}\n", runner.command(seed));
                failed.push(seed);
            }
            if done % 10 == 0 || done == total {
                println!("{done} of {total} seeds simulated, {} failed", failed.len());
            }
            true
        })
        .await?;
    if !failed.is_empty() {
        println!("FAILED: seeds {failed:?}");
    }
    Ok(failed.is_empty())
}

async fn find_mutants(runner: &Runner, from: u64) -> anyhow::Result<bool> {
    let mut all_found = true;
    for (flag, mutant, max_seeds) in MUTANTS {
        let jobs = (from..from.saturating_add(*max_seeds)).map(|seed| async move {
            anyhow::Ok((seed, runner.run_once(seed, &[flag, mutant]).await?))
        });
        let mut found = None;
        runner
            .run_parallel(jobs, |(seed, outcome)| {
                if let Outcome::Failed(reason) = outcome {
                    found = Some((seed, reason));
                }
                found.is_none()
            })
            .await?;
        all_found &= found.is_some();
        match found {
            Some((seed, reason)) => {
                println!(
                    "{mutant}: found by seed {seed}: {}",
                    reason.lines().last().unwrap_or_default()
                );
            }
            None => println!("{mutant}: NOT found in {max_seeds} seeds"),
        }
    }
    Ok(all_found)
}
