//! Benchmark of KDS propagation latency and the load that zones put on the global. Two zones run
//! real control planes; the others are in-process clients that ACK without storing anything.

mod global;
mod goals;
#[path = "../output.rs"]
mod output;
mod process;
mod proxy;
mod replicas;
mod run;
mod zone;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// Command-line arguments.
#[derive(Debug, Parser)]
#[command(about = "Benchmark KDS sync between the global and its zones", after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Path to a release build of higuma
    #[arg(long, value_name = "FILE", default_value = "target/release/higuma")]
    pub(crate) higuma: PathBuf,
    /// Parent directory for temporary data
    #[arg(long, value_name = "DIR", default_value = "target")]
    pub(crate) folder: PathBuf,
    /// Number of simulated zones
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=900))]
    pub(crate) zones: u16,
    /// Number of changes per measurement
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) changes: u16,
    /// Number of resources synced to all zones
    #[arg(long, value_name = "N", default_value_t = 5_000)]
    pub(crate) shared: usize,
    /// Number of resources in the reconnect test
    #[arg(long, value_name = "N", default_value_t = 50_000)]
    pub(crate) resources: usize,
}

const EXAMPLES: &str = "Examples:
  Full run at the target scale (about 2 minutes):
    bench-kds
  Quick run:
    bench-kds --zones 10 --shared 500 --resources 2000 --changes 20";

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failed("bench-kds", &error.into()),
    };
    match runtime.block_on(run::run(&args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::failed("bench-kds", &error),
    }
}
