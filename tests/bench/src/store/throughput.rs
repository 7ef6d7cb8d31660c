//! Requests per second without delay.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::Args;
use super::cluster::{Cluster, Environment};
use super::etcd::Etcd;
use super::higuma::Higuma;
use super::load::{self, Measurement, Op};
use crate::process::total_cpu_time;
use crate::report::{Report, at_least, millis, progress};
use crate::support::GLOBALS;

/// Clients that write all keys before anything is measured.
const PRELOAD_CLIENTS: usize = 16;

/// The nodes that the clients call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Placement {
    Leader,
    AllNodes,
}

/// The load of one round.
struct Workload {
    op: Op,
    clients: usize,
    placement: Placement,
    duration: Duration,
}

impl Workload {
    fn describe_clients(&self) -> String {
        match self.placement {
            Placement::Leader => format!("{} at the leader", self.clients),
            Placement::AllNodes => format!("{} at all nodes", self.clients),
        }
    }

    async fn connect<C: Cluster>(&self, cluster: &C) -> Result<Vec<C::Client>> {
        if self.placement == Placement::Leader {
            return cluster.clients(&cluster.leader().await?, self.clients).await;
        }

        let mut clients = Vec::new();
        for (index, node) in GLOBALS.into_iter().enumerate() {
            let share = (self.clients + index) / GLOBALS.len();
            clients.extend(cluster.clients(node, share).await?);
        }
        Ok(clients)
    }
}

/// The results of one system across all rounds.
#[derive(Default)]
struct Tally {
    rounds: Vec<Measurement>,
    server_cpu: Duration,
}

impl Tally {
    async fn add_round(&mut self, cluster: &impl Cluster, workload: &Workload) -> Result<()> {
        let pids = GLOBALS.iter().map(|node| cluster.pid(node)).collect::<Result<Vec<_>>>()?;
        let clients = workload.connect(cluster).await?;

        let cpu_before = total_cpu_time(&pids)?;
        self.rounds.push(load::measure(clients, workload.op, workload.duration).await?);
        self.server_cpu += total_cpu_time(&pids)? - cpu_before;
        Ok(())
    }

    fn median(&self) -> Result<Measurement> {
        load::median(self.rounds.clone()).context("no round was measured")
    }

    /// Formats the median round, and the CPU time per request.
    fn cells(&self) -> Result<String> {
        let Measurement { per_second, p50, p99, .. } = self.median()?;
        let calls: u64 = self.rounds.iter().map(|round| round.calls).sum();
        let cpu_micros = self.server_cpu.as_micros() / u128::from(calls);
        Ok(format!("{per_second:.0}|{:.2}|{:.2}|{cpu_micros}", millis(p50), millis(p99)))
    }
}

/// Compares the throughput of `op` for each number of clients.
pub(super) async fn compare(args: &Args, op: Op, report: &mut Report) -> Result<()> {
    let higuma = Higuma::start(Environment::default()).await?;
    let etcd = Etcd::start(&args.etcd, Environment::default()).await?;
    load::fill(higuma.clients(GLOBALS[0], PRELOAD_CLIENTS).await?).await?;
    load::fill(etcd.clients(GLOBALS[0], PRELOAD_CLIENTS).await?).await?;

    let duration = Duration::from_secs(args.seconds);
    let mut workloads = Vec::new();
    for &clients in &args.clients {
        workloads.push(Workload { op, clients, placement: Placement::Leader, duration });
        if clients >= GLOBALS.len() {
            workloads.push(Workload { op, clients, placement: Placement::AllNodes, duration });
        }
    }

    let mut rows = Vec::new();
    for workload in &workloads {
        let clients = workload.describe_clients();
        let mut result = Tally::default();
        let mut baseline = Tally::default();

        // Alternate, so that background load affects both systems equally.
        for round in 1..=args.rounds.get() {
            progress(format!("{}s, {clients}: round {round}", op.name()));
            result.add_round(&higuma, workload).await.context("Higuma failed")?;
            baseline.add_round(&etcd, workload).await.context("etcd failed")?;
        }

        let ratio = result.median()?.per_second / baseline.median()?.per_second;
        let target = (op == Op::Write).then_some(1.0);
        rows.push(format!("{clients}|Higuma|{}|{}", result.cells()?, at_least(ratio, target)));
        rows.push(format!("{clients}|etcd|{}|", baseline.cells()?));
    }

    let header = format!("clients|system|{}s per second|p50 ms|p99 ms|CPU µs|vs. etcd", op.name());
    report.table(&header, rows);
    higuma.finish()?;
    etcd.finish()
}
