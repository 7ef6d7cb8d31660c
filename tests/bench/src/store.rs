//! Comparison of three global nodes with three etcd members, side by side and across regions.

mod client;
mod cluster;
mod distance;
mod etcd;
mod higuma;
mod load;
mod throughput;

use std::num::NonZero;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use higuma_lab::Requirement;

use crate::report::Report;
use load::Op;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Cases to run
    #[arg(long, value_delimiter = ',', default_value = "regions,latency,failover,writes,reads")]
    cases: Vec<Case>,
    /// Absolute path or name of the etcd binary
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    etcd: PathBuf,
    /// Round trips between nodes [default: regions 40,80,150,300; latency 80,150; failover 0,150]
    #[arg(long, value_name = "MS,MS", value_delimiter = ',')]
    round_trips: Option<Vec<u64>>,
    /// Time added to each sync in the failover on slow disks; 0 skips it
    #[arg(long, value_name = "MS", default_value_t = 250)]
    sync_delay: u64,
    /// Number of leader kills per system and environment
    #[arg(long, default_value = "9")]
    kills: NonZero<u16>,
    /// Number of rounds per throughput comparison
    #[arg(long, default_value = "3")]
    rounds: NonZero<u8>,
    /// Duration of each round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Numbers of concurrent closed-loop clients
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 16, 256])]
    clients: Vec<usize>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Case {
    /// Bootstrap, write, read, fail over and replace a node across regions
    Regions,
    /// Round trips per write and per linearizable read
    Latency,
    /// Time from a leader kill to the next write
    Failover,
    /// Writes per second without delay
    Writes,
    /// Linearizable reads per second without delay
    Reads,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    Requirement::Namespaces.check()?;
    let version = higuma_lab::command(&args.etcd).args(["--version"]).ok().await;
    let version = version.context("failed to run etcd: use `make bench-store`")?;
    report.paragraph(version.stdout.lines().next().unwrap_or_default());

    for case in &args.cases {
        match case {
            Case::Regions => distance::regions(args, report).await?,
            Case::Latency => distance::latency(args, report).await?,
            Case::Failover => distance::failover(args, report).await?,
            Case::Writes => throughput::compare(args, Op::Write, report).await?,
            Case::Reads => throughput::compare(args, Op::Read, report).await?,
        }
    }
    Ok(())
}
