//! KDS propagation latency and the load that zones put on a single global node. Two zones run real
//! control planes; the others are in-process clients.

mod zone;

use std::io::Write as _;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use higuma_lab::{HANG_TIMEOUT, Lab, Loopback, Settings, Topology, port};
use higuma_testkit::{AdsClient, AdsStream};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::process::{cpu_time, idle_cpu, memory};
use crate::report::{Report, Row, millis, percentile, progress};
use crate::support::{Api, client_tls, failovers, permission, poll};
use zone::Zone;

/// Each mesh is followed by 99 policies in the numbering of resources.
const RESOURCES_PER_MESH: usize = 100;
const WRITERS: usize = 32;
/// Number of changes made while a zone is disconnected.
const MISSED_CHANGES: usize = 1_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of simulated zones
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=900))]
    zones: u16,
    /// Number of changes per measurement
    #[arg(long, default_value = "100")]
    changes: NonZero<u16>,
    /// Number of resources synced to all zones
    #[arg(long, default_value_t = 5_000)]
    shared: usize,
    /// Number of resources in the reconnect, restart and failover tests
    #[arg(long, default_value_t = 50_000)]
    resources: usize,
    /// Number of leader kills in the replicated zone
    #[arg(long, default_value = "10")]
    kills: NonZero<u8>,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    ensure!((2..args.resources).contains(&args.shared), "expected 1 < --shared < --resources");
    let topology = Topology::new()
        .globals(1)
        .zone("single", 1)
        .zone("replicated", 3)
        .configure("*", Settings::new().flag("--state-quota", "4GiB"))
        .configure(
            "remote",
            Settings::new().flag("--dataplane-auth", "none").without("--token-key"),
        );
    let lab = Lab::temporary(topology, Loopback::unique()?).await?;
    let names: Vec<_> = (0..args.zones).map(|n| format!("{}=127.0.0.1", zone::name(n))).collect();
    let generate = lab.cli("generate cluster-tls --cluster-name lab --out pki --zones");
    generate.args([names.join(",")]).ok().await?;
    lab.start("global").await?;
    let api = Api::new(&lab, "global")?;

    let mut rows = measure_fanout(args, &lab, &api).await?;
    rows.extend(measure_reconnect(args, &lab, &api).await?);
    rows.extend(measure_durable_sync(args, &lab, &api).await?);
    lab.start("replicated").await?;
    // Warm-up: a replica that serves one proxy has synced everything that proxies need.
    first_response(&lab, "replicated", 0).await?;
    let times = failovers(&lab, "replicated", args.kills.get().into(), async |round, survivors| {
        first_response(&lab, &survivors[0], round).await
    })
    .await?;
    rows.push(("zone failover, p50, ms", percentile(&times, 50), None));
    rows.push(("zone failover, max, ms", percentile(&times, 100), Some(2_000.0)));
    let Args { zones, shared, resources, .. } = args;
    report.measurements(&format!("{zones} zones; {shared}, then {resources} resources"), &rows);
    lab.finish()
}

/// Writes a mesh, or a policy labeled with `value`, and returns the committed version.
async fn write(api: &Api, number: usize, value: &str) -> Result<u64> {
    let (mesh, index) = (format!("m-{}", number / RESOURCES_PER_MESH), number % RESOURCES_PER_MESH);
    if index == 0 {
        return api.put(&json!({"type": "Mesh", "name": mesh})).await;
    }
    let mut policy = permission(&mesh, &format!("p-{index}"), "*", "*");
    policy["labels"] = json!({"value": value});
    api.put(&policy).await
}

/// Creates a range of resources and returns the last version.
async fn fill(api: &Api, numbers: Range<usize>) -> Result<u64> {
    let (meshes, policies) = numbers.partition::<Vec<_>, _>(|n| n % RESOURCES_PER_MESH == 0);
    let mut last = 0;
    for batch in [meshes, policies] {
        let writes = stream::iter(batch).map(|n| write(api, n, "0")).buffer_unordered(WRITERS);
        last = writes.try_fold(last, async |last, version| Ok(version.max(last))).await?;
    }
    Ok(last)
}

async fn measure_fanout(args: &Args, lab: &Lab, api: &Api) -> Result<Vec<Row>> {
    progress("fan-out to simulated zones");
    let (filled, pid) = (fill(api, 0..args.shared).await?, lab.pid("global")?);
    let zones = (0..args.zones).map(|n| Zone::new(lab, n)).collect::<Result<Vec<_>>>()?;
    let time_until = async |version| {
        let started = Instant::now();
        for zone in &zones {
            zone.wait_for(version).await?;
        }
        anyhow::Ok(started.elapsed())
    };
    let mut streams: JoinSet<_> = zones.iter().cloned().map(Zone::sync).collect();
    let initial_sync = time_until(filled).await?;
    let (memory, idle) = (memory(pid, "VmRSS")?, idle_cpu(pid).await?);
    let (mut latencies, before) = (Vec::new(), cpu_time(pid)?);
    for value in 1..=args.changes.get() {
        latencies.push(time_until(write(api, 1, &value.to_string()).await?).await?);
    }
    let cpu = cpu_time(pid)?.saturating_sub(before) / u32::from(args.changes.get());
    if let Some(result) = streams.try_join_next() {
        result?.context("zone stream failed")?;
    }
    Ok(vec![
        ("initial sync of all zones, ms", millis(initial_sync), None),
        ("global memory, MB", memory / 1e6, Some(1_000.0)),
        ("global idle CPU, % of a core", idle, Some(2.0)),
        ("commit to last zone ACK, p99, ms", percentile(&latencies, 99), Some(250.0)),
        ("global CPU per change, ms", millis(cpu), None),
    ])
}

async fn measure_reconnect(args: &Args, lab: &Lab, api: &Api) -> Result<Vec<Row>> {
    progress("zone reconnect");
    let (mut version, zone) = (fill(api, args.shared..args.resources).await?, Zone::new(lab, 0)?);
    let (full, unchanged) = (reconnect(&zone, version).await?, reconnect(&zone, version).await?);
    let policies = (0..).filter(|number| number % RESOURCES_PER_MESH != 0);
    for number in policies.take(MISSED_CHANGES.min(args.shared / 2)) {
        version = write(api, number, "missed").await?;
    }
    let changed = reconnect(&zone, version).await?;
    Ok(vec![
        ("full sync of one zone, ms", full.0, None),
        ("full sync of one zone, kB", full.1, None),
        ("reconnect after no changes, ms", unchanged.0, Some(100.0)),
        ("reconnect after no changes, kB", unchanged.1, Some(16.0)),
        ("reconnect after 1,000 changes, ms", changed.0, Some(1_000.0)),
        ("reconnect after 1,000 changes, kB", changed.1, None),
    ])
}

/// Connects a zone and returns the milliseconds and kilobytes needed to reach `version`.
async fn reconnect(zone: &Arc<Zone>, version: u64) -> Result<(f64, f64)> {
    let (started, before) = (Instant::now(), zone.received.load(Ordering::Relaxed));
    let mut position = zone.position.subscribe();
    let mut stream = JoinSet::from_iter([zone.clone().sync()]);
    // Even an up-to-date zone receives a commit message.
    timeout(HANG_TIMEOUT, position.changed()).await.context("the zone received no commit")??;
    zone.wait_for(version).await?;
    let (elapsed, bytes) = (started.elapsed(), zone.received.load(Ordering::Relaxed) - before);
    stream.shutdown().await;
    Ok((millis(elapsed), bytes as f64 / 1e3))
}

/// Measures the time from a write's response until a real zone has persisted it.
async fn measure_durable_sync(args: &Args, lab: &Lab, api: &Api) -> Result<Vec<Row>> {
    progress("durable sync to a real zone");
    lab.start("single").await?;
    let (zone, list) = (Api::new(lab, "single")?, "/meshes/m-0/traffic-permissions");
    // A synced policy's name has a hash suffix.
    let path = poll(20, "the first policy syncs", async || {
        let response = zone.get(list).await?;
        let mut items = response["items"].as_array().into_iter().flatten();
        let name = items.find_map(|item| item["name"].as_str().filter(|n| n.starts_with("p-1-")));
        Ok(format!("{list}/{}?consistency=stale", name.context("policy not found")?))
    })
    .await?;
    let mut latencies = Vec::new();
    for value in (1..=args.changes.get()).map(|number| number.to_string()) {
        write(api, 1, &value).await?;
        let committed = Instant::now();
        poll(0, "the change syncs", async || {
            ensure!(zone.get(&path).await?["labels"]["value"] == value, "the policy is stale");
            Ok(())
        })
        .await?;
        latencies.push(committed.elapsed());
    }
    lab.kill("single").await?;
    let started = Instant::now();
    lab.spawn("single").await?;
    first_response(lab, "single", 1).await?;
    let restart = started.elapsed();
    lab.kill("single").await?;
    let time_fsync = |_| {
        let mut file = std::fs::File::create(lab.dir().join("fsync"))?;
        file.write_all(&[1; 4096])?;
        let started = Instant::now();
        file.sync_data().map(|()| started.elapsed())
    };
    let fsync = percentile(&(0..50).map(time_fsync).collect::<Result<Vec<_>, _>>()?, 50);
    Ok(vec![
        (
            "commit to durable in a zone, p50, ms",
            percentile(&latencies, 50),
            Some(10.0 + 2.0 * fsync),
        ),
        ("commit to durable in a zone, p99, ms", percentile(&latencies, 99), None),
        ("zone restart to first xDS response, ms", millis(restart), Some(1_000.0)),
        ("fsync, ms", fsync, None),
    ])
}

/// Retries until `node` sends an xDS response to a new proxy.
async fn first_response(lab: &Lab, node: &str, id: u16) -> Result<()> {
    let name = format!("proxy-{id}");
    let document = json!({"type": "Dataplane", "mesh": "m-0", "name": name, "networking": {
        "address": format!("10.0.0.{id}"),
        "inbound": [{
            "port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": "first"},
        }],
    }});
    let metadata = [("dataplane.resource", document.to_string()), ("higuma.instance", name)];
    let endpoint = Endpoint::from_shared(format!("https://{}:{}", lab.address(node)?, port::ADS))?;
    let endpoint = endpoint.tls_config(client_tls(lab)?)?;
    poll(5, "a proxy gets a response", async || {
        let (channel, requests) = (endpoint.connect().await?, AdsClient::new(&metadata).connect());
        AdsStream::open(channel, None, requests).await?.receive().await.map(drop)
    })
    .await
}
