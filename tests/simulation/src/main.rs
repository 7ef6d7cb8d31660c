//! Many runs of the simulation, each a process of its own (`simulate-seed`), as many at once as there are cores.

mod runs;

use std::process::ExitCode;

use clap::Parser;

use runs::{Ended, Runs};

/// Seeds that once found a defect of the product: run first, for good.
const REGRESSIONS: &[u64] = &[];
/// One of so many seeds runs twice, and must do the same.
const TWICE_OF: u64 = 10;

/// Defects that the simulation finds, and within how many seeds.
const MUTANTS: &[(&str, &str, u64)] = &[
    ("--delivery-mutant", "ignore-silent-proxies", 40),
    ("--store-mutant", "ack-before-sync", 10),
    ("--store-mutant", "skip-entries", 10),
    ("--kds-mutant", "empty-list-deletes", 20),
];

/// Simulates globals, zones and proxies that fail, once for each seed, and judges what became of them.
#[derive(Parser)]
#[command(after_help = EXAMPLES)]
struct Arguments {
    /// How many seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first one.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Show that it finds deliberate defects.
    #[arg(long, conflicts_with = "seeds")]
    mutants: bool,
}

const EXAMPLES: &str = "\
Examples:
  A thousand seeds that nobody has seen yet:
    simulate --seeds 1000 --from 5000

  All that happens with one of them, and what the programs log:
    simulate-seed 5017 --trace --log info";

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let runs = Runs::new()?;
    let good = match arguments.mutants {
        true => find_mutants(&runs, arguments.from).await?,
        false => simulate(&runs, &arguments).await?,
    };
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[expect(clippy::print_stdout, reason = "it is what this program says")]
async fn simulate(runs: &Runs, arguments: &Arguments) -> anyhow::Result<bool> {
    let seeds = arguments.from..arguments.from.saturating_add(arguments.seeds);
    let seeds: Vec<u64> = REGRESSIONS.iter().copied().chain(seeds).collect();
    let all = seeds.len();
    let (mut done, mut failed) = (0, Vec::new());
    let each = seeds.into_iter().map(|seed| async move {
        let ended =
            if seed % TWICE_OF == 0 { runs.twice(seed).await } else { runs.once(seed, &[]).await };
        anyhow::Ok((seed, ended?))
    });
    runs.side_by_side(each, |(seed, ended)| {
        done += 1;
        if let Ended::Failed(why) = ended {
            println!("{why}\nagain, with all that happens: {}\n", runs.command(seed));
            failed.push(seed);
        }
        if done % 10 == 0 || done == all {
            println!("{done} of {all} seeds simulated, {} failed", failed.len());
        }
        true
    })
    .await?;
    if !failed.is_empty() {
        println!("FAILED: seeds {failed:?}");
    }
    Ok(failed.is_empty())
}

#[expect(clippy::print_stdout, reason = "it is what this program says")]
async fn find_mutants(runs: &Runs, from: u64) -> anyhow::Result<bool> {
    let mut all_found = true;
    for (flag, mutant, within) in MUTANTS {
        let each = (from..from.saturating_add(*within))
            .map(|seed| async move { anyhow::Ok((seed, runs.once(seed, &[flag, mutant]).await?)) });
        let mut found = None;
        runs.side_by_side(each, |(seed, ended)| {
            if let Ended::Failed(why) = ended {
                found = Some((seed, why));
            }
            found.is_none()
        })
        .await?;
        all_found &= found.is_some();
        match found {
            Some((seed, why)) => {
                println!(
                    "{mutant}: found by seed {seed}: {}",
                    why.lines().last().unwrap_or_default()
                );
            }
            None => println!("{mutant}: NOT found by {within} seeds"),
        }
    }
    Ok(all_found)
}
