//! What is done in each case, in this order: writes without proxies, all join, changes, quiet, a restart.

use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use crate::figures::{Figures, print};
use crate::fleet::{Fleet, Plan};
use crate::process::processor_time;
use crate::zone::Zone;
use crate::{Arguments, output};

/// The cases of the project's goals, and those that show how cost grows.
const CASES: [[usize; 3]; 5] =
    [[100, 10, 3], [1_000, 100, 3], [10_000, 1_000, 3], [1_000, 100, 100], [10_000, 1_000, 100]];

/// After this without a response, a change has reached everybody.
const QUIET: Duration = Duration::from_secs(1);
/// How long idle proxies are looked at.
const IDLE: Duration = Duration::from_secs(20);
/// Policies for all are changed so often: each is much work for everybody.
const CHANGES_FOR_ALL: u16 = 5;

/// Files of a process beside a socket for each proxy, those that it keeps for others included.
const OTHER_FILES: u64 = 6_000;

/// One case, as a flag has it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case(Plan);

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers: Result<Vec<usize>, _> = text.split(',').map(str::parse).collect();
        match numbers.as_deref() {
            Ok([proxies, services, sees]) if *services > 0 && proxies >= services && *sees > 0 => {
                Ok(Self(Plan { proxies: *proxies, services: *services, sees: *sees }))
            }
            _ => Err("must be PROXIES,SERVICES,SEEN, with as many proxies as services at least"
                .to_owned()),
        }
    }
}

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let all = CASES.map(|[proxies, services, sees]| Plan { proxies, services, sees });
    let chosen: Vec<Plan> = arguments.case.iter().map(|case| case.0).collect();
    // Another one may be installed already, which serves as well.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let cases = if chosen.is_empty() { all.to_vec() } else { chosen };
    raise_files(cases.iter().map(|plan| plan.proxies).max().unwrap_or_default())?;
    let mut measured = Vec::new();
    for plan in cases {
        let folder = tempfile::Builder::new().prefix("bench-xds-").tempdir_in(&arguments.folder)?;
        let figures = case(arguments, plan, folder.path()).await;
        let figures = figures.with_context(|| {
            let log = std::fs::read_to_string(folder.path().join("zone.log")).unwrap_or_default();
            let last: Vec<&str> = log.lines().rev().take(3).collect();
            format!("{plan:?}; the control plane said last:\n{}", last.join("\n"))
        });
        measured.push(figures?);
    }
    print(&measured);
    Ok(())
}

/// Both processes hold a socket for each proxy.
fn raise_files(proxies: usize) -> anyhow::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let needed = proxies as u64 + OTHER_FILES;
    anyhow::ensure!(
        maximum.is_none_or(|maximum| maximum >= needed),
        "{proxies} proxies take {needed} open files, and a process may have {}: raise `ulimit -Hn`",
        maximum.unwrap_or_default()
    );
    Ok(())
}

async fn case(arguments: &Arguments, plan: Plan, folder: &Path) -> anyhow::Result<Figures> {
    let Plan { proxies, services, sees } = plan;
    output::progress(format!("{proxies} proxies of {services} services, each calls {sees}"));
    let mut zone = Zone::start(&arguments.higuma, folder).await?;
    let mut figures = Figures::new(plan);
    let alone = unconcerned(&zone, arguments.changes).await?;
    let empty = zone.memory()?;

    let fleet = Fleet::new(plan, zone.proxies(), zone.tls()?, zone.token().await?);
    let (mark, began) = (fleet.mark(), Instant::now());
    let _envoys = fleet.start();
    fleet.served(proxies).await?;
    fleet.settled(mark, QUIET).await;
    figures.joined = began.elapsed().saturating_sub(QUIET);
    figures.sent = fleet.since(mark).1;
    figures.memory = zone.memory()?.saturating_sub(empty) / proxies as u64;
    output::progress(format!("  all joined after {:.1} s", figures.joined.as_secs_f64()));

    let mark = fleet.mark();
    figures.unconcerned = unconcerned(&zone, arguments.changes).await?.saturating_sub(alone);
    figures.unconcerned_responses = fleet.since(mark).0;
    endpoints(arguments.changes, &zone, &fleet, &mut figures).await?;
    figures.timeout = for_all(&zone, &fleet).await?;

    let before = zone.processor_time()?;
    tokio::time::sleep(IDLE).await;
    figures.idle = (zone.processor_time()? - before).as_secs_f64() / IDLE.as_secs_f64();

    let began = zone.restart()?;
    // Each finds out first that its stream has ended.
    fleet.gone().await?;
    fleet.served(proxies).await?;
    figures.restarted = began.elapsed();
    Ok(figures)
}

/// The mean cost of a write that no proxy has to know of.
async fn unconcerned(zone: &Zone, writes: u16) -> anyhow::Result<Duration> {
    let before = zone.processor_time()?;
    for number in 0..writes {
        let nobody = json!([{"match": {"kuma.io/service": format!("nobody-{number}")}}]);
        let permission = json!({"type": "TrafficPermission", "name": "nobody", "sources": nobody,
            "destinations": nobody});
        zone.put("traffic-permissions", &permission).await?;
    }
    Ok((zone.processor_time()? - before) / u32::from(writes))
}

/// An instance joins a service, again and again; it leaves in between.
async fn endpoints(
    changes: u16,
    zone: &Zone,
    fleet: &Fleet,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let concerned = fleet.plan.concerned();
    let instance = json!({"type": "Dataplane", "name": "joins", "networking": {
        "address": "10.255.0.1",
        "inbound": [{"port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": "s-0007", "kuma.io/protocol": "http"}}],
    }});
    let own = std::process::id();
    for _ in 0..changes {
        let (before, clients) = (zone.processor_time()?, processor_time(own)?);
        let sent = fleet.mark();
        zone.put("dataplanes", &instance).await?;
        let answered = fleet.mark().since(sent);
        figures.endpoint.push(fleet.responses(answered, concerned).await?);
        figures.endpoint_cpu += zone.processor_time()? - before;
        figures.clients_cpu += processor_time(own)? - clients;
        let left = fleet.mark();
        zone.delete("dataplanes", &instance).await?;
        fleet.responses(left, concerned).await?;
    }
    Ok(())
}

/// A MeshTimeout for all outbounds changes; none where the program does not know it.
async fn for_all(zone: &Zone, fleet: &Fleet) -> anyhow::Result<Option<Duration>> {
    let mut longest = None;
    for number in 1..=CHANGES_FOR_ALL {
        let timeout = json!({"type": "MeshTimeout", "name": "all", "spec": {"to": [
            {"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": format!("{number}m")}}},
        ]}});
        let mark = fleet.mark();
        match zone.put("meshtimeouts", &timeout).await {
            Ok(()) => {}
            Err(why) if longest.is_none() => {
                output::progress(format!("  no MeshTimeout: {why:.100}"));
                return Ok(None);
            }
            Err(why) => return Err(why),
        }
        fleet.responses(mark, fleet.plan.proxies).await?;
        longest = longest.max(Some(fleet.settled(mark, QUIET).await));
    }
    Ok(longest)
}
