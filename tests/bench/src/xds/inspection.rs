//! The latency of the GUI's pages, `diagnose` and `plan` at the global control plane, and the cost of
//! traffic reports to a zone.

use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use higuma_api::query::TRAFFIC_INTERVAL;
use higuma_lab::{Lab, Settings, Topology, eventually};
use serde_json::{Value, json};

use super::fleet::Fleet;
use super::{Case, MESH, ZONE, policies, service};
use crate::process::idle_cpu;
use crate::report::{Row, millis};
use crate::support::{Api, send};

const GLOBAL: &str = "global-1";
const ROUNDS: u16 = 5;

/// The requests of each page, which a browser sends concurrently. `~` stands for the mesh's path.
const PAGES: [(&str, &[&str]); 10] = [
    ("overview, ms", &["/mesh-insights", "/_cluster", "/_progress", "/_history?size=1", "/_check"]),
    ("service graph, ms", &["~/_graph"]),
    ("services, ms", &["~/service-insights?size=50"]),
    (
        "one service, ms",
        &["~/service-insights/s-0001", "~/_graph", "~/dataplanes/_overview?service=s-0001"],
    ),
    ("proxies, ms", &["~/dataplanes/_overview?size=50&offset=50"]),
    (
        "one proxy with its settings, ms",
        &["~/dataplanes/p-00001/_overview", "~/dataplanes/p-00001/_rules"],
    ),
    ("policies, ms", &["/mesh-insights/default", "~/meshretries?size=50"]),
    (
        "the proxies of a mesh-wide policy, ms",
        &["~/traffic-permissions/allow-all/dataplanes?size=50"],
    ),
    ("history, ms", &["/_history?size=25"]),
    ("diagnose, ms", &["~/_diagnose?source=s-0020&destination=s-0021"]),
];

pub(super) async fn run(case: Case) -> Result<Vec<Row>> {
    let settings = Settings::new().flag("--state-quota", "4GiB");
    let topology = Topology::new().globals(1).zone(ZONE, 1);
    let topology = topology.configure(ZONE, settings.clone()).configure(GLOBAL, settings);
    let lab = Lab::loopback(topology).await?;
    let (api, fleet) = (Api::new(&lab, GLOBAL)?, Fleet::new(&lab, case).await?);
    for policy in (0..case.services.min(policies::SERVICES)).flat_map(policies::for_service) {
        api.put(&policy).await?;
    }
    let envoys = fleet.start();
    fleet.wait("all proxies have listeners", |now| now.configured == case.proxies).await?;
    eventually("the global control plane has every proxy", || async {
        let mesh = api.get(&format!("/mesh-insights/{MESH}")).await?;
        ensure!(mesh["dataplanes"]["online"] == case.proxies, "{mesh}");
        Ok(())
    })
    .await?;
    fleet.wait_quiet().await?;

    // A report restarts its connection's keepalive timer, so the first round spreads the pings out, as
    // in a real fleet. That costs more than pings in bursts, so the baseline is measured afterward.
    fleet.report_traffic(TRAFFIC_INTERVAL);
    tokio::time::sleep(TRAFFIC_INTERVAL).await;
    let with_reports = idle_cpu(lab.pid(ZONE)?).await?;
    let graph = api.get(&format!("/meshes/{MESH}/_graph")).await?;
    let edges = graph["edges"].as_array().map_or(0, Vec::len);
    ensure!(edges == case.services * case.upstreams, "the graph has {edges} edges");

    let mut rows = pages(&api, case).await?;
    let deny = json!({"type": "MeshTrafficPermission", "mesh": MESH, "name": "deny",
        "spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}});
    let plans = [policies::route(0, 9), policies::mesh_wide_timeout(9), deny];
    let [route, timeout, denial] =
        [plan(&api, &plans[0]).await?, plan(&api, &plans[1]).await?, plan(&api, &plans[2]).await?];
    fleet.has_stopped_reports.store(true, Ordering::Relaxed);
    fleet.wait_quiet().await?;
    let without = idle_cpu(lab.pid(ZONE)?).await?;
    rows.extend([
        ("plan: one route, ms", route, Some(2_000.0)),
        ("plan: mesh-wide timeout, ms", timeout, Some(2_000.0)),
        ("plan: mesh-wide denial, ms", denial, Some(2_000.0)),
        ("zone CPU without traffic reports, % of a core", without, None),
        (
            "traffic reports: extra zone CPU, % of a core",
            (with_reports - without).max(0.0),
            Some(5.0),
        ),
    ]);
    drop(envoys);
    lab.finish()?;
    Ok(rows)
}

/// Returns the slowest load of each page. The state changes before each, so no result can be reused.
async fn pages(api: &Api, case: Case) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (label, paths) in PAGES {
        let mut slowest = 0.0_f64;
        for round in 1..=ROUNDS {
            api.put(&policies::route(case.services / 20, round)).await?;
            let paths: Vec<_> =
                paths.iter().map(|it| it.replace('~', &format!("/meshes/{MESH}"))).collect();
            let started = Instant::now();
            let bodies = try_join_all(paths.iter().map(|path| api.get(path))).await?;
            slowest = slowest.max(millis(started.elapsed()));
            let verdict = bodies[0].get("verdict");
            ensure!(
                verdict.is_none_or(|it| it == "succeeds"),
                "from {}: {}",
                service(20),
                bodies[0]
            );
        }
        rows.push((label, slowest, Some(500.0)));
    }
    Ok(rows)
}

/// Returns the slowest time to plan a policy.
async fn plan(api: &Api, policy: &Value) -> Result<f64> {
    let mut slowest = 0.0_f64;
    for _ in 0..ROUNDS {
        let started = Instant::now();
        let request = api.post("/_plan").json(&json!({"operations": [{"put": policy}]}));
        let plan: Value = send(request).await?.json().await?;
        slowest = slowest.max(millis(started.elapsed()));
        ensure!(
            plan["totalProxies"] != 0 && plan["unchecked"] == json!([]),
            "{}",
            plan["unchecked"]
        );
    }
    Ok(slowest)
}
