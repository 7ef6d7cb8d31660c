//! xDS benchmark driver. Each case measures baseline writes, initial sync, changes, idle cost and a
//! restart.

use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use crate::fleet::{Fleet, Topology};
use crate::measurements::{Measurements, print};
use crate::process::cpu_time;
use crate::zone::Zone;
use crate::{Args, output};

/// Default cases: those with performance targets, and those that show scaling.
const CASES: [[usize; 3]; 5] =
    [[100, 10, 3], [1_000, 100, 3], [10_000, 1_000, 3], [1_000, 100, 100], [10_000, 1_000, 100]];

/// Time without responses after which a change counts as fully propagated.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Duration of the idle CPU measurement.
const IDLE_PERIOD: Duration = Duration::from_secs(20);
/// Number of mesh-wide policy changes. It is small because each one updates every proxy.
const MESH_WIDE_CHANGES: u16 = 5;

/// File descriptors needed beyond one socket per proxy, including the control plane's reserve.
const EXTRA_FDS: u64 = 6_000;

/// A `--case` argument.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case(Topology);

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers: Result<Vec<usize>, _> = text.split(',').map(str::parse).collect();
        match numbers.as_deref() {
            Ok([proxies, services, upstreams])
                if *services > 0 && proxies >= services && *upstreams > 0 =>
            {
                Ok(Self(Topology { proxies: *proxies, services: *services, upstreams: *upstreams }))
            }
            _ => {
                Err("expected PROXIES,SERVICES,UPSTREAMS with at least as many proxies as services"
                    .to_owned())
            }
        }
    }
}

pub(crate) async fn run(args: &Args) -> anyhow::Result<()> {
    let all = CASES.map(|[proxies, services, upstreams]| Topology { proxies, services, upstreams });
    let chosen: Vec<Topology> = args.case.iter().map(|case| case.0).collect();
    // Any provider that is already installed works too.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let cases = if chosen.is_empty() { all.to_vec() } else { chosen };
    raise_fd_limit(cases.iter().map(|topology| topology.proxies).max().unwrap_or_default())?;
    let mut measured = Vec::new();
    for topology in cases {
        let dir = tempfile::Builder::new().prefix("bench-xds-").tempdir_in(&args.folder)?;
        let measurements = run_case(args, topology, dir.path()).await;
        let measurements = measurements.with_context(|| {
            let log = std::fs::read_to_string(dir.path().join("zone.log")).unwrap_or_default();
            let last: Vec<&str> = log.lines().rev().take(3).collect();
            format!("{topology:?}; last control plane log lines:\n{}", last.join("\n"))
        });
        measured.push(measurements?);
    }
    print(&measured);
    Ok(())
}

/// Raises the open file limit, since both processes hold one socket per proxy.
fn raise_fd_limit(proxies: usize) -> anyhow::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let needed = proxies as u64 + EXTRA_FDS;
    anyhow::ensure!(
        maximum.is_none_or(|maximum| maximum >= needed),
        "{proxies} proxies need {needed} open files, but the limit is {}; raise `ulimit -Hn`",
        maximum.unwrap_or_default()
    );
    Ok(())
}

async fn run_case(args: &Args, topology: Topology, dir: &Path) -> anyhow::Result<Measurements> {
    let Topology { proxies, services, upstreams } = topology;
    output::progress(format!("{proxies} proxies, {services} services, {upstreams} upstreams each"));
    let mut zone = Zone::start(&args.higuma, dir).await?;
    let mut measurements = Measurements::new(topology);
    let baseline = measure_unrelated_writes(&zone, args.changes).await?;
    let empty = zone.memory()?;

    let fleet = Fleet::new(topology, zone.xds_address(), zone.tls()?, zone.token().await?);
    let (checkpoint, started) = (fleet.checkpoint(), Instant::now());
    let _envoys = fleet.start();
    fleet.wait_served(proxies).await?;
    fleet.wait_quiet(checkpoint, QUIET_PERIOD).await;
    measurements.initial_sync = started.elapsed().saturating_sub(QUIET_PERIOD);
    measurements.sent_bytes = fleet.since(checkpoint).1;
    measurements.memory = zone.memory()?.saturating_sub(empty) / proxies as u64;
    output::progress(format!(
        "  initial sync took {:.1} s",
        measurements.initial_sync.as_secs_f64()
    ));

    let checkpoint = fleet.checkpoint();
    measurements.unrelated_cpu =
        measure_unrelated_writes(&zone, args.changes).await?.saturating_sub(baseline);
    measurements.unrelated_responses = fleet.since(checkpoint).0;
    measure_endpoint_changes(args.changes, &zone, &fleet, &mut measurements).await?;
    measurements.policy_latency = measure_mesh_wide_policy(&zone, &fleet).await?;

    let before = zone.cpu_time()?;
    tokio::time::sleep(IDLE_PERIOD).await;
    measurements.idle = (zone.cpu_time()? - before).as_secs_f64() / IDLE_PERIOD.as_secs_f64();

    let started = zone.restart()?;
    // Wait for the proxies to notice the disconnect first.
    fleet.wait_disconnected().await?;
    fleet.wait_served(proxies).await?;
    measurements.restart_time = started.elapsed();
    Ok(measurements)
}

/// Returns the mean CPU time of a write that affects no proxy.
async fn measure_unrelated_writes(zone: &Zone, writes: u16) -> anyhow::Result<Duration> {
    let before = zone.cpu_time()?;
    for number in 0..writes {
        let no_service = json!([{"match": {"kuma.io/service": format!("nobody-{number}")}}]);
        let permission = json!({"type": "TrafficPermission", "name": "nobody", "sources": no_service,
            "destinations": no_service});
        zone.put("traffic-permissions", &permission).await?;
    }
    Ok((zone.cpu_time()? - before) / u32::from(writes))
}

/// Repeatedly adds and removes a service instance, and measures the additions.
async fn measure_endpoint_changes(
    changes: u16,
    zone: &Zone,
    fleet: &Fleet,
    measurements: &mut Measurements,
) -> anyhow::Result<()> {
    let callers = fleet.topology.callers_per_service();
    let instance = json!({"type": "Dataplane", "name": "joins", "networking": {
        "address": "10.255.0.1",
        "inbound": [{"port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": "s-0007", "kuma.io/protocol": "http"}}],
    }});
    let pid = std::process::id();
    for _ in 0..changes {
        let (before, clients) = (zone.cpu_time()?, cpu_time(pid)?);
        let sent = fleet.checkpoint();
        zone.put("dataplanes", &instance).await?;
        let committed = fleet.checkpoint().since(sent);
        measurements.endpoint_latencies.push(fleet.wait_responses(committed, callers).await?);
        measurements.endpoint_cpu += zone.cpu_time()? - before;
        measurements.clients_cpu += cpu_time(pid)? - clients;
        let removed = fleet.checkpoint();
        zone.delete("dataplanes", &instance).await?;
        fleet.wait_responses(removed, callers).await?;
    }
    Ok(())
}

/// Measures mesh-wide MeshTimeout changes. Returns `None` if the binary does not support them.
async fn measure_mesh_wide_policy(zone: &Zone, fleet: &Fleet) -> anyhow::Result<Option<Duration>> {
    let mut longest = None;
    for number in 1..=MESH_WIDE_CHANGES {
        let timeout = json!({"type": "MeshTimeout", "name": "all", "spec": {"to": [
            {"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": format!("{number}m")}}},
        ]}});
        let checkpoint = fleet.checkpoint();
        match zone.put("meshtimeouts", &timeout).await {
            Ok(()) => {}
            Err(error) if longest.is_none() => {
                output::progress(format!("  no MeshTimeout: {error:.100}"));
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
        fleet.wait_responses(checkpoint, fleet.topology.proxies).await?;
        longest = longest.max(Some(fleet.wait_quiet(checkpoint, QUIET_PERIOD).await));
    }
    Ok(longest)
}
