//! Measures what a change costs a zone's control plane and when its proxies have it. The proxies are simulated: delta
//! ADS clients over TLS, all in this process; the control plane is a process of its own.

mod envoy;
mod figures;
mod fleet;
#[path = "../kds/goals.rs"]
mod goals;
#[path = "../output.rs"]
mod output;
#[path = "../kds/process.rs"]
mod process;
mod run;
mod zone;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// What to measure, and how often.
#[derive(Debug, Parser)]
#[command(about = "Measures what a change costs a zone's control plane", after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Higuma's binary, of a release build
    #[arg(long, value_name = "FILE", default_value = "target/release/higuma")]
    pub(crate) higuma: PathBuf,
    /// Where the control plane keeps its data; a folder in it is made and removed
    #[arg(long, value_name = "DIR", default_value = "target")]
    pub(crate) folder: PathBuf,
    /// Changes of each sort
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) changes: u16,
    /// Only these cases, each PROXIES,SERVICES,SEEN: how many there are, and how many services each proxy calls
    #[arg(long, value_name = "P,S,N")]
    pub(crate) case: Vec<run::Case>,
}

const EXAMPLES: &str = "Examples:
  All cases, some fifteen minutes:
    bench-xds
  1,000 proxies of 100 services, each of which calls 3:
    bench-xds --case 1000,100,3 --changes 20";

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(why) => return output::failed("bench-xds", &why.into()),
    };
    match runtime.block_on(run::run(&arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => output::failed("bench-xds", &why),
    }
}
