//! The throughput of the agent's DNS proxy and of the zone's name server, compared with Unbound.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use higuma_e2e::dns_query;
use higuma_lab::{Lab, Topology, Workload, command, port};
use serde_json::{Value, json};

use crate::process::cpu_time;
use crate::report::{Report, at_least, progress};
use crate::support::{apply, median, poll};

const SERVICES: usize = 100;
const AGENT_PORT: u16 = 15_053;
const UNBOUND_PORT: u16 = 5_353;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of host names
    #[arg(long, default_value = "10000")]
    names: usize,
    /// Number of runs per server, of which the median counts
    #[arg(long, default_value = "3")]
    runs: usize,
    /// Duration of a run in seconds
    #[arg(long, default_value = "5")]
    seconds: u64,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;
    let name = |n: usize| format!("s-{}.v{}.mesh", n % SERVICES, n / SERVICES);
    let names: Vec<_> = (0..args.names).map(name).collect();
    apply(&lab, "east", &resources(args.names)).await?;
    let last = names.last().context("--names must not be 0")?;
    lab.write("queries", &names.iter().map(|name| format!("{name} A\n")).collect::<String>())?;
    lab.write("unbound.conf", &unbound_config(&names))?;
    let unbound = lab.exec("web", "unbound").args(["-d", "-c", "unbound.conf"]);
    let unbound = unbound.into_command()?.spawn()?;

    let (zone, web) = (lab.address("remote-east")?, Ipv4Addr::LOCALHOST);
    let servers = [
        ("Unbound", "web", (web, UNBOUND_PORT), unbound.id().context("unbound exited")?),
        ("agent", "web", (web, AGENT_PORT), lab.pid("web-dp")?),
        ("zone", "remote-east", (zone, port::DNS), lab.pid("remote-east")?),
    ];
    for (name, node, address, pid) in servers {
        progress(format!("waiting for {name} to resolve all names"));
        let server = lab.network(node)?.endpoint(address);
        for name in names.iter().chain([last]) {
            poll(200, "the name resolves", async || {
                ensure!(!dns_query(&server, name, "A").await?.addresses.is_empty(), "{name}");
                Ok(())
            })
            .await?;
        }
        command("taskset").args(["--all-tasks", "--pid", "1", &pid.to_string()]).ok().await?;
    }
    let mut results = [const { Vec::new() }; 3];
    for _ in 0..args.runs {
        for ((_, node, address, pid), results) in servers.iter().zip(&mut results) {
            let before = cpu_time(*pid)?;
            let rate = dnsperf(&lab, node, *address, args.seconds).await?;
            let cpu = cpu_time(*pid)?.saturating_sub(before);
            results.push((rate, cpu.div_duration_f64(Duration::from_secs(args.seconds)) / rate));
        }
    }
    let results = results.map(|runs| median(runs, |(rate, _)| *rate).unwrap_or_default());
    let rows = servers.iter().zip(results).map(|((name, ..), (rate, cpu))| {
        let ratio = at_least(rate / results[0].0, (*name == "agent").then_some(1.0));
        format!("{name}|{rate:.0}|{:.1}|{ratio}", cpu * 1e6)
    });
    report.table("server|queries per second|CPU per query, µs|relative to Unbound", rows);
    lab.finish()
}

/// Returns services, and VirtualOutbounds that give each of them many names.
fn resources(names: usize) -> Vec<Value> {
    let inbound = |n| json!({"port": 1000 + n, "tags": {"kuma.io/service": format!("s-{n}")}});
    let inbounds: Value = (0..SERVICES).map(inbound).collect();
    let networking = json!({"address": "192.0.2.1", "inbound": inbounds});
    let parameters = json!([{"name": "service", "tagKey": "kuma.io/service"}]);
    let outbounds = (0..names.div_ceil(SERVICES)).map(|n| {
        let host = format!("{{{{.service}}}}.v{n}.mesh");
        json!({"type": "VirtualOutbound", "name": format!("v{n}"),
            "selectors": [{"match": {"kuma.io/service": "*"}}],
            "conf": {"host": host, "port": "80", "parameters": parameters}})
    });
    outbounds
        .chain([json!({"type": "Dataplane", "name": "all", "networking": networking})])
        .collect()
}

fn unbound_config(names: &[String]) -> String {
    let record = |(name, n): (&String, u32)| {
        format!("  local-data: \"{name}. 30 A {}\"\n", Ipv4Addr::from((240 << 24) + n))
    };
    format!(
        "server:\n  interface: 127.0.0.1@{UNBOUND_PORT}\n  num-threads: 1\n  username: \"\"\n  \
         chroot: \"\"\n  directory: \"\"\n  pidfile: \"\"\n  use-syslog: no\n  verbosity: 0\n  \
         local-zone: \"mesh.\" static\n{}",
        names.iter().zip(1..).map(record).collect::<String>()
    )
}

/// Returns the queries per second, with the load generator on the second core.
async fn dnsperf(lab: &Lab, node: &str, (ip, port): (Ipv4Addr, u16), seconds: u64) -> Result<f64> {
    let args = format!("2 dnsperf -d queries -s {ip} -p {port} -l {seconds}");
    let output = lab.exec(node, "taskset").args(args.split(' ')).ok().await?.stdout;
    let field = |name: &str| {
        let value = output.lines().find_map(|line| line.trim().strip_prefix(name));
        value.map(str::trim).with_context(|| format!("{name} is missing in {output}"))
    };
    let codes = field("Response codes:")?;
    ensure!(codes.starts_with("NOERROR") && !codes.contains(','), "queries failed: {codes}");
    Ok(field("Queries per second:")?.parse()?)
}
