//! What is measured, in this order: many zones and what they share, one zone that comes back, one zone that writes to its disk,
//! one zone that loses its leader.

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
use crate::{Arguments, output, proxy, replicas};

const IDLE: Duration = Duration::from_secs(20);
const PATIENCE: Duration = Duration::from_secs(120);
/// Changes while a zone is away.
const MISSED: usize = 1_000;
/// How often a zone of three loses its leader.
const LOSSES: u8 = 10;

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    // Another one may be installed already, which serves as well.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let folder = tempfile::Builder::new().prefix("bench-kds-").tempdir_in(&arguments.folder)?;
    let global = Global::start(&arguments.higuma, folder.path(), arguments.zones).await?;
    let (zones, shared) = (arguments.zones, arguments.shared);
    output::progress(format!("{zones} zones share {shared} resources"));
    let mut rows = many(arguments, &global).await?;
    output::progress(format!("one zone comes back to {} resources", arguments.resources));
    rows.extend(back(arguments, &global).await?);
    output::progress("a zone writes to its disk");
    rows.extend(durable(arguments, &global, folder.path()).await?);
    output::progress("a zone of three loses its leader");
    let mut losses = replicas::losses(&global, LOSSES).await?;
    let what = "a zone's leader killed: to a new proxy's first configuration, p50";
    rows.push(row(what, "ms", at(&mut losses, 50), None));
    rows.push(row("… the longest of 10", "ms", at(&mut losses, 100), Some(2_000.0)));
    goals::print(&format!("{zones} zones, {shared} shared resources"), rows);
    Ok(())
}

fn zone(global: &Global, number: u16) -> anyhow::Result<Arc<Zone>> {
    Ok(Arc::new(Zone {
        name: name(number),
        global: global.kds(),
        tls: global.tls(number)?,
        stands: watch::Sender::new(Position::default()),
        received: Arc::default(),
    }))
}

/// Waits until a zone has acknowledged a version.
async fn has(zone: &Zone, version: u64) -> anyhow::Result<Instant> {
    let mut stands = zone.stands.subscribe();
    let there = stands.wait_for(|stands| stands.version >= version);
    let there = tokio::time::timeout(PATIENCE, there).await;
    there.with_context(|| format!("{} does not get version {version}", zone.name))??;
    Ok(Instant::now())
}

async fn many(arguments: &Arguments, global: &Global) -> anyhow::Result<Vec<Row>> {
    let filled = global.fill(0, arguments.shared).await?;
    let zones: Vec<_> =
        (0..arguments.zones).map(|number| zone(global, number)).collect::<Result<_, _>>()?;
    let mut streams = JoinSet::new();
    let began = Instant::now();
    for zone in &zones {
        let zone = zone.clone();
        streams.spawn(async move { zone.follow().await });
    }
    for zone in &zones {
        has(zone, filled).await?;
    }
    let joined = began.elapsed();
    let memory = global.memory()?;

    let before = global.processor_time()?;
    tokio::time::sleep(IDLE).await;
    let idle = (global.processor_time()? - before).as_secs_f64() / IDLE.as_secs_f64();

    let (mut took, before) = (Vec::new(), global.processor_time()?);
    for value in 1..=u64::from(arguments.changes) {
        let written = global.change(0, value).await?;
        let mut last = written.at;
        for zone in &zones {
            last = last.max(has(zone, written.version).await?);
        }
        took.push(last - written.at);
    }
    let cpu = (global.processor_time()? - before) / u32::from(arguments.changes);
    if let Some(ended) = streams.try_join_next() {
        ended?.context("a zone's stream ended")?;
    }
    Ok(vec![
        row("all zones join at once", "ms", millis(joined), None),
        row("the global's memory", "MB", memory as f64 / 1e6, Some(1_000.0)),
        row("the global idle: of a core", "%", idle * 100.0, Some(2.0)),
        row("a change: commit to the last zone's ACK, p99", "ms", at(&mut took, 99), Some(250.0)),
        row("… CPU of the global", "ms", millis(cpu), None),
    ])
}

/// A zone that stands at the newest version goes and comes back, without changes and with many.
async fn back(arguments: &Arguments, global: &Global) -> anyhow::Result<Vec<Row>> {
    let filled = global.fill(arguments.shared, arguments.resources).await?;
    let zone = zone(global, 0)?;
    let (list, all) = comes_back(&zone, filled).await?;
    let (nothing, idle_bytes) = comes_back(&zone, filled).await?;
    let mut version = 0;
    for policy in 0..MISSED.min(arguments.shared / 2) {
        version = global.change(policy, 1 << 32).await?.version;
    }
    let (changed, bytes) = comes_back(&zone, version).await?;
    Ok(vec![
        row("the first list of all resources", "ms", millis(list), None),
        row("… received", "kB", all as f64 / 1e3, None),
        row("back after no change", "ms", millis(nothing), Some(100.0)),
        row("… received", "kB", idle_bytes as f64 / 1e3, Some(16.0)),
        row("back after 1,000 changes", "ms", millis(changed), Some(1_000.0)),
        row("… received", "kB", bytes as f64 / 1e3, None),
    ])
}

/// How long it takes from the connection until the zone has a version, and what came for that.
async fn comes_back(zone: &Arc<Zone>, version: u64) -> anyhow::Result<(Duration, u64)> {
    let (began, before) = (Instant::now(), zone.received.load(Ordering::Relaxed));
    // A zone that has it already hears that it has.
    let mut stands = zone.stands.subscribe();
    stands.mark_unchanged();
    let mut stream = JoinSet::new();
    let following = zone.clone();
    stream.spawn(async move { following.follow().await });
    let told = async {
        loop {
            stands.changed().await?;
            if stands.borrow_and_update().version >= version {
                return anyhow::Ok(());
            }
        }
    };
    tokio::time::timeout(PATIENCE, told).await.context("the zone gets nothing")??;
    Ok((began.elapsed(), zone.received.load(Ordering::Relaxed) - before))
}

/// From the answer to a write until a real zone has it on its disk.
async fn durable(
    arguments: &Arguments,
    global: &Global,
    folder: &Path,
) -> anyhow::Result<Vec<Row>> {
    let mut remote = global.remote().await?;
    let policy = remote.first().await?;
    let mut took = Vec::new();
    for number in 1..=u64::from(arguments.changes) {
        let value = (2 << 32) | number;
        let written = global.change(0, value).await?;
        took.push(remote.has(&policy, value).await?.saturating_duration_since(written.at));
    }
    let began = remote.start()?;
    let first = proxy::answered(remote.proxies(), &global.tls(0)?, 1).await?;
    let mut syncs = (0..50).map(|_| sync(folder)).collect::<anyhow::Result<Vec<_>>>()?;
    let sync = at(&mut syncs, 50);
    Ok(vec![
        row("commit to durable in a zone, p50", "ms", at(&mut took, 50), Some(10.0 + 2.0 * sync)),
        row("… p99", "ms", at(&mut took, 99), None),
        row(
            "a zone's start with all resources: first xDS answer",
            "ms",
            millis(first - began),
            Some(1_000.0),
        ),
        row("an fsync here", "ms", sync, None),
    ])
}

fn sync(folder: &Path) -> anyhow::Result<Duration> {
    let mut file = File::create(folder.join("synced"))?;
    file.write_all(&[1; 4096])?;
    let began = Instant::now();
    file.sync_data()?;
    Ok(began.elapsed())
}

/// A percentile, in milliseconds.
fn at(times: &mut [Duration], percent: usize) -> f64 {
    times.sort();
    let at = (times.len() * percent).div_ceil(100).saturating_sub(1);
    times.get(at).copied().map_or(0.0, millis)
}
