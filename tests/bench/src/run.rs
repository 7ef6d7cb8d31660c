//! Store benchmark driver. It starts both clusters, alternates measurements and prints the results.

use std::time::Duration;

use anyhow::Context as _;

use crate::cluster::Cluster;
use crate::higuma::Timers;
use crate::load::{self, Measurement, Op};
use crate::{Args, etcd, failover, follower, higuma, output, tls};

/// Timers for disks with consistently low fsync latency.
const FAST_TIMERS: Timers = Timers([50, 150, 300]);

/// Number of emulated followers that forward requests to the leader.
const FOLLOWERS: usize = 2;

/// Clients that write all keys before anything is measured.
const PRELOAD_CLIENTS: usize = 16;

pub(crate) async fn run(args: &Args) -> anyhow::Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("bench-store-")
        .tempdir_in(&args.folder)
        .with_context(|| format!("failed to create a directory in {}", args.folder.display()))?;
    let mut globals = higuma::start(&args.higuma, dir.path(), None)?;
    let members = etcd::start(&args.etcd, dir.path())
        .context("failed to start etcd (on Debian: apt-get install etcd-server)")?;
    let leader = higuma::ready().await.context("the global cluster failed to bootstrap")?;
    load::fill(etcd::clients(1, PRELOAD_CLIENTS).await?).await.context("failed to preload etcd")?;
    load::fill(higuma::rpc_clients(leader, PRELOAD_CLIENTS).await?)
        .await
        .context("failed to preload Higuma")?;
    let systems = Systems { globals: &globals, members: &members, leader };
    let mut rows = Vec::new();
    for op in [Op::Write, Op::Read] {
        for clients in &args.clients {
            rows.extend(systems.compare(args, op, *clients).await?);
        }
    }
    output::table(&HEADER, &rows);
    drop(members);
    if args.kills > 0 {
        let default = failover::higuma(&mut globals, args.kills).await?;
        drop(globals);
        let dir = tempfile::Builder::new().prefix("bench-store-").tempdir_in(&args.folder)?;
        let mut globals = higuma::start(&args.higuma, dir.path(), Some(FAST_TIMERS))?;
        higuma::ready().await?;
        let fast = failover::higuma(&mut globals, args.kills).await?;
        let rows = [failover_row("100, 300, 600", &default), failover_row("50, 150, 300", &fast)];
        output::table(&["timers, ms", "leader kill to next write, p50", "max", "kills"], &rows);
    } else {
        drop(globals);
    }
    tls::compare(args).await
}

fn failover_row(timers: &str, durations: &[Duration]) -> Vec<String> {
    let millis = |durations: Option<&Duration>| {
        durations.map_or_else(String::new, |durations| format!("{} ms", durations.as_millis()))
    };
    vec![
        timers.to_owned(),
        millis(durations.get(durations.len() / 2)),
        millis(durations.last()),
        durations.len().to_string(),
    ]
}

const HEADER: [&str; 9] = [
    "operation",
    "clients",
    "API",
    "per second",
    "vs. etcd",
    "p50 ms",
    "p99 ms",
    "CPU µs",
    "entries per sync",
];

struct Systems<'a> {
    globals: &'a Cluster,
    members: &'a Cluster,
    leader: u16,
}

/// Results of one API across all rounds.
struct Column {
    api: &'static str,
    rounds: Vec<Measurement>,
    /// CPU time per request, summed over the three processes.
    cpu_us: f64,
    per_sync: Option<f64>,
}

impl Systems<'_> {
    /// Interleaves the APIs in each round, so that background load affects all of them equally.
    async fn compare(
        &self,
        args: &Args,
        op: Op,
        clients: usize,
    ) -> anyhow::Result<Vec<Vec<String>>> {
        let time = args.duration();
        let mut etcd = Tally::new("etcd, gRPC");
        let mut streamed = Tally::new("Higuma, follower RPC");
        let mut rpc = Tally::new("Higuma, single RPC");
        let mut rest = Tally::new("Higuma, REST");
        for round in 1..=args.rounds {
            output::progress(format!(
                "{op:?}, {clients} clients: round {round} of {}",
                args.rounds
            ));
            let callers = etcd::clients(1, clients).await?;
            etcd.add(self.members, None, load::measure(callers, op, time)).await?;
            let callers = higuma::rpc_clients(self.leader, clients).await?;
            let followers = follower::clients(callers.clone(), FOLLOWERS);
            let load = load::measure(followers, op, time);
            streamed.add(self.globals, Some(self.leader), load).await?;
            rpc.add(self.globals, Some(self.leader), load::measure(callers, op, time)).await?;
            let callers = higuma::rest_clients(clients).await?;
            rest.add(self.globals, Some(self.leader), load::measure(callers, op, time)).await?;
        }
        rows(op, clients, [etcd, streamed, rpc, rest].map(Tally::column))
    }
}

/// Running totals for one API.
struct Tally {
    api: &'static str,
    rounds: Vec<Measurement>,
    cpu: Duration,
    entries: f64,
    syncs: f64,
}

impl Tally {
    fn new(api: &'static str) -> Self {
        Self { api, rounds: Vec::new(), cpu: Duration::ZERO, entries: 0.0, syncs: 0.0 }
    }

    async fn add(
        &mut self,
        cluster: &Cluster,
        leader: Option<u16>,
        load: impl Future<Output = anyhow::Result<Measurement>>,
    ) -> anyhow::Result<()> {
        let before = (cluster.cpu_time()?, log_counters(leader).await?);
        self.rounds.push(load.await.with_context(|| self.api)?);
        let after = (cluster.cpu_time()?, log_counters(leader).await?);
        self.cpu += after.0.saturating_sub(before.0);
        self.entries += after.1.0 - before.1.0;
        self.syncs += after.1.1 - before.1.1;
        Ok(())
    }

    #[expect(clippy::cast_precision_loss, reason = "call counts stay below 2^52")]
    fn column(self) -> Column {
        let calls: u64 = self.rounds.iter().map(|round| round.calls).sum();
        Column {
            api: self.api,
            cpu_us: self.cpu.as_secs_f64() * 1e6 / calls as f64,
            per_sync: (self.syncs > 0.0).then_some(self.entries / self.syncs),
            rounds: self.rounds,
        }
    }
}

/// Returns a node's log entry and fsync counters.
async fn log_counters(node: Option<u16>) -> anyhow::Result<(f64, f64)> {
    let Some(node) = node else { return Ok((0.0, 0.0)) };
    let entries = higuma::metric(node, "higuma_store_log_entries_total").await?;
    Ok((entries, higuma::metric(node, "higuma_store_log_syncs_total").await?))
}

fn rows(
    op: Op,
    clients: usize,
    columns: impl IntoIterator<Item = Column>,
) -> anyhow::Result<Vec<Vec<String>>> {
    let operation = match op {
        Op::Write => "acknowledged writes",
        Op::Read => "linearizable reads",
    };
    let mut etcd = None;
    let mut rows = Vec::new();
    for column in columns {
        let median = load::median(column.rounds).context("no round was measured")?;
        let base = *etcd.get_or_insert(median.per_second);
        let millis = |time: Duration| format!("{:.2}", time.as_secs_f64() * 1e3);
        rows.push(vec![
            operation.to_owned(),
            clients.to_string(),
            column.api.to_owned(),
            format!("{:.0}", median.per_second),
            format!("{:.2}", median.per_second / base),
            millis(median.p50),
            millis(median.p99),
            format!("{:.0}", column.cpu_us),
            column.per_sync.map_or_else(String::new, |entries| format!("{entries:.1}")),
        ]);
    }
    Ok(rows)
}
