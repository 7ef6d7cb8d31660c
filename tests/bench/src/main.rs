//! Benchmark of a three-node Higuma cluster against a three-node etcd cluster on one machine. It
//! alternates the same workload between them for several rounds and reports the median.

mod client;
mod cluster;
mod etcd;
mod failover;
mod follower;
mod higuma;
mod load;
mod output;
mod run;
mod tls;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

/// Command-line arguments.
#[derive(Debug, Parser)]
#[command(about = "Benchmark Higuma's store against etcd", after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Path to a release build of higuma
    #[arg(long, value_name = "FILE", default_value = "target/release/higuma")]
    pub(crate) higuma: PathBuf,
    /// Path to the etcd binary
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    pub(crate) etcd: PathBuf,
    /// Parent directory for temporary data
    #[arg(long, value_name = "DIR", default_value = "target")]
    pub(crate) folder: PathBuf,
    /// Number of rounds per comparison
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=99))]
    pub(crate) rounds: u16,
    /// Duration of each measurement in seconds
    #[arg(long, value_name = "S", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) seconds: u64,
    /// Number of leader kills; 0 skips the failover test
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub(crate) kills: u16,
    /// Numbers of concurrent closed-loop clients
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 16, 256])]
    pub(crate) clients: Vec<usize>,
}

const EXAMPLES: &str = "Examples:
  Full run (about 15 minutes):
    bench-store
  Quick run:
    bench-store --rounds 1 --seconds 2 --kills 3 --clients 16";

impl Args {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failed("bench-store", &error.into()),
    };
    match runtime.block_on(run::run(&args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => output::failed("bench-store", &error),
    }
}
