//! Black-box benchmarks of the `higuma` binary. See `docs/benchmarks.md` for methods and results.

mod dns;
mod isolation;
mod kds;
mod kubernetes;
mod lab;
mod migration;
mod operations;
mod process;
mod report;
mod store;
mod support;
mod traffic;
mod transparent;
mod xds;

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Parser;

/// Benchmark the higuma binary in the same directory as this one, or $HIGUMA
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    benchmark: Benchmark,
    /// Parent directory for temporary data; use a real disk, not tmpfs
    #[arg(long, global = true, env = "CARGO_TARGET_DIR", default_value = "target")]
    dir: PathBuf,
    /// Replace this benchmark's results in docs/benchmarks.md
    #[arg(long, global = true, env, value_parser = clap::builder::FalseyValueParser::new())]
    record: bool,
}

#[derive(clap::Subcommand)]
enum Benchmark {
    /// Compare the store with etcd (about 10 minutes, as root)
    Store(store::Args),
    /// Measure xDS updates to up to 10,000 fake proxies (about 15 minutes)
    Xds(xds::Args),
    /// Measure sync from the global control plane to 100 zones (about 2 minutes)
    Kds(kds::Args),
    /// Measure a two-zone mesh with real Envoys (about 2 minutes)
    Lab(lab::Args),
    /// Measure log appends, restarts, a large state and leader stability
    Operations(operations::Args),
    /// Compare the DNS servers with Unbound (about 2 minutes, as root)
    Dns(dns::Args),
    /// Compare two sidecars with two hand-configured Envoys (about 3 minutes, as root)
    Traffic(traffic::Args),
    /// Measure a mesh of 2,000 transparent proxies (about 5 minutes, as root)
    Transparent(transparent::Args),
    /// Measure a zone on a real Kubernetes cluster (about 8 minutes, as root)
    Kubernetes(kubernetes::Args),
    /// Measure what a zone and a namespace at their limits cost others (about 3 minutes, as root)
    Isolation(isolation::Args),
    /// Measure mirroring with a fake Kuma (about 2 minutes)
    Migration(migration::Args),
}

#[tokio::main]
async fn main() -> Result<()> {
    let Args { benchmark, dir, record } = Args::parse();
    let dir = dir.canonicalize().with_context(|| format!("invalid --dir {}", dir.display()))?;
    // Both calls fail only if repeated.
    let _ = tempfile::env::override_temp_dir(&dir);
    higuma_testkit::install_crypto_provider();
    let mut report = report::Report::new()?;
    let name = match benchmark {
        Benchmark::Store(args) => store::run(&args, &mut report).await.map(|()| "store"),
        Benchmark::Xds(args) => xds::run(&args, &mut report).await.map(|()| "xds"),
        Benchmark::Kds(args) => kds::run(&args, &mut report).await.map(|()| "kds"),
        Benchmark::Lab(args) => lab::run(&args, &mut report).await.map(|()| "lab"),
        Benchmark::Operations(args) => {
            operations::run(&args, &mut report).await.map(|()| "operations")
        }
        Benchmark::Migration(args) => {
            migration::run(&args, &mut report).await.map(|()| "migration")
        }
        Benchmark::Isolation(args) => {
            isolation::run(&args, &mut report).await.map(|()| "isolation")
        }
        Benchmark::Dns(args) => dns::run(&args, &mut report).await.map(|()| "dns"),
        Benchmark::Traffic(args) => traffic::run(&args, &mut report).await.map(|()| "traffic"),
        Benchmark::Transparent(args) => {
            transparent::run(&args, &mut report).await.map(|()| "transparent")
        }
        Benchmark::Kubernetes(args) => {
            kubernetes::run(&args, &mut report).await.map(|()| "kubernetes")
        }
    }?;
    if record {
        report.record(name)?;
    }
    report.failure.map_or(Ok(()), Err)
}
