//! A single simulation run of global nodes, zones and proxies, with simulated time, network and
//! disks. The seed determines everything because the process-wide clock and RNG are replaced, so
//! each run needs its own process.

mod checker;
mod delivery;
mod environment;
mod envoy;
mod faults;
mod hosts;
mod identity;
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

use checker::Checker;
use environment::Environment;
use faults::{FaultContext, Faults};
use record::{GLOBALS, Shared, SimState, Workload, ZONES, proxy_host};

/// Simulated time per step, which is the granularity of message delivery.
const STEP: Duration = Duration::from_millis(5);
/// Time allowed to converge after the faults stop. A fenced zone reconnects only after 30 s.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of trace lines printed on failure.
const TRACE_TAIL_LINES: usize = 40;

/// Simulate one seed.
#[derive(Parser)]
struct Args {
    /// Random seed.
    seed: u64,
    /// Inject a mutant into the global store.
    #[arg(long, value_parser = store_mutant)]
    store_mutant: Option<higuma_store::Mutant>,
    /// Inject a mutant into the zones' KDS clients.
    #[arg(long, value_parser = kds_mutant)]
    kds_mutant: Option<higuma_kds::Mutant>,
    /// Inject a mutant into delivery reporting.
    #[arg(long)]
    delivery_mutant: Option<delivery::Mutant>,
    /// Duration of fault injection, in simulated seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 8)]
    faults: u64,
    /// Print every simulation event.
    #[arg(long)]
    trace: bool,
    /// Log filter in `RUST_LOG` syntax, such as `info`.
    #[arg(long)]
    log: Option<String>,
}

/// The mutants enabled for a run.
#[derive(Debug, Clone, Copy)]
struct Mutants {
    delivery: Option<delivery::Mutant>,
    store: Option<higuma_store::Mutant>,
    kds: Option<higuma_kds::Mutant>,
}

fn store_mutant(value: &str) -> Result<higuma_store::Mutant, String> {
    parse_mutant(higuma_store::Mutant::NAMES, value)
}

fn kds_mutant(value: &str) -> Result<higuma_kds::Mutant, String> {
    parse_mutant(higuma_kds::Mutant::NAMES, value)
}

fn parse_mutant<T: Copy>(known: &[(&str, T)], value: &str) -> Result<T, String> {
    let found = known.iter().find(|(name, _)| *name == value);
    let names = || known.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    found.map(|(_, mutant)| *mutant).ok_or_else(|| format!("expected one of {}", names()))
}

fn main() -> ExitCode {
    let args = Args::parse();
    // Initialize logging before seeding, so that it does not affect the run.
    if let Some(filter) = &args.log {
        let log = tracing_subscriber::fmt().without_time().with_ansi(false);
        log.with_env_filter(EnvFilter::new(filter)).init();
    }
    // Create the directory before seeding, so that its name is unique.
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(args.seed));
    // Use a new thread, because this one has already initialized its `HashMap` keys.
    let thread = std::thread::spawn(move || run(&args, dir.path()));
    thread.join().unwrap_or(ExitCode::FAILURE)
}

fn run(args: &Args, dir: &Path) -> ExitCode {
    let _clocks = mad_turmoil::time::SimClocksGuard::init();
    let shared = Rc::new(RefCell::new(SimState::new(dir.to_owned(), args.trace)));
    let mutants =
        Mutants { delivery: args.delivery_mutant, store: args.store_mutant, kds: args.kds_mutant };
    let mut steps = 0;
    match simulate(args, &shared, mutants, &mut steps) {
        Ok(()) => {
            let record = shared.borrow();
            println!("seed {}: converged after {:.1} s", args.seed, record.now.as_secs_f64());
            ExitCode::SUCCESS
        }
        Err(error) => {
            let record = shared.borrow();
            if !args.trace {
                record.trace_tail(TRACE_TAIL_LINES).iter().for_each(|line| println!("{line}"));
            }
            println!("seed {} FAILED at step {steps}: {error}", args.seed);
            ExitCode::FAILURE
        }
    }
}

fn simulate(args: &Args, shared: &Shared, mutants: Mutants, steps: &mut u64) -> Result<(), String> {
    let mut environment = Environment::new(args.seed);
    network::install(environment.sync_ms.clone());
    let mut sim = turmoil::Builder::new()
        .rng_seed(args.seed)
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
        let zone_state = shared.clone();
        sim.host(zone, move || {
            hosts::run(zone, zone_state.clone(), hosts::zone(zone, zone_state.clone(), mutants))
        });
        let proxy_state = shared.clone();
        sim.host(proxy_host(zone), move || hosts::proxies(zone, proxy_state.clone()));
    }
    environment.apply(&sim, shared);

    let mut checker = Checker::default();
    let mut faults = Faults::new(args.seed, environment.warmup());
    let end = environment.warmup() + Duration::from_secs(args.faults);
    let mut phase = Phase::Faults;
    loop {
        let now = sim.elapsed();
        shared.borrow_mut().now = now;
        let mut context = FaultContext { sim: &mut sim, shared, checker: &mut checker };
        match &phase {
            Phase::Faults if now < end => faults.tick(&mut context),
            Phase::Faults => {
                faults.heal_all(&mut context);
                let record = shared.borrow();
                phase = Phase::Writes(record.writes.values().map(|writes| writes.last).collect());
            }
            Phase::Writes(before) => {
                let mut record = shared.borrow_mut();
                let writes = record.writes.values().zip(before);
                if writes.clone().all(|(writes, before)| {
                    writes.acknowledged.is_some_and(|(number, _)| number > *before)
                }) {
                    record.workload = Workload::Stopped;
                    phase = Phase::Convergence;
                }
            }
            Phase::Convergence => {
                if checker.divergence(&shared.borrow()).is_none() {
                    return Ok(());
                }
            }
        }
        if now > end + CONVERGENCE_TIMEOUT {
            let pending = checker.divergence(&shared.borrow());
            let pending = pending.unwrap_or_else(|| "some operator writes still fail".to_owned());
            return Err(format!("failed to converge: {pending}"));
        }
        *steps += 1;
        sim.step().map_err(|error| error.to_string())?;
        checker.check(&mut shared.borrow_mut())?;
    }
}

/// The phase of a run.
enum Phase {
    /// Injecting faults.
    Faults,
    /// Waiting until each operator has an acknowledged write newer than these.
    Writes(Vec<u64>),
    /// Waiting for all hosts to converge.
    Convergence,
}
