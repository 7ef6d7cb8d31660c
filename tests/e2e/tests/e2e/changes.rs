//! Continuous changes to endpoints, policies and certificates under load.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use higuma_e2e::*;

use crate::support::*;

const ROUTES: [(&str, &str); 3] = [("edge", "billing"), ("web", "billing"), ("web", "backend")];
const MIN_ROUNDS: usize = 3;
const POLICY_INTERVAL: Duration = Duration::from_millis(300);

/// Set `MINUTES` to run this as a soak test.
#[tokio::test]
async fn traffic_survives_churn() -> Result<()> {
    let minutes: f64 = std::env::var("MINUTES").map_or(Ok(0.0), |value| value.parse())?;
    let topology = single_global_demo(1).workload("west", manifest::gateway("edge", &["billing"]));
    let lab = Lab::loopback(topology).await?;
    let streams = Streams::start(&lab, "west", &["east", "west"]).await?;
    wait_for_routes(&lab, &ROUTES).await?;
    let table = wait_output(&lab, "inspect dataplanes", "edge").await?.stdout;
    assert!(table.lines().any(|row| row.contains("edge") && row.contains("gateway")), "{table}");

    let load = Load::start(&lab, &ROUTES.repeat(4))?;
    let mut changes = 0;
    tokio::select! {
        result = churn_processes(&lab, &load, Duration::from_secs_f64(minutes * 60.0)) => result?,
        result = churn_policies(&lab, &mut changes) => result?,
    }
    assert!(changes >= policies().len(), "only {changes} policy changes");
    let requests: u64 = load.finish().await?.responses.values().sum();
    streams.finish().await?;
    println!("{requests} requests succeeded during {changes} policy changes");
    lab.finish()
}

async fn churn_processes(lab: &Lab, load: &Load, min_duration: Duration) -> Result<()> {
    let start = Instant::now();
    for round in (0..).take_while(|round| *round < MIN_ROUNDS || start.elapsed() < min_duration) {
        lab.start("billing-2").await?;
        load.wait_for("edge", "billing-2", 50).await?;
        load.wait_for("web", "billing-2", 50).await?;
        lab.stop("billing-2").await?;
        // This is the only instance of `backend` in its zone.
        lab.restart("backend-v2").await?;
        load.wait_for("web", "backend-v2", 50).await?;

        // A restarted control plane issues new certificates to all its proxies.
        let (replica, workload) = [("remote-east", "web"), ("remote-west", "billing")][round % 2];
        let previous = certificate_serials(lab, workload).await?;
        lab.kill(replica).await?;
        lab.start(replica).await?;
        eventually(&format!("{workload} has a new certificate"), || async {
            ensure!(certificate_serials(lab, workload).await?.is_disjoint(&previous));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn certificate_serials(lab: &Lab, workload: &str) -> Result<BTreeSet<String>> {
    let dump = lab.envoy_admin(workload)?.get("/certs").await?.json()?;
    let leaves = dump["certificates"].as_array().into_iter().flatten().map(|c| &c["cert_chain"][0]);
    let identities = leaves.filter(|leaf| leaf.to_string().contains("spiffe"));
    let serials: BTreeSet<_> = identities.map(|leaf| leaf["serial_number"].to_string()).collect();
    ensure!(!serials.is_empty(), "{workload} has no certificate: {dump}");
    Ok(serials)
}

/// Applies policies without waiting for the proxies. Returns only on error.
async fn churn_policies(lab: &Lab, changes: &mut usize) -> Result<()> {
    let mut ticks = ticker(POLICY_INTERVAL);
    for policy in policies().iter().cycle() {
        ticks.tick().await;
        lab.cli("apply -f -").stdin(policy).ok().await?.assert_stdout("version");
        *changes += 1;
    }
    Ok(())
}

/// Returns two variants of each policy. All of them allow the test's traffic.
fn policies() -> [String; 8] {
    let timeout = |n: u32| {
        let from = json!({"targetRef": {"kind": "Mesh"}, "default": {
            "connectionTimeout": format!("{n}s"), "http": {"requestTimeout": format!("{n}m")},
        }});
        let mut to = from.clone();
        to["default"]["idleTimeout"] = json!(format!("{n}m"));
        let spec = json!({"targetRef": {"kind": "Mesh"}, "to": [to], "from": [from]});
        json!({"type": "MeshTimeout", "mesh": "default", "name": "all", "spec": spec}).to_string()
    };
    let permission = |service| manifest::permission(service).replace("allow-all", "billing");
    let echo_routes = |tag, weights: &[(&str, u32)]| {
        let services = ["echo-tcp", "echo-websocket", "echo-grpc"];
        services.map(|service| manifest::route(service, tag, weights)).join("\n---\n")
    };
    [
        timeout(3),
        timeout(5),
        manifest::route("backend", "version", &[("v1", 1), ("*", 1)]),
        manifest::route("backend", "version", &[("*", 1), ("v1", 3)]),
        permission("billing"),
        permission("*"),
        echo_routes("version", &[("v1", 9), ("*", 1)]),
        echo_routes("kuma.io/zone", &[("west", 8), ("*", 2)]),
    ]
}
