//! One run of the simulation: globals, zones and their proxies in this process, on simulated time, network
//! and disks. All that happens follows from the seed, since the process has no other random numbers and no
//! other clock: for that it must be alone in its process.

mod delivery;
mod envoy;
mod faults;
mod hosts;
mod identity;
mod judge;
mod network;
mod operator;
mod record;

use std::cell::RefCell;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use clap::Parser;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tracing_subscriber::EnvFilter;

use faults::{Faults, Stage};
use judge::Judge;
use record::{GLOBALS, Operators, Record, Shared, ZONES, proxies_of};

/// What a step simulates: the precision of message delivery.
const STEP: Duration = Duration::from_millis(5);
/// Until then all hosts start, and nothing goes wrong.
const CALM: Duration = Duration::from_secs(1);
/// How long it may take afterwards until all have come to the same. A zone that is fenced looks for its
/// global again after 30 s.
const SETTLES: Duration = Duration::from_secs(60);
/// What of the trace a failure shows.
const LINES: usize = 40;

/// Simulates one seed.
#[derive(Parser)]
struct Arguments {
    /// The seed.
    seed: u64,
    /// A deliberate defect of globals, which the run is to find.
    #[arg(long, value_parser = store_mutant)]
    store_mutant: Option<higuma_store::Mutant>,
    /// The same of zones.
    #[arg(long, value_parser = kds_mutant)]
    kds_mutant: Option<higuma_kds::Mutant>,
    /// A deliberate defect in how delivery is reported.
    #[arg(long)]
    delivery_mutant: Option<delivery::Mutant>,
    /// How long things go wrong, in simulated seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 8)]
    faults: u64,
    /// Print all that happens.
    #[arg(long)]
    trace: bool,
    /// Print what the programs log, as `RUST_LOG` has it: `info`, `higuma_kds=debug`.
    #[arg(long)]
    log: Option<String>,
}

/// The defects of a run.
#[derive(Debug, Clone, Copy)]
struct Mutants {
    delivery: Option<delivery::Mutant>,
    store: Option<higuma_store::Mutant>,
    kds: Option<higuma_kds::Mutant>,
}

fn store_mutant(given: &str) -> Result<higuma_store::Mutant, String> {
    named(higuma_store::Mutant::NAMES, given)
}

fn kds_mutant(given: &str) -> Result<higuma_kds::Mutant, String> {
    named(higuma_kds::Mutant::NAMES, given)
}

fn named<T: Copy>(known: &[(&str, T)], given: &str) -> Result<T, String> {
    let found = known.iter().find(|(name, _)| *name == given);
    let names = || known.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    found.map(|(_, mutant)| *mutant).ok_or_else(|| format!("one of {}", names()))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Before the seed: the same happens with a log and without.
    if let Some(filter) = &arguments.log {
        let log = tracing_subscriber::fmt().without_time().with_ansi(false);
        log.with_env_filter(EnvFilter::new(filter)).init();
    }
    // Its name must be its own, and not the seed's.
    let folder = tempfile::tempdir().expect("a temporary folder");
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(arguments.seed));
    // A new thread: the maps of this one have drawn their keys already.
    let simulated = std::thread::spawn(move || run(&arguments, folder.path()));
    simulated.join().unwrap_or(ExitCode::FAILURE)
}

#[expect(clippy::print_stdout, reason = "it is what this program says")]
fn run(arguments: &Arguments, folder: &Path) -> ExitCode {
    let _clocks = mad_turmoil::time::SimClocksGuard::init();
    let shared = Rc::new(RefCell::new(Record::new(folder.to_owned(), arguments.trace)));
    let mutants = Mutants {
        delivery: arguments.delivery_mutant,
        store: arguments.store_mutant,
        kds: arguments.kds_mutant,
    };
    let mut steps = 0;
    match simulate(arguments, &shared, mutants, &mut steps) {
        Ok(()) => {
            let record = shared.borrow();
            println!("seed {}: settled after {:.1} s", arguments.seed, record.now.as_secs_f64());
            ExitCode::SUCCESS
        }
        Err(why) => {
            let record = shared.borrow();
            if !arguments.trace {
                record.last(LINES).iter().for_each(|line| println!("{line}"));
            }
            println!("seed {} FAILED at step {steps}: {why}", arguments.seed);
            ExitCode::FAILURE
        }
    }
}

fn simulate(
    arguments: &Arguments,
    shared: &Shared,
    mutants: Mutants,
    steps: &mut u64,
) -> Result<(), String> {
    network::begin();
    let mut sim = turmoil::Builder::new()
        .rng_seed(arguments.seed)
        .tick_duration(STEP)
        .max_message_latency(Duration::from_millis(20))
        .tcp_capacity(1024)
        .build();
    for (node, host) in (1..).zip(GLOBALS) {
        let shared = shared.clone();
        sim.host(host, move || {
            hosts::run(host, shared.clone(), hosts::global(node, shared.clone(), mutants))
        });
    }
    for zone in ZONES {
        let of_zone = shared.clone();
        sim.host(zone, move || {
            hosts::run(zone, of_zone.clone(), hosts::zone(zone, of_zone.clone(), mutants))
        });
        let of_proxies = shared.clone();
        sim.host(proxies_of(zone), move || hosts::proxies(zone, of_proxies.clone()));
    }
    let (mut judge, mut faults) = (Judge::default(), Faults::new(arguments.seed, CALM));
    let end = CALM + Duration::from_secs(arguments.faults);
    let mut phase = Phase::Faults;
    loop {
        let now = sim.elapsed();
        shared.borrow_mut().now = now;
        let mut stage = Stage { sim: &mut sim, shared, judge: &mut judge };
        match &phase {
            Phase::Faults if now < end => faults.strike(&mut stage),
            Phase::Faults => {
                faults.end(&mut stage);
                let record = shared.borrow();
                phase = Phase::Writes(record.writes.values().map(|writes| writes.last).collect());
            }
            Phase::Writes(before) => {
                let mut record = shared.borrow_mut();
                let writes = record.writes.values().zip(before);
                if writes.clone().all(|(writes, before)| {
                    writes.acknowledged.is_some_and(|(number, _)| number > *before)
                }) {
                    record.operators = Operators::Rest;
                    phase = Phase::Settles;
                }
            }
            Phase::Settles => {
                if judge.unsettled(&shared.borrow()).is_none() {
                    return Ok(());
                }
            }
        }
        if now > end + SETTLES {
            let lacks = judge.unsettled(&shared.borrow());
            let lacks = lacks.unwrap_or_else(|| "not every operator's writes succeed".to_owned());
            return Err(format!("it does not settle: {lacks}"));
        }
        *steps += 1;
        sim.step().map_err(|why| why.to_string())?;
        judge.look(&mut shared.borrow_mut())?;
    }
}

/// What a run waits for.
enum Phase {
    /// That things no longer go wrong.
    Faults,
    /// That each operator has a newer write acknowledged than these.
    Writes(Vec<u64>),
    /// That all come to the same.
    Settles,
}
