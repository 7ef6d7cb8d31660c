//! What a zone and a namespace cost others when they are at their limits and change constantly.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{ALLOW_ALL, Endpoint, Lab, MTLS_MESH, Topology, Workload};
use rustix::process::{Pid, setpriority_process};
use serde_json::{Value, json};

use crate::process::{memory, total_cpu_time};
use crate::report::{Report, percentile, progress};
use crate::support::{permission, poll};

const MAX_SLOWDOWN: f64 = 2.0;
const MAX_ENVOY_GROWTH_MB: f64 = 25.0;

/// Spreads the measured changes over the tenants' cycles.
const CHANGE_INTERVAL: Duration = Duration::from_millis(237);
const INBOUNDS_PER_PROXY: usize = 100;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of policy changes per measurement
    #[arg(long, default_value = "200")]
    changes: u16,
}

/// An owner that fills its default quotas with services and producer routes.
struct Tenant {
    node: &'static str,
    mesh: &'static str,
    services: usize,
    routes: usize,
    rules_per_route: usize,
    change_interval: Duration,
}

/// Without Kubernetes, nothing else limits its rate.
const NAMESPACE: Tenant = Tenant {
    node: "remote-east",
    mesh: "default",
    services: 100,
    routes: 100,
    rules_per_route: 56,
    change_interval: Duration::from_millis(100),
};

/// Its services fill the list of its ingress. It changes faster than the global accepts.
const ZONE: Tenant = Tenant {
    node: "remote-north",
    mesh: "tenant",
    services: 3_500,
    routes: 1_700,
    rules_per_route: 128,
    change_interval: Duration::from_millis(25),
};

impl Tenant {
    fn service(number: usize) -> String {
        format!("s{number}_evil_svc_80")
    }

    fn dataplane(&self, number: usize, revision: usize) -> Value {
        let inbounds = (0..INBOUNDS_PER_PROXY).map(|index| {
            let service = Self::service(number * INBOUNDS_PER_PROXY + index);
            let version = format!("v{}", revision % 2);
            let tags =
                json!({"kuma.io/service": service, "kuma.io/protocol": "http", "version": version});
            json!({"port": 1000 + index, "servicePort": 80, "tags": tags})
        });
        json!({
            "type": "Dataplane", "mesh": self.mesh, "name": format!("pod-{number}.evil"),
            "labels": {"k8s.kuma.io/namespace": "evil", "higuma.io/starting": "false"},
            "networking": {"address": format!("192.0.2.{}", number + 1), "inbound": Value::from_iter(inbounds)},
        })
    }

    fn route(&self, number: usize, revision: usize) -> Value {
        let rules = (0..self.rules_per_route).map(|rule| {
            let path = json!({"type": "Exact", "value": format!("/{revision}/{rule}")});
            json!({"matches": [{"path": path}], "default": {}})
        });
        let target = json!({"kind": "MeshService", "name": Self::service(number)});
        json!({
            "type": "MeshHTTPRoute", "mesh": self.mesh, "name": format!("route-{number}.evil"),
            "labels": {"k8s.kuma.io/namespace": "evil"},
            "spec": {"to": [{"targetRef": target, "rules": Value::from_iter(rules)}]},
        })
    }

    async fn fill(&self, lab: &Lab) -> Result<()> {
        let proxies =
            (0..self.services / INBOUNDS_PER_PROXY).map(|number| self.dataplane(number, 0));
        let routes = (0..self.routes).map(|number| self.route(number, 0));
        for chunk in Vec::from_iter(proxies.chain(routes)).chunks(50) {
            put(&lab.rest(self.node)?, chunk).await?;
        }
        Ok(())
    }

    /// Rewrites the routes, and with every tenth change a proxy.
    async fn change_constantly(&self, lab: &Lab) -> Result<Infallible> {
        let api = lab.rest(self.node)?;
        let proxies = self.services / INBOUNDS_PER_PROXY;
        let mut ticks = higuma_e2e::ticker(self.change_interval);
        let mut revision = 0;
        loop {
            ticks.tick().await;
            revision += 1;
            let round = revision / 10;
            let resource = match revision % 10 {
                0 => self.dataplane(round % proxies, 1 + round / proxies),
                _ => self.route(revision % self.routes, revision),
            };
            put(&api, &[resource]).await?;
        }
    }
}

pub(crate) async fn run(args: &Args, report: &mut Report) -> Result<()> {
    let lab = start().await?;
    let envoy = *lab.child_pids("bystander-dp")?.first().context("the bystander has no Envoy")?;

    progress("changing a policy without the tenants");
    let quiet = time_changes(&lab, args.changes).await?;
    let envoy_before = memory(envoy, "VmRSS")?;

    progress("filling the quotas");
    NAMESPACE.fill(&lab).await?;
    ZONE.fill(&lab).await?;
    wait_until_delivered(&lab).await?;
    let envoy_filled = memory(envoy, "VmRSS")?;

    progress("changing a policy while the tenants change theirs");
    let east = [lab.pid("remote-east")?];
    let cpu_before = total_cpu_time(&east)?;
    let started = Instant::now();
    let busy = tokio::select! {
        times = time_changes(&lab, args.changes) => times?,
        failure = NAMESPACE.change_constantly(&lab) => match failure? {},
        failure = ZONE.change_constantly(&lab) => match failure? {},
    };
    let cpu = (total_cpu_time(&east)? - cpu_before).div_duration_f64(started.elapsed());

    let growth = |bytes: f64| (bytes - envoy_before) / 1e6;
    let slowdown = percentile(&busy, 50) / percentile(&quiet, 50);
    let rows = [
        ("policy change without the tenants, median, ms", percentile(&quiet, 50), None),
        ("policy change with them, median, ms", percentile(&busy, 50), None),
        ("ratio of the medians", slowdown, Some(MAX_SLOWDOWN)),
        ("policy change without the tenants, p99, ms", percentile(&quiet, 99), None),
        ("policy change with them, p99, ms", percentile(&busy, 99), None),
        ("growth of the bystander's Envoy, MB", growth(envoy_filled), Some(MAX_ENVOY_GROWTH_MB)),
        (
            "the same after the changes, MB",
            growth(memory(envoy, "VmRSS")?),
            Some(MAX_ENVOY_GROWTH_MB),
        ),
        ("CPU use of the bystander's zone, % of a core", cpu * 100.0, None),
        ("peak memory of the bystander's zone, MB", memory(east[0], "VmHWM")? / 1e6, None),
    ];
    report.measurements("isolation", &rows);
    lab.finish()
}

async fn start() -> Result<Lab> {
    let in_mesh = |manifest: &str, mesh: &str| manifest.replace("default", mesh);
    let manifests = ["default", "other", "tenant"]
        .map(|mesh| format!("{}---\n{}", in_mesh(MTLS_MESH, mesh), in_mesh(ALLOW_ALL, mesh)));

    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("north", 1)
        .ingress("north")
        .workload("east", Workload::new("bystander").transparent())
        .workload("east", Workload::new("api").mesh("other").upstream("api"))
        .manifests(&manifests.each_ref().map(String::as_str));
    let lab = Lab::namespaces(topology).await?;
    lab.apply("{type: Zone, name: north, meshes: [tenant]}").await?;

    // A real zone would have its own machines.
    let mut pids = lab.child_pids("ingress-north")?;
    pids.extend([lab.pid("ingress-north")?, lab.pid("remote-north")?]);
    for pid in pids {
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?.file_name().to_string_lossy().parse()?;
            setpriority_process(Pid::from_raw(thread), 19)?;
        }
    }
    Ok(lab)
}

/// Writes resources. Unlike the pooled client of the other benchmarks, an endpoint can enter a namespace.
async fn put(api: &Endpoint, resources: &[Value]) -> Result<()> {
    let operations = resources.iter().map(|resource| json!({"put": resource}));
    let body = json!({"operations": Value::from_iter(operations)}).to_string();
    let request = http::Request::post("/_transactions").header("content-type", "application/json");
    api.http().await?.send(request.body(body)?).await?.ok().map(drop)
}

async fn wait_until_delivered(lab: &Lab) -> Result<()> {
    let east = lab.rest("remote-east")?;
    let last_service = Tenant::service(NAMESPACE.services - 1);
    poll(200, "the bystander and its zone have the tenants' resources", async || {
        let routes = east.get("/meshes/tenant/meshhttproutes?size=1").await?.json()?;
        ensure!(routes["total"] == ZONE.routes, "east has {} routes of north", routes["total"]);

        let clusters = lab.envoy_admin("bystander")?.get("/clusters").await?.body;
        ensure!(clusters.contains(&last_service), "the bystander lacks {last_service}");
        Ok(())
    })
    .await
}

/// Denies and allows a call in mesh `other`, and returns the times until each change affects the call.
async fn time_changes(lab: &Lab, changes: u16) -> Result<Vec<Duration>> {
    let global = lab.rest("global-1")?;
    let outbound = lab.upstream("api", "api")?;
    let mut ticks = higuma_e2e::ticker(CHANGE_INTERVAL);

    let mut times = Vec::new();
    for source in ["nobody", "*"].into_iter().cycle().take(usize::from(changes).next_multiple_of(2))
    {
        ticks.tick().await;
        let started = Instant::now();
        put(&global, &[permission("other", "allow-all", source, "*")]).await?;
        poll(1, "the change affects a call", async || {
            let status = outbound.get("/").await?.status;
            ensure!((status == 200) == (source == "*"), "the status is {status}");
            Ok(())
        })
        .await?;
        times.push(started.elapsed());
    }
    Ok(times)
}
