//! The latency and cost of xDS updates from one zone control plane to a fleet of fake Envoys.

mod fleet;
mod inspection;
mod policies;
mod scopes;

use std::num::NonZero;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use higuma_lab::{Lab, Settings, Topology};
use reqwest::Method;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use crate::process::{cpu_time, idle_cpu, memory};
use crate::report::{Report, Row, cell, millis, percentile, progress};
use crate::support::{Api, permission, send};
use fleet::Fleet;
pub(crate) use scopes::run as scopes;

const MESH: &str = "default";
const ZONE: &str = "east";
/// The cases with performance targets, and those that show scaling.
const CASES: [&str; 5] =
    ["100,10,3", "1000,100,3", "10000,1000,3", "1000,100,100", "10000,1000,100"];
/// Number of changes of each policy. It is small because each one may update every proxy.
const POLICY_CHANGES: u16 = 5;
/// The index of the service whose route changes.
const ROUTED_SERVICE: usize = 0;
/// File descriptors needed beyond one socket per proxy, including the control plane's reserve.
const EXTRA_FDS: u64 = 6_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of changes per measurement
    #[arg(long, default_value = "100")]
    changes: NonZero<u16>,
    /// Numbers of proxies, services, and upstream services per proxy; can be repeated
    #[arg(long, env, value_name = "P,S,U", default_values = CASES, value_parser = Case::parse)]
    case: Vec<Case>,
    /// Measure only the GUI's pages, `diagnose`, `plan` and traffic reports
    #[arg(long)]
    inspection_only: bool,
}

/// The size and connectivity of the simulated mesh.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case {
    proxies: usize,
    services: usize,
    /// Number of services that each proxy calls.
    upstreams: usize,
    /// Whether permissions decide what a proxy calls, instead of its outbounds.
    is_transparent: bool,
}

impl Case {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match text.split(',').map(str::parse).collect::<Result<Vec<_>, _>>().as_deref() {
            Ok(&[proxies, services @ 1..=usize::MAX, upstreams @ 1..=usize::MAX])
                if proxies >= services =>
            {
                Ok(Self { proxies, services, upstreams, is_transparent: false })
            }
            _ => bail!("expected PROXIES,SERVICES,UPSTREAMS with at least one proxy per service"),
        }
    }

    fn is_sparse(self) -> bool {
        self.upstreams < 10
    }

    /// Returns whether each proxy calls every service, in which case it declares no outbounds.
    fn calls_all(self) -> bool {
        self.upstreams >= self.services
    }

    fn callers_per_service(self) -> usize {
        if self.calls_all() { self.proxies } else { self.proxies / self.services * self.upstreams }
    }

    /// Returns the Dataplane of a proxy that provides service `id % services` and calls the next
    /// `outbounds` services.
    fn dataplane(self, id: usize, outbounds: usize) -> Value {
        let service = |offset: usize| service((id + offset) % self.services);
        let outbound = |n| json!({"port": 10_000 + n, "tags": {"kuma.io/service": service(n)}});
        let outbounds = if self.is_transparent { 0 } else { outbounds };
        let redirect = json!({"redirectPortInbound": 15_006, "redirectPortOutbound": 15_001});
        json!({"type": "Dataplane", "mesh": MESH, "name": format!("p-{id:05}"), "networking": {
            "transparentProxying": self.is_transparent.then_some(redirect),
            "address": format!("10.{}.{}.{}", id >> 14, (id >> 7) & 0x7f, (id & 0x7f) + 1),
            "inbound": [{
                "port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1",
                "tags": {"kuma.io/service": service(0), "kuma.io/protocol": "http"},
            }],
            "outbound": (1..=outbounds).map(outbound).collect::<Vec<_>>(),
        }})
    }
}

pub(crate) fn service(index: usize) -> String {
    format!("s-{index:04}")
}

struct CaseResult {
    case: Case,
    rows: Vec<Row>,
    /// Endpoint CPU time, endpoint latency and initial sync time, which are compared across cases.
    costs: [f64; 3],
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    raise_file_limit(args.case.iter().map(|case| case.proxies).max().unwrap_or(0))?;
    if args.inspection_only {
        return inspect(args, report).await;
    }
    let (mut header, mut results) = ("proxies, services, upstreams".to_owned(), Vec::new());
    for &case in &args.case {
        let title = format!("{}, {}, {}", case.proxies, case.services, case.upstreams);
        progress(format!("proxies, services, upstreams: {title}"));
        results.push(run_case(case, args.changes.get(), &results).await?);
        header += &format!("|{title}");
    }
    let labels = results.first().context("no cases")?.rows.iter().map(|row| row.0.to_owned());
    let rows = labels.enumerate().map(|(index, label)| {
        results.iter().fold(label, |line, result| line + "|" + &cell(&result.rows[index]))
    });
    report.table(&header, rows);

    results.retain(|result| result.case.is_sparse());
    let rows = results.iter().zip(results.iter().skip(1)).map(|(small, large)| {
        let (from, to) = (small.case.proxies as f64, large.case.proxies as f64);
        let [cpu, latency, sync] =
            [0, 1, 2].map(|i| (large.costs[i] / small.costs[i]).log(to / from));
        format!("{from} to {to} proxies|{cpu:.2}|{latency:.2}|{sync:.2}")
    });
    if results.len() > 1 {
        report.table("scaling exponent|endpoint CPU|endpoint latency|initial sync", rows);
    }
    inspect(args, report).await
}

/// Measures inspection with the largest sparse case.
async fn inspect(args: &Args, report: &mut Report) -> Result<()> {
    let sparse =
        args.case.iter().filter(|case| case.is_sparse() && case.services >= policies::SERVICES);
    let Some(&case) = sparse.max_by_key(|case| case.proxies) else { return Ok(()) };
    let rows = inspection::run(case).await?;
    let header = format!("inspection of {} proxies|result (target)", case.proxies);
    report.table(&header, rows.iter().map(|row| format!("{}|{}", row.0, cell(row))));
    Ok(())
}

fn raise_file_limit(proxies: usize) -> Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let needed = proxies as u64 + EXTRA_FDS;
    ensure!(maximum.is_none_or(|limit| limit >= needed), "raise `ulimit -Hn` to {needed}");
    Ok(())
}

async fn run_case(case: Case, changes: u16, earlier: &[CaseResult]) -> Result<CaseResult> {
    let settings =
        Settings::new().flag("--dataplane-auth", "required").flag("--state-quota", "4GiB");
    let lab = Lab::loopback(Topology::new().zone(ZONE, 1).configure(ZONE, settings)).await?;
    let (api, pid, fleet) = (Api::new(&lab, ZONE)?, lab.pid(ZONE)?, Fleet::new(&lab, case).await?);
    for policy in (0..case.services.min(policies::SERVICES)).flat_map(policies::for_service) {
        api.put(&policy).await?;
    }
    let baseline = unrelated_write_cpu(&api, pid, changes).await?;
    let empty = memory(pid, "VmRSS")?;

    let (started, envoys) = (Instant::now(), fleet.start());
    fleet.wait("all proxies have listeners", |now| now.configured == case.proxies).await?;
    let synced = fleet.wait_quiet().await?;
    let initial_sync = (synced.last_ack - started).as_secs_f64();
    let memory = (memory(pid, "VmRSS")? - empty) / case.proxies as f64 / 1e3;
    progress(format!("synced in {initial_sync:.1} s with {memory:.1} kB per proxy"));
    let unrelated_cpu = unrelated_write_cpu(&api, pid, changes).await?.saturating_sub(baseline);
    let unrelated_responses = fleet.counters()?.responses - synced.responses;
    let [latency, cpu, client_cpu] = endpoint_changes(&api, pid, &fleet, changes).await?;
    let (route, extra_resources) = route_changes(&api, &fleet).await?;
    let policy = mesh_wide_changes(&api, &fleet).await?;
    let (idle, peak) = (idle_cpu(pid).await?, crate::process::memory(pid, "VmHWM")? / 1e6);

    lab.kill(ZONE).await?;
    let started = Instant::now();
    lab.spawn(ZONE).await?;
    fleet.wait("the proxies disconnect", |now| now.configured <= case.proxies / 2).await?;
    fleet.wait("all proxies reconnect", |now| now.configured == case.proxies).await?;
    let restart = started.elapsed().as_secs_f64();
    drop(envoys);
    lab.finish()?;

    let smaller =
        earlier.iter().find(|r| (r.case.proxies, r.case.upstreams) == (1_000, case.upstreams));
    let size = (case.proxies, case.is_sparse());
    let (max_latency, max_cpu, max_memory) = match size {
        (1_000, false) => (Some(250.0), Some(100.0), None),
        (1_000, true) => (Some(50.0), Some(5.0), None),
        (10_000, true) => (Some(100.0), smaller.map(|result| 1.5 * result.costs[0]), Some(80.0)),
        (10_000, false) => (None, None, Some(120.0)),
        _ => (None, None, None),
    };
    let (dense, large) = (size == (1_000, false), size == (10_000, true));
    let rows = vec![
        ("endpoint added: last ACK, p99, ms", latency, max_latency),
        ("endpoint added: CPU, ms", cpu, max_cpu),
        ("endpoint added: client CPU, ms", client_cpu, None),
        ("unrelated write: extra CPU, ms", millis(unrelated_cpu), Some(1.0)),
        ("unrelated write: responses", unrelated_responses as f64, Some(0.0)),
        ("one service's route changes: last ACK, ms", millis(route), dense.then_some(250.0)),
        ("one service's route changes: other resources sent", extra_resources as f64, Some(0.0)),
        ("mesh-wide MeshTimeout: last ACK, ms", millis(policy), dense.then_some(1_000.0)),
        ("initial sync, s", initial_sync, large.then_some(60.0)),
        ("initial sync: sent, MB", synced.bytes as f64 / 1e6, None),
        ("reconnect after restart, s", restart, large.then_some(20.0)),
        ("memory per proxy, kB", memory, max_memory),
        ("memory without proxies, MB", empty / 1e6, None),
        ("peak memory, MB", peak, (size == (1_000, true)).then_some(100.0)),
        ("idle CPU, % of a core", idle, large.then_some(5.0)),
    ];
    Ok(CaseResult { case, rows, costs: [cpu, latency, initial_sync] })
}

/// Returns the mean CPU time of a write that affects no proxy.
async fn unrelated_write_cpu(api: &Api, pid: u32, writes: u16) -> Result<Duration> {
    let before = cpu_time(pid)?;
    for service in (0..writes).map(|number| format!("unused-{number}")) {
        api.put(&permission(MESH, "unused", &service, &service)).await?;
    }
    Ok(cpu_time(pid)?.saturating_sub(before) / u32::from(writes))
}

/// Repeatedly adds and removes a service instance. Returns the additions' p99 latency and the mean
/// CPU times of the control plane and the clients, in milliseconds.
async fn endpoint_changes(api: &Api, pid: u32, fleet: &Fleet, changes: u16) -> Result<[f64; 3]> {
    let (case, own_pid) = (fleet.case, std::process::id());
    let (instance, callers) = (case.dataplane(case.proxies, 0), case.callers_per_service());
    let (mut latencies, mut cpu, mut client_cpu) = (Vec::new(), Duration::ZERO, Duration::ZERO);
    for _ in 0..changes {
        let (before, client_before) = (cpu_time(pid)?, cpu_time(own_pid)?);
        let expected = fleet.counters()?.responses + callers;
        api.put(&instance).await?;
        let committed = Instant::now();
        let added = fleet.wait("the endpoint is added", |now| now.responses >= expected).await?;
        latencies.push(added.last_ack.saturating_duration_since(committed));
        cpu += cpu_time(pid)?.saturating_sub(before);
        client_cpu += cpu_time(own_pid)?.saturating_sub(client_before);
        send(api.request(Method::DELETE, &instance)).await?;
        fleet
            .wait("the endpoint is removed", |now| now.responses >= added.responses + callers)
            .await?;
    }
    let mean = |total| millis(total) / f64::from(changes);
    Ok([percentile(&latencies, 99), mean(cpu), mean(client_cpu)])
}

/// Changes one service's MeshHTTPRoute repeatedly. Returns the longest time until the last ACK, and
/// the number of resources sent other than that route, once, to each caller.
async fn route_changes(api: &Api, fleet: &Fleet) -> Result<(Duration, usize)> {
    let (mut longest, mut extra) = (Duration::ZERO, 0);
    let callers = fleet.case.callers_per_service();
    for revision in 1..=POLICY_CHANGES {
        let before = fleet.start_round().await?;
        let started = Instant::now();
        api.put(&policies::route(ROUTED_SERVICE, revision)).await?;
        fleet.wait("all callers have the route", |now| now.routed >= callers).await?;
        let after = fleet.wait_quiet().await?;
        longest = longest.max(after.last_ack - started);
        extra += after.resources - before.resources - callers;
    }
    Ok((longest, extra))
}

/// Returns the longest time until the last ACK of a mesh-wide MeshTimeout change.
async fn mesh_wide_changes(api: &Api, fleet: &Fleet) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    for minutes in 1..=POLICY_CHANGES {
        let (started, expected) =
            (Instant::now(), fleet.counters()?.responses + fleet.case.proxies);
        api.put(&policies::mesh_wide_timeout(minutes)).await?;
        fleet.wait("all proxies have the policy", |now| now.responses >= expected).await?;
        longest = longest.max(fleet.wait_quiet().await?.last_ack - started);
    }
    Ok(longest)
}
