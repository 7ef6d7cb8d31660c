//! Comparison of three global nodes with three etcd members, plus failover time and mTLS overhead.

mod client;
mod etcd;
mod follower;
mod higuma;
mod load;

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use higuma_lab::{Lab, Settings, Topology};

use crate::process::total_cpu_time;
use crate::report::{Report, millis, percentile, progress};
use crate::support::{BENCH_MESH, GLOBALS, failovers, metric, plaintext, poll};
use client::Client;
use load::{Measurement, Op};

/// Number of emulated followers that forward requests to the leader.
const FOLLOWERS: usize = 2;
/// Clients that write all keys before anything is measured.
const PRELOAD_CLIENTS: usize = 16;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Absolute path or name of the etcd binary
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    etcd: PathBuf,
    /// Number of rounds per comparison
    #[arg(long, default_value = "5")]
    rounds: NonZero<u8>,
    /// Duration of each measurement
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of leader kills; 0 skips the failover test
    #[arg(long, default_value_t = 20)]
    kills: u16,
    /// Numbers of concurrent closed-loop clients
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_values_t = [1, 16, 256])]
    clients: Vec<usize>,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let lab = start(plaintext()).await?;
    compare_with_etcd(args, &lab, report).await?;
    if args.kills > 0 {
        let default = failover(lab, args.kills).await?;
        let timers = plaintext().flag("--heartbeat-ms", 50).flag("--election-min-ms", 150);
        let fast =
            failover(start(timers.flag("--election-max-ms", 300)).await?, args.kills).await?;
        report.table(
            "heartbeat, election timeout (ms)|leader kill to next write, p50 ms|max ms|kills",
            [format!("100, 300–600 (default)|{default}"), format!("50, 150–300|{fast}")],
        );
    } else {
        lab.finish()?;
    }
    compare_tls(args, report).await
}

async fn start(settings: Settings) -> Result<Lab> {
    Lab::loopback(Topology::new().globals(3).manifests(&[BENCH_MESH]).configure("*", settings))
        .await
}

async fn compare_with_etcd(args: &Args, lab: &Lab, report: &mut Report) -> Result<()> {
    let members =
        etcd::start(lab, &args.etcd).context("failed to start etcd: use `make bench-store`")?;
    let version = lab.exec("global", &args.etcd).args(["--version"]).ok().await?.stdout;
    report.paragraph(version.lines().next().unwrap_or_default());
    let etcd_pids: Vec<_> = members.iter().filter_map(|member| member.id()).collect();
    let pids = GLOBALS.iter().map(|node| lab.pid(node)).collect::<Result<Vec<_>>>()?;
    load::fill(etcd::clients(lab, PRELOAD_CLIENTS).await?)
        .await
        .context("failed to preload etcd")?;
    let leader = lab.leader("global").await?;
    load::fill(higuma::rpc_clients(lab, &leader, PRELOAD_CLIENTS).await?).await?;
    let (duration, mut rows) = (Duration::from_secs(args.seconds), Vec::new());
    for (op, operation) in [(Op::Write, "write"), (Op::Read, "read")] {
        let etcd = Sampler { op, duration, pids: &etcd_pids, leader: None };
        let globals = Sampler { pids: &pids, leader: Some((lab, &leader)), ..etcd };
        for &clients in &args.clients {
            let mut tallies: [Tally; 4] = Default::default();
            // Interleave the APIs, so that background load affects all of them equally.
            for round in 1..=args.rounds.get() {
                progress(format!("{operation}, {clients} clients: round {round}"));
                etcd.sample(etcd::clients(lab, clients).await?, &mut tallies[0]).await?;
                let rpc = higuma::rpc_clients(lab, &leader, clients).await?;
                globals.sample(follower::clients(rpc.clone(), FOLLOWERS), &mut tallies[1]).await?;
                globals.sample(rpc, &mut tallies[2]).await?;
                globals.sample(higuma::rest_clients(lab, clients).await?, &mut tallies[3]).await?;
            }
            let apis = ["etcd, gRPC", "Higuma, follower RPC", "Higuma, single RPC", "Higuma, REST"];
            for (api, Tally { rounds, cpu, entries, syncs }) in apis.iter().zip(&tallies) {
                let throughput = throughput_cells(rounds, &tallies[0].rounds)?;
                let cpu = millis(*cpu) * 1e3 / rounds.iter().map(|r| r.calls as f64).sum::<f64>();
                let batch =
                    if *syncs > 0.0 { format!("{:.1}", entries / syncs) } else { "".into() };
                rows.push(format!("{operation}|{clients}|{api}|{throughput}|{cpu:.0}|{batch}"));
            }
        }
    }
    let header = "operation|clients|API|per second|vs. etcd|p50 ms|p99 ms|CPU µs|entries per sync";
    report.table(header, rows);
    Ok(())
}

/// The totals of one API across all rounds.
#[derive(Default)]
struct Tally {
    rounds: Vec<Measurement>,
    cpu: Duration,
    entries: f64,
    syncs: f64,
}

/// A workload, and the servers whose resource usage is attributed to it.
struct Sampler<'a> {
    op: Op,
    duration: Duration,
    pids: &'a [u32],
    leader: Option<(&'a Lab, &'a str)>,
}

impl Sampler<'_> {
    async fn sample(&self, clients: Vec<impl Client>, tally: &mut Tally) -> Result<()> {
        let counter = async |name| match self.leader {
            Some((lab, node)) => metric(lab, node, &format!("higuma_store_log_{name}_total")).await,
            None => Ok(0.0),
        };
        let (entries, syncs) = (counter("entries").await?, counter("syncs").await?);
        let cpu = total_cpu_time(self.pids)?;
        tally.rounds.push(load::measure(clients, self.op, self.duration).await?);
        tally.cpu += total_cpu_time(self.pids)? - cpu;
        tally.entries += counter("entries").await? - entries;
        tally.syncs += counter("syncs").await? - syncs;
        Ok(())
    }
}

/// Formats the median round's throughput, its ratio to the baseline, and its latencies.
fn throughput_cells(rounds: &[Measurement], baseline: &[Measurement]) -> Result<String> {
    let median = |rounds: &[_]| load::median(rounds.to_vec()).context("no round was measured");
    let Measurement { per_second, p50, p99, .. } = median(rounds)?;
    let ratio = per_second / median(baseline)?.per_second;
    Ok(format!("{per_second:.0}|{ratio:.2}|{:.2}|{:.2}", millis(p50), millis(p99)))
}

/// Measures the time from a leader kill to the next acknowledged write.
async fn failover(lab: Lab, kills: u16) -> Result<String> {
    let mut all = BTreeMap::new();
    for node in GLOBALS {
        all.insert(node, higuma::rpc_clients(&lab, node, 1).await?.remove(0));
    }
    let times = failovers(&lab, "global", kills, async |_, survivors| {
        let mut clients: Vec<_> = survivors.iter().map(|node| all[&**node].clone()).collect();
        // A follower rejects the proposal immediately.
        poll(1, "a write succeeds", async || {
            clients.rotate_left(1);
            clients[0].call(Op::Write, 0).await
        })
        .await
    })
    .await?;
    lab.finish()?;
    Ok(format!("{:.0}|{:.0}|{kills}", percentile(&times, 50), percentile(&times, 100)))
}

/// Compares REST write throughput without and with mTLS between the nodes.
async fn compare_tls(args: &Args, report: &mut Report) -> Result<()> {
    let count = args.clients.iter().copied().max().context("--clients is empty")?;
    let (mut plain, mut mtls) = (Vec::new(), Vec::new());
    for round in 1..=args.rounds.get() {
        progress(format!("mTLS between nodes: round {round}"));
        for (settings, rounds) in [(plaintext(), &mut plain), (Settings::new(), &mut mtls)] {
            let lab = start(settings).await?;
            load::fill(higuma::rest_clients(&lab, PRELOAD_CLIENTS).await?).await?;
            let clients = higuma::rest_clients(&lab, count).await?;
            rounds
                .push(load::measure(clients, Op::Write, Duration::from_secs(args.seconds)).await?);
            lab.finish()?;
        }
    }
    let (plain, mtls) = (throughput_cells(&plain, &plain)?, throughput_cells(&mtls, &plain)?);
    report.table(
        "peer transport|clients|REST writes per second|vs. plaintext|p50 ms|p99 ms",
        [format!("plaintext|{count}|{plain}"), format!("mTLS|{count}|{mtls}")],
    );
    Ok(())
}
