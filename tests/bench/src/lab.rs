//! End-to-end latencies of the demo topology with real Envoys, and the agent's memory usage.

use std::num::NonZero;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use higuma_lab::{ALLOW_ALL, Lab, MTLS_MESH, Settings, Topology, Workload, port};
use serde_json::json;

use crate::process::memory;
use crate::report::{Report, percentile};
use crate::support::{Api, failovers, permission, poll};

const AGENT_SERVICES: u16 = 100;
const AGENT_CHANGES: u16 = 10;
const MAX_AGENT_MB: f64 = 20.0;
const SYNCS: usize = 200;
/// The size of a log block that holds one change.
const SYNC_BYTES: usize = 4096;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of cold starts
    #[arg(long, env, default_value = "3")]
    starts: NonZero<u8>,
    /// Number of policy changes
    #[arg(long, env, default_value = "100")]
    changes: NonZero<u16>,
    /// Number of leader kills
    #[arg(long, env, default_value = "10")]
    kills: NonZero<u16>,
    /// Measure only the agent's memory
    #[arg(long)]
    agent_only: bool,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let mut starts = Vec::new();
    let mut lab = cold_start(&mut starts).await?;
    if !args.agent_only {
        for _ in 1..args.starts.get() {
            lab.finish()?;
            lab = cold_start(&mut starts).await?;
        }
        let (syncs, globals, mut changes) = (time_syncs(&lab)?, Api::globals(&lab)?, Vec::new());
        for number in 0..args.changes.get() {
            changes.push(change(&globals, number).await?);
        }
        let kills = failovers(&lab, "global", args.kills.get(), async |round, survivors| {
            let mut apis = [Api::new(&lab, &survivors[0])?, Api::new(&lab, &survivors[1])?];
            let mesh =
                json!({"type": "Mesh", "name": "failover", "labels": {"at": round.to_string()}});
            poll(5, "a write succeeds", async || {
                apis.rotate_left(1);
                apis[0].put(&mesh).await.map(drop)
            })
            .await
        })
        .await?;
        let rows = [
            ("cold start", starts, "max", 100),
            ("policy change", changes, "max", 100),
            ("failover", kills, "max", 100),
            ("fdatasync of 4 KiB", syncs, "p99", 99),
        ];
        let rows = rows.map(|(label, times, tail_name, percent)| {
            let (p50, tail) = (percentile(&times, 50), percentile(&times, percent));
            format!("{label}|{}|{p50:.1}|{tail:.1} ({tail_name})", times.len())
        });
        report.table("measurement|samples|p50 ms|tail ms", rows);
    }
    measure_agent(&lab, report).await?;
    lab.finish()
}

/// Starts a new lab and records the time until the first successful cross-zone request.
async fn cold_start(times: &mut Vec<Duration>) -> Result<Lab> {
    let started = Instant::now();
    // With explicit manifests, the lab does not wait for traffic on every route.
    let lab = Lab::loopback(Topology::demo(1).manifests(&[MTLS_MESH, ALLOW_ALL])).await?;
    let billing = lab.upstream("web", "billing")?;
    poll(5, "web reaches billing", async || billing.get("/").await?.ok()).await?;
    times.push(started.elapsed());
    Ok(lab)
}

/// Times appends to a zero-filled file, which is how the Raft log writes.
fn time_syncs(lab: &Lab) -> Result<Vec<Duration>> {
    let file = tempfile::NamedTempFile::new_in(lab.dir())?;
    let file = file.as_file();
    file.write_all_at(&vec![0; SYNC_BYTES * SYNCS], 0)?;
    file.sync_all()?;
    let append = |block| {
        let started = Instant::now();
        file.write_all_at(&[1; SYNC_BYTES], (block * SYNC_BYTES) as u64)?;
        file.sync_data()?;
        Ok(started.elapsed())
    };
    (0..SYNCS).map(append).collect()
}

/// Changes a policy of every proxy, and returns the time until it is reported as delivered.
async fn change(globals: &[Api], number: u16) -> Result<Duration> {
    let source = if number.is_multiple_of(2) { "web" } else { "*" };
    let (started, policy) = (Instant::now(), permission("default", "allow-all", source, "*"));
    let version = globals[usize::from(number) % globals.len()].put(&policy).await?;
    let mut pending = vec!["east", "west"];
    poll(5, "every Envoy has the change", async || {
        // Each zone reports to one global node, which learns of its progress first.
        for global in globals {
            let progress = global.get("/_progress").await?;
            pending.retain(|zone| progress["zones"][zone]["version"].as_u64() < Some(version));
        }
        ensure!(pending.is_empty(), "{pending:?} not at version {version}");
        Ok(started.elapsed())
    })
    .await
}

/// Measures an agent that provides and calls many services, after policy changes and scrapes.
async fn measure_agent(lab: &Lab, report: &mut Report) -> Result<()> {
    let backend = "{name: prometheus, type: prometheus, conf: {skipMTLS: true}}";
    let metrics = format!("metrics: {{enabledBackend: prometheus, backends: [{backend}]}}");
    lab.apply(&format!("{MTLS_MESH}{metrics}\n---\n{ALLOW_ALL}")).await?;
    let (mut inbound, mut outbound) = (Vec::new(), Vec::new());
    for n in 0..AGENT_SERVICES {
        let mut tags = json!({"kuma.io/service": format!("service-{n}")});
        outbound.push(json!({"address": "$LOCAL", "port": 21_000 + n, "tags": tags}));
        tags["kuma.io/protocol"] = json!("http");
        inbound.push(json!({
            "port": 20_000 + n, "serviceAddress": "$LOCAL", "servicePort": port::APP, "tags": tags,
        }));
    }
    let document = json!({"type": "Dataplane", "mesh": "default", "name": "agent", "networking": {
        "address": "$ADDRESS", "inbound": inbound, "outbound": outbound,
    }});
    lab.add("east", Workload::new("agent").dataplane(document))?;
    lab.configure("agent-dp", Settings::new().flag("--state-dir", "agent-state"))?;
    lab.start("agent").await?;
    for n in 0..AGENT_SERVICES {
        let outbound = lab.local("agent", 21_000 + n)?;
        poll(20, "every outbound responds", async || outbound.get("/").await?.ok()).await?;
    }
    let globals = Api::globals(lab)?;
    for number in 0..AGENT_CHANGES {
        change(&globals, number).await?;
        let scrape = lab.local("agent", 5670)?.get("/metrics").await?.ok()?;
        ensure!(scrape.body.contains("service-0"), "the scrape has no service metrics");
    }
    let cache = lab.dir().join("agent-state/config.bin");
    poll(20, "the agent caches its configuration", async || Ok(cache.metadata()?)).await?;
    let pid = lab.pid("agent-dp")?;
    let (peak, anonymous) = (memory(pid, "VmHWM")? / 1e6, memory(pid, "RssAnon")? / 1e6);
    let rows =
        [("peak resident, MB", peak, Some(MAX_AGENT_MB)), ("anonymous, MB", anonymous, None)];
    report.measurements("agent memory", &rows);
    report.failure = (peak >= MAX_AGENT_MB)
        .then(|| anyhow!("the agent used {peak:.1} MB, but the limit is {MAX_AGENT_MB} MB"));
    Ok(())
}
