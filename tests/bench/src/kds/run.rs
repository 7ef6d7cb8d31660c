//! KDS benchmark scenarios: fan-out to many zones, reconnect, durable sync and zone leader
//! failover.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::global::{Global, name};
use crate::goals::{self, Row, millis, row};
use crate::zone::{Position, Zone};
use crate::{Args, output, proxy, replicas};

const IDLE_PERIOD: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(120);
/// Number of changes made while a zone is disconnected.
const MISSED_CHANGES: usize = 1_000;
/// Number of leader kills in the replicated zone.
const FAILOVERS: u8 = 10;

pub(crate) async fn run(args: &Args) -> anyhow::Result<()> {
    // Any provider that is already installed works too.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let dir = tempfile::Builder::new().prefix("bench-kds-").tempdir_in(&args.folder)?;
    let global = Global::start(&args.higuma, dir.path(), args.zones).await?;
    let (zones, shared) = (args.zones, args.shared);
    output::progress(format!("{zones} zones share {shared} resources"));
    let mut rows = measure_fanout(args, &global).await?;
    output::progress(format!("zone reconnect with {} resources", args.resources));
    rows.extend(measure_reconnect(args, &global).await?);
    output::progress("durable sync to a zone");
    rows.extend(measure_durable_sync(args, &global, dir.path()).await?);
    output::progress("zone leader failover");
    let mut failovers = replicas::failovers(&global, FAILOVERS).await?;
    let label = "zone leader kill to a new proxy's first config, p50";
    rows.push(row(label, "ms", percentile_ms(&mut failovers, 50), None));
    rows.push(row("… max of 10", "ms", percentile_ms(&mut failovers, 100), Some(2_000.0)));
    goals::print(&format!("{zones} zones, {shared} shared resources"), rows);
    Ok(())
}

fn zone(global: &Global, number: u16) -> anyhow::Result<Arc<Zone>> {
    Ok(Arc::new(Zone {
        name: name(number),
        global: global.kds(),
        tls: global.tls(number)?,
        position: watch::Sender::new(Position::default()),
        received: Arc::default(),
    }))
}

/// Waits until a zone has acknowledged a version.
async fn wait_for_version(zone: &Zone, version: u64) -> anyhow::Result<Instant> {
    let mut position = zone.position.subscribe();
    let reached = position.wait_for(|position| position.version >= version);
    let reached = tokio::time::timeout(TIMEOUT, reached).await;
    reached.with_context(|| {
        format!("timed out waiting for {} to reach version {version}", zone.name)
    })??;
    Ok(Instant::now())
}

async fn measure_fanout(args: &Args, global: &Global) -> anyhow::Result<Vec<Row>> {
    let filled = global.fill(0, args.shared).await?;
    let zones: Vec<_> =
        (0..args.zones).map(|number| zone(global, number)).collect::<Result<_, _>>()?;
    let mut streams = JoinSet::new();
    let started = Instant::now();
    for zone in &zones {
        let zone = zone.clone();
        streams.spawn(async move { zone.sync().await });
    }
    for zone in &zones {
        wait_for_version(zone, filled).await?;
    }
    let joined = started.elapsed();
    let memory = global.memory()?;

    let before = global.cpu_time()?;
    tokio::time::sleep(IDLE_PERIOD).await;
    let idle = (global.cpu_time()? - before).as_secs_f64() / IDLE_PERIOD.as_secs_f64();

    let (mut latencies, before) = (Vec::new(), global.cpu_time()?);
    for value in 1..=u64::from(args.changes) {
        let written = global.change(0, value).await?;
        let mut last = written.at;
        for zone in &zones {
            last = last.max(wait_for_version(zone, written.version).await?);
        }
        latencies.push(last - written.at);
    }
    let cpu = (global.cpu_time()? - before) / u32::from(args.changes);
    if let Some(result) = streams.try_join_next() {
        result?.context("zone stream failed")?;
    }
    Ok(vec![
        row("initial sync of all zones", "ms", millis(joined), None),
        row("global memory", "MB", memory as f64 / 1e6, Some(1_000.0)),
        row("global idle CPU (one core)", "%", idle * 100.0, Some(2.0)),
        row("commit to last zone ACK, p99", "ms", percentile_ms(&mut latencies, 99), Some(250.0)),
        row("… global CPU per change", "ms", millis(cpu), None),
    ])
}

/// Measures the reconnect of a synced zone after no changes and after many.
async fn measure_reconnect(args: &Args, global: &Global) -> anyhow::Result<Vec<Row>> {
    let filled = global.fill(args.shared, args.resources).await?;
    let zone = zone(global, 0)?;
    let (list, list_bytes) = reconnect(&zone, filled).await?;
    let (unchanged, idle_bytes) = reconnect(&zone, filled).await?;
    let mut version = 0;
    for policy in 0..MISSED_CHANGES.min(args.shared / 2) {
        version = global.change(policy, 1 << 32).await?.version;
    }
    let (changed, bytes) = reconnect(&zone, version).await?;
    Ok(vec![
        row("initial full sync", "ms", millis(list), None),
        row("… received", "kB", list_bytes as f64 / 1e3, None),
        row("reconnect after no changes", "ms", millis(unchanged), Some(100.0)),
        row("… received", "kB", idle_bytes as f64 / 1e3, Some(16.0)),
        row("reconnect after 1,000 changes", "ms", millis(changed), Some(1_000.0)),
        row("… received", "kB", bytes as f64 / 1e3, None),
    ])
}

/// Connects a zone and returns the time and bytes needed to reach `version`.
async fn reconnect(zone: &Arc<Zone>, version: u64) -> anyhow::Result<(Duration, u64)> {
    let (started, before) = (Instant::now(), zone.received.load(Ordering::Relaxed));
    // An up-to-date zone still receives a mark.
    let mut position = zone.position.subscribe();
    position.mark_unchanged();
    let mut stream = JoinSet::new();
    let client = zone.clone();
    stream.spawn(async move { client.sync().await });
    let synced = async {
        loop {
            position.changed().await?;
            if position.borrow_and_update().version >= version {
                return anyhow::Ok(());
            }
        }
    };
    tokio::time::timeout(TIMEOUT, synced)
        .await
        .context("timed out waiting for the zone to sync")??;
    Ok((started.elapsed(), zone.received.load(Ordering::Relaxed) - before))
}

/// Measures the time from a write's response until a real zone has persisted it.
async fn measure_durable_sync(
    args: &Args,
    global: &Global,
    dir: &Path,
) -> anyhow::Result<Vec<Row>> {
    let mut remote = global.remote().await?;
    let policy = remote.first_policy_url().await?;
    let mut latencies = Vec::new();
    for number in 1..=u64::from(args.changes) {
        let value = (2 << 32) | number;
        let written = global.change(0, value).await?;
        latencies.push(
            remote.wait_for_value(&policy, value).await?.saturating_duration_since(written.at),
        );
    }
    let started = remote.start()?;
    let first = proxy::first_response(remote.xds_address(), &global.tls(0)?, 1).await?;
    let mut syncs = (0..50).map(|_| time_fsync(dir)).collect::<anyhow::Result<Vec<_>>>()?;
    let sync = percentile_ms(&mut syncs, 50);
    Ok(vec![
        row(
            "commit to durable in a zone, p50",
            "ms",
            percentile_ms(&mut latencies, 50),
            Some(10.0 + 2.0 * sync),
        ),
        row("… p99", "ms", percentile_ms(&mut latencies, 99), None),
        row("zone restart to first xDS response", "ms", millis(first - started), Some(1_000.0)),
        row("local fsync", "ms", sync, None),
    ])
}

fn time_fsync(dir: &Path) -> anyhow::Result<Duration> {
    let mut file = File::create(dir.join("synced"))?;
    file.write_all(&[1; 4096])?;
    let started = Instant::now();
    file.sync_data()?;
    Ok(started.elapsed())
}

fn percentile_ms(times: &mut [Duration], percent: usize) -> f64 {
    times.sort();
    let index = (times.len() * percent).div_ceil(100).saturating_sub(1);
    times.get(index).copied().map_or(0.0, millis)
}
