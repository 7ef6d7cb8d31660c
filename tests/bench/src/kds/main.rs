//! Measures what zones cost a global, and when they have what changes. The control planes of two zones are real; the others are
//! clients of KDS in this process that acknowledge from memory.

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

/// What to measure, and how much of it.
#[derive(Debug, Parser)]
#[command(about = "Measures what zones cost a global control plane", after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// Higuma's binary, of a release build
    #[arg(long, value_name = "FILE", default_value = "target/release/higuma")]
    pub(crate) higuma: PathBuf,
    /// Where control planes keep their data; a folder in it is made and removed
    #[arg(long, value_name = "DIR", default_value = "target")]
    pub(crate) folder: PathBuf,
    /// Zones in memory
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=900))]
    pub(crate) zones: u16,
    /// Changes of each sort
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) changes: u16,
    /// Resources that all zones share
    #[arg(long, value_name = "N", default_value_t = 5_000)]
    pub(crate) shared: usize,
    /// Resources when one zone comes back
    #[arg(long, value_name = "N", default_value_t = 50_000)]
    pub(crate) resources: usize,
}

const EXAMPLES: &str = "Examples:
  As the goals have it, some two minutes:
    bench-kds
  A quick look:
    bench-kds --zones 10 --shared 500 --resources 2000 --changes 20";

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(why) => return output::failed("bench-kds", &why.into()),
    };
    match runtime.block_on(run::run(&arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => output::failed("bench-kds", &why),
    }
}
