//! Operational behavior of three global nodes without TLS.

use std::cell::Cell;
use std::num::NonZero;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use higuma_lab::{HANG_TIMEOUT, Lab, Signal, Topology, port};
use reqwest::Method;
use serde_json::json;

use crate::process::memory;
use crate::report::{Report, Row, percentile, progress};
use crate::support::{
    Api, BENCH_MESH, GLOBALS, metric, permission, plaintext, poll, send, wait_healthy,
};

const CLIENTS: usize = 16;
/// The time for which the `higuma` CLI retries a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const MIB: f64 = 1_048_576.0;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Scenarios to run
    #[arg(default_values = ["log", "restarts", "resources", "leaders"])]
    scenarios: Vec<Scenario>,
    /// Number of resources in `resources`; below the default, the log may not be compacted
    #[arg(long, default_value = "100000")]
    resources: NonZero<usize>,
    /// Duration of `leaders`
    #[arg(long, env, default_value = "10m")]
    time: humantime::Duration,
    /// Whether `leaders` loads the machine by building this repository
    #[arg(long, env, default_value = "1", value_parser = ["0", "1"])]
    build: String,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Scenario {
    /// Raft log appends compared with a plain file
    Log,
    /// Rolling restarts under write load
    Restarts,
    /// Memory, restart time and snapshot transfer with a large state
    Resources,
    /// Spurious leader changes on a busy machine
    Leaders,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let topology = Topology::new().globals(3).spare_globals(1).manifests(&[BENCH_MESH]);
    let start = || Lab::loopback(topology.clone().configure("*", plaintext()));
    let mut rows = Vec::new();
    for scenario in &args.scenarios {
        progress(format!("scenario {scenario:?}"));
        rows.extend(match scenario {
            Scenario::Log => log()?,
            Scenario::Restarts => restarts(start().await?).await?,
            Scenario::Resources => resources(start().await?, args.resources.get()).await?,
            Scenario::Leaders => leaders(start().await?, args).await?,
        });
    }
    report.measurements("measurement", &rows);
    Ok(())
}

/// A client that fails over like the CLI, retrying with the same idempotency key.
struct Writer {
    id: usize,
    servers: Vec<Api>,
    writes: usize,
}

impl Writer {
    fn new(lab: &Lab, id: usize) -> Result<Self> {
        let mut servers = Api::globals(lab)?;
        servers.rotate_left(id % GLOBALS.len());
        Ok(Self { id, servers, writes: 0 })
    }

    /// Writes a new revision of policy `number`, which takes about 290 bytes in the state.
    async fn write(&mut self, number: usize, timeout: Duration) -> Result<()> {
        self.writes += 1;
        let (key, deadline) = (format!("{}-{}", self.id, self.writes), Instant::now() + timeout);
        let (source, destination) = (format!("caller-{key}"), format!("callee-{number}"));
        let mut policy = permission("bench", &format!("p{number}"), &source, &destination);
        policy["destinations"][0]["match"]["owner"] = json!("x".repeat(135));
        loop {
            let request = self.servers[0].request(Method::PUT, &policy).json(&policy);
            let request = request.header("idempotency-key", &key).timeout(Duration::from_secs(5));
            let Err(error) = send(request).await else { return Ok(()) };
            let status = error.downcast_ref().and_then(reqwest::Error::status).map(u16::from);
            if !matches!(status, None | Some(503 | 504)) || Instant::now() > deadline {
                return Err(error.context("a write failed"));
            }
            self.servers.rotate_left(1);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

async fn stop_cleanly(lab: &Lab, node: &str) -> Result<()> {
    lab.signal(node, Signal::TERM)?;
    let code = lab.wait_exit(node).await?;
    ensure!(code == Some(0), "{node} exited with code {code:?} after SIGTERM");
    Ok(())
}

fn log() -> Result<Vec<Row>> {
    let binary = std::env::current_exe()?.with_file_name("examples/log_append");
    let output = std::process::Command::new(binary).arg(tempfile::env::temp_dir()).output();
    let output = output.context("failed to run log_append: use `make bench-operations`")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let line = String::from_utf8(output.stdout)?;
    let numbers: Vec<f64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    let [.., ratio, log, file] = *numbers else { bail!("unexpected log_append output: {line}") };
    Ok(vec![
        ("log: throughput relative to a plain file", ratio, None),
        ("log: append, ms", log, None),
        ("log: plain file append, ms", file, None),
    ])
}

/// Restarts each node three times under load. Any failed write fails the benchmark.
async fn restarts(lab: Lab) -> Result<Vec<Row>> {
    let done = Cell::new(false);
    let write = async |id| {
        let mut writer = Writer::new(&lab, id)?;
        while !done.get() {
            writer.write(id, RETRY_TIMEOUT).await?;
        }
        anyhow::Ok(writer.writes as f64)
    };
    // A fixed server order makes the CLI itself fail over.
    let servers = GLOBALS.iter().map(|node| Ok(lab.rest(node)?.address.to_string()));
    let servers = servers.collect::<Result<Vec<_>>>()?.join(",");
    let apply = async {
        let mut count = 0.0;
        while !done.get() {
            count += 1.0;
            let mesh = format!("type: Mesh\nname: applied\nlabels: {{at: '{count}'}}");
            lab.cli("apply -f -").env("HIGUMA_SERVER", &servers).stdin(&mesh).ok().await?;
        }
        Ok(count)
    };
    let restart = async {
        for node in GLOBALS.repeat(3) {
            stop_cleanly(&lab, node).await?;
            lab.spawn(node).await?;
            wait_healthy(&lab, "global").await?;
        }
        done.set(true);
        Ok(())
    };
    let (writes, applies, ()) =
        tokio::try_join!(try_join_all((0..CLIENTS).map(&write)), apply, restart)?;
    lab.finish()?;
    Ok(vec![
        ("restarts: writes, none failed", writes.iter().sum::<f64>() + applies, None),
        ("restarts: writes by `higuma apply`", applies, None),
    ])
}

async fn resources(lab: Lab, count: usize) -> Result<Vec<Row>> {
    // More than 100,000 entries trigger a second snapshot, after which the log is compacted.
    let (writes, started) = (count + count / 20, Instant::now());
    let fill = async |id| {
        let mut writer = Writer::new(&lab, id)?;
        for number in (id..writes).step_by(CLIENTS) {
            writer.write(number % count, HANG_TIMEOUT).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..CLIENTS).map(&fill)).await?;
    progress(format!("wrote {count} resources in {:.0?}", started.elapsed()));
    wait_healthy(&lab, "global").await?;
    let store = async |node, name| metric(&lab, node, &format!("higuma_store_{name}")).await;
    poll(100, "every log is compacted", async || {
        for node in GLOBALS {
            ensure!(store(node, "raft_purged_index").await? > 0.0 || count < 100_000, "{node}");
        }
        Ok(())
    })
    .await?;
    let mib = |node, field| anyhow::Ok(memory(lab.pid(node)?, field)? / MIB);
    let largest =
        |field| GLOBALS.iter().try_fold(0.0, |max, node| mib(node, field).map(|m| m.max(max)));
    let (resident, peak) = (largest("VmRSS")?, largest("VmHWM")?);

    let expected = store("global-1", "resources").await?;
    let time_until_loaded = async |node, started: Instant| {
        let diagnostics = lab.local(node, port::DIAGNOSTICS)?;
        poll(10, "the node has all resources", async || {
            diagnostics.get("/ready").await?.ok()?;
            ensure!(store(node, "resources").await? == expected, "{node} is behind");
            Ok(started.elapsed())
        })
        .await
    };
    let mut restarts = Vec::new();
    for _ in 0..5 {
        stop_cleanly(&lab, "global-2").await?;
        let started = Instant::now();
        lab.spawn("global-2").await?;
        restarts.push(time_until_loaded("global-2", started).await?);
        wait_healthy(&lab, "global").await?;
    }
    lab.start("global-4").await?;
    let address = format!("{}:{}", lab.address("global-4")?, port::RAFT);
    // The command times out if the new node is slow to create its files. Retries count as join time.
    let add = poll(100, "node 4 is added", async || {
        let result = lab.cli("cluster add 4 --address").args([&address]).ok().await;
        result.inspect_err(|error| progress(error))
    });
    let (_, join) = tokio::try_join!(add, time_until_loaded("global-4", Instant::now()))?;
    let snapshots = store("global-4", "snapshots_installed_total").await?;
    let rows = vec![
        ("resources: count", count as f64, None),
        ("resources: state size, MB", store("global-1", "state_bytes").await? / 1e6, None),
        ("resources: node memory, MiB", resident, None),
        ("resources: peak node memory, MiB", peak, None),
        ("resources: memory after a restart, MiB", mib("global-2", "VmRSS")?, None),
        ("resources: restart, p50, s", percentile(&restarts, 50) / 1e3, None),
        ("resources: restart, max, s", percentile(&restarts, 100) / 1e3, None),
        ("resources: new node catch-up, s", join.as_secs_f64(), None),
        ("resources: snapshots sent to the new node", snapshots, None),
    ];
    lab.finish().map(|()| rows)
}

async fn leaders(lab: Lab, args: &Args) -> Result<Vec<Row>> {
    let term = async || {
        let terms = GLOBALS.map(|node| metric(&lab, node, "higuma_store_raft_term"));
        anyhow::Ok(try_join_all(terms).await?.into_iter().fold(0.0, f64::max))
    };
    let (before, mut writer, mut builds) = (term().await?, Writer::new(&lab, 0)?, 0.0);
    let write = async {
        let started = Instant::now();
        while started.elapsed() < *args.time {
            writer.write(0, RETRY_TIMEOUT).await?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    let build = async {
        if args.build == "0" {
            return Ok(());
        }
        loop {
            builds += 1.0;
            let target = lab.dir().join("build");
            let mut cargo = lab.exec("global", "cargo").into_command()?;
            cargo.args(["build", "--workspace", "--all-targets", "--locked", "--target-dir"]);
            cargo.arg(&target).current_dir(".").stderr(Stdio::null());
            ensure!(cargo.status().await?.success(), "`cargo build` failed: fix it or set BUILD=0");
            tokio::fs::remove_dir_all(target).await?;
        }
    };
    tokio::select! {
        result = write => result?,
        Err(error) = build => return Err(error),
    }
    let loadavg = std::fs::read_to_string("/proc/loadavg")?;
    let rows = vec![
        ("leaders: term changes", term().await? - before, None),
        ("leaders: duration, s", args.time.as_secs_f64(), None),
        ("leaders: writes", writer.writes as f64, None),
        ("leaders: builds started", builds, None),
        ("leaders: load average", loadavg.split(' ').nth(1).unwrap_or_default().parse()?, None),
    ];
    lab.finish().map(|()| rows)
}
