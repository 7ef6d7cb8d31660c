//! The cost of a large mesh of transparent proxies, and the time until a new service can be called.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use higuma_e2e::dns_query;
use higuma_lab::{ALLOW_ALL, Lab, MTLS_MESH, Settings, Topology, Workload, port};
use serde_json::json;

use crate::process::memory;
use crate::report::{Report, Row, percentile, progress};
use crate::support::{apply, poll};
use crate::xds::{self, Case};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Numbers of proxies, services, and permitted services per proxy
    #[arg(long, env, value_name = "P,S,U", default_value = "2000,1000,10", value_parser = Case::parse)]
    case: Case,
    /// Number of new services
    #[arg(long, default_value = "100")]
    services: u16,
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let case = args.case.transparent();
    let mut rows = xds::scopes(case).await?;
    let (small, large) = (envoy_memory(case.only_permitted()).await?, envoy_memory(case).await?);
    rows.extend([
        ("Envoy's memory with only its permitted services, MB", small / 1e6, None),
        ("Envoy's memory in the whole mesh, relative to that", large / small, Some(1.2)),
    ]);
    rows.extend(first_calls(args.services).await?);
    report.measurements("transparent proxies", &rows);
    Ok(())
}

async fn resolve(lab: &Lab, name: &str) -> Result<std::net::IpAddr> {
    let response = dns_query(&lab.local("web", 53)?, name, "A").await?;
    response.addresses.first().copied().with_context(|| format!("{name} does not resolve"))
}

/// Returns the anonymous memory, in bytes, of a real Envoy among the Dataplanes of `case`.
async fn envoy_memory(case: Case) -> Result<f64> {
    progress(format!("starting an Envoy in {case:?}"));
    let web = Workload::new("web").service(&xds::service(0)).transparent();
    let topology = Topology::new().zone("east", 1).workload("east", web).spare();
    let lab = Lab::namespaces(topology.manifests(&[MTLS_MESH])).await?;
    let resources: Vec<_> = case.permissions().chain(case.dataplanes()).collect();
    apply(&lab, "east", &resources).await?;
    lab.start("web").await?;
    for service in case.upstreams_of(0) {
        poll(20, "the name resolves", async || resolve(&lab, &format!("{service}.mesh")).await)
            .await?;
    }
    let envoy = *lab.child_pids("web-dp")?.first().context("Envoy is not running")?;
    let bytes = memory(envoy, "RssAnon")?;
    lab.finish()?;
    Ok(bytes)
}

/// Starts proxies for new services in one zone, and times the first call by name from another.
async fn first_calls(services: u16) -> Result<[Row; 2]> {
    let tags = json!({"kuma.io/service": "{{ service }}", "kuma.io/protocol": "http"});
    let inbound = json!({"port": port::INBOUND, "serviceAddress": "$LOCAL", "servicePort": port::APP, "tags": tags});
    let document = json!({"type": "Dataplane", "mesh": "default", "name": "new",
        "networking": {"address": "$ADDRESS", "inbound": [inbound]}});
    let named = |name: &str| {
        Settings::new()
            .flag("--dataplane-var", format!("service={name}"))
            .flag("--drain-time", "1s")
    };
    let topology = Topology::new()
        .globals(3)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").transparent())
        .workload("west", Workload::new("new").dataplane(document))
        .configure("new-dp", named("first"));
    let lab = Lab::namespaces(topology.manifests(&[MTLS_MESH, ALLOW_ALL])).await?;
    let mut times = Vec::new();
    for name in (0..services).map(|number| format!("new-{number}")) {
        lab.stop("new-dp").await?;
        lab.configure("new-dp", named(&name))?;
        let started = Instant::now();
        lab.spawn("new-dp").await?;
        poll(10, "the first call succeeds", async || {
            let address = resolve(&lab, &format!("{name}.mesh")).await?;
            let instance =
                lab.network("web")?.endpoint((address, 80)).get("/").await?.instance()?;
            ensure!(instance == "new", "{instance} responded");
            Ok(())
        })
        .await?;
        times.push(started.elapsed());
    }
    lab.finish()?;
    Ok([
        (
            "new proxy started, to the first call from another zone, p50, ms",
            percentile(&times, 50),
            None,
        ),
        ("the same, p99, ms", percentile(&times, 99), Some(1_000.0)),
    ])
}
