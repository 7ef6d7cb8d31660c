//! Benchmark of xDS propagation latency and cost in a zone. The proxies are in-process delta ADS
//! clients over TLS; the control plane is a separate process.

mod envoy;
mod fleet;
#[path = "../kds/goals.rs"]
mod goals;
mod measurements;
#[path = "../output.rs"]
mod output;
#[path = "../kds/process.rs"]
mod process;
mod run;
mod zone;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// Command-line arguments.
#[derive(Debug, Parser)]
#[command(about = "Benchmark xDS updates in a zone control plane", after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Path to a release build of higuma
    #[arg(long, value_name = "FILE", default_value = "target/release/higuma")]
    pub(crate) higuma: PathBuf,
    /// Parent directory for temporary data
    #[arg(long, value_name = "DIR", default_value = "target")]
    pub(crate) folder: PathBuf,
    /// Number of changes per measurement
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) changes: u16,
    /// Run only this case: PROXIES,SERVICES,UPSTREAMS
    ///
    /// UPSTREAMS is the number of services that each proxy calls. Can be repeated.
    #[arg(long, value_name = "P,S,N")]
    pub(crate) case: Vec<run::Case>,
}

const EXAMPLES: &str = "Examples:
  All cases (about 15 minutes):
    bench-xds
  1,000 proxies, 100 services, 3 upstreams per proxy:
    bench-xds --case 1000,100,3 --changes 20";

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failed("bench-xds", &error.into()),
    };
    match runtime.block_on(run::run(&args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::failed("bench-xds", &error),
    }
}
