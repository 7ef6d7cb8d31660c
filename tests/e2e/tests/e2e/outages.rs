//! Traffic and `--wait` while applications, proxies or zones are unavailable.

use std::time::Duration;

use higuma_e2e::*;

use crate::support::*;

/// The longest time without a successful request after a zone crashes. It is shorter than the
/// zone's lease, so Envoy must fail over without the control plane.
const MAX_OUTAGE: Duration = Duration::from_secs(5);

/// Returns `web` and `backend-east` in east, and `backend-west` in west.
fn topology(globals: u8) -> Topology {
    Topology::new()
        .globals(globals)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").upstream("backend").upstream("billing"))
        .workload("east", Workload::new("backend-east").service("backend"))
        .workload("west", Workload::new("backend-west").service("backend"))
}

async fn call(lab: &Lab) -> Result<String> {
    lab.upstream("web", "backend")?.get("/").await?.instance()
}

/// Fails unless `instance` serves 20 consecutive requests.
async fn served_only_by(lab: &Lab, instance: &str) -> Result<()> {
    for _ in 0..20 {
        ensure!(call(lab).await? == instance);
    }
    Ok(())
}

#[tokio::test]
async fn dead_application_receives_no_requests() -> Result<()> {
    let lab = Lab::loopback(topology(1)).await?;
    let wait_logged = async |process, text| {
        eventually(&format!("{process} logs {text:?}"), || async {
            ensure!(call(&lab).await.is_err() && lab.log(process)?.contains(text));
            Ok(())
        })
        .await
    };
    lab.kill("backend-east-app").await?;
    eventually("traffic moves to west", || served_only_by(&lab, "backend-west")).await?;
    wait_output(&lab, "inspect dataplanes", "not ready: inbound 8000 (backend)").await?;
    lab.kill("backend-west-app").await?;
    wait_logged("web-dp", "call to backend failed: no healthy endpoints").await?;
    lab.start("backend-east-app").await?;
    eventually("traffic returns to east", || served_only_by(&lab, "backend-east")).await?;

    apply(&lab, &allow("allow-all", "other"), "").ok().await?;
    wait_logged("backend-east-dp", "no MeshTrafficPermission or TrafficPermission allows it")
        .await?;
    assert_contains(&lab.log("backend-east-dp")?, "call from web (mesh default) to");
    lab.finish()
}

#[tokio::test]
async fn traffic_avoids_drained_or_crashed_zone() -> Result<()> {
    let lab = Lab::loopback(topology(1).workload("west", Workload::new("billing"))).await?;
    // The state of west's ingress as an endpoint of `backend` in web's Envoy.
    let prefix = format!("backend::{}:", lab.address("ingress-west")?);
    let endpoint = async || -> Result<String> {
        let clusters = lab.envoy_admin("web")?.get("/clusters").await?.ok()?.body;
        Ok(clusters.lines().filter(|line| line.starts_with(&prefix)).collect())
    };
    let wait_both_zones = async || {
        wait_eq("the responding instance", "backend-west", || call(&lab)).await?;
        wait_eq("the responding instance", "backend-east", || call(&lab)).await
    };
    let load = Load::start(&lab, &[("web", "backend")])?;
    let output = lab.cli("zone drain west --wait").prints("zone west is partly drained").await?;
    assert_omits(&output.assert_stderr("billing in mesh default").stderr, "backend");
    assert_eq!(endpoint().await?, "");
    // Envoy's workers apply an update shortly after it is acknowledged.
    wait_eq("the responding instance", "backend-east", || call(&lab)).await?;
    served_only_by(&lab, "backend-east").await?;
    lab.upstream("web", "billing")?.get("/").await?.ok()?;
    lab.cli("get zones").prints("Draining").await?;

    // The drain survives restarts of both control planes.
    lab.kill("global").await?;
    lab.start("global").await?;
    wait_zone(&lab, "west", "Draining").await?;
    lab.kill("west").await?;
    wait_zone(&lab, "west", "Offline").await?;
    served_only_by(&lab, "backend-east").await?;
    lab.start("west").await?;
    wait_zone(&lab, "west", "Draining").await?;
    served_only_by(&lab, "backend-east").await?;
    lab.cli("zone undrain west --wait").prints("no longer draining").await?;
    assert_ne!(endpoint().await?, "");
    wait_both_zones().await?;
    load.wait_for("web", "backend-west", 6).await?;
    load.finish().await?;

    let crash = async {
        lab.kill("west").await?;
        let flags =
            async || endpoint().await.map(|e| ["degraded", "priority::1"].map(|f| e.contains(f)));
        wait_eq("west's demotion", [true, true], flags).await?;
        lab.start("west").await?;
        wait_both_zones().await?;
        let is_healthy = |state: String| !state.is_empty() && !state.contains("degraded");
        wait_eq("west's health", true, async || endpoint().await.map(is_healthy)).await
    };
    let request = || eventually_within(MAX_OUTAGE, "a request succeeds", || call(&lab));
    tokio::select! {
        result = crash => result?,
        result = consistently(Duration::MAX, "backend is available", request) => result?,
    }
    lab.finish()
}

#[tokio::test]
async fn wait_confirms_propagation_or_names_stragglers() -> Result<()> {
    let lab = Lab::loopback(topology(3)).await?;
    lab.cli("wait").ok().await?;
    let allow_via = |node, source, flags| {
        lab.cli_at(node, &format!("apply -f - {flags}")).stdin(&allow("allow-all", source))
    };
    // Every node reports on every zone, although only one holds the zone's stream.
    for (node, source) in
        [("global-1", "other"), ("global-2", "*"), ("global-3", "other"), ("global-1", "*")]
    {
        let output = allow_via(node, source, "--wait").ok().await?;
        output.assert_stderr("reached all proxies: ").assert_stderr("in 2 zones");
        let result = call(&lab).await;
        assert_eq!(result.is_ok(), source == "*", "{node}: {result:?}");
        lab.cli_at(node, "inspect zone west --verify").prints("zone west is in sync").await?;
    }

    lab.pause("remote-west")?;
    let write = allow_via("global-1", "other", "--wait=zones --timeout 2s");
    assert_omits(&write.fails(5, "zone west").await?.stderr, "zone east");
    lab.resume("remote-west")?;
    lab.cli("wait --for zones").prints("reached all zones: 2").await?;

    lab.kill("backend-west-dp").await?;
    let wait = || lab.cli("wait --timeout 1s").fails(6, "backend-west");
    eventually("the proxy is unconfirmed", wait).await?;

    // The other nodes notice if a zone crashes together with the node that holds its stream.
    let west = wait_zone(&lab, "west", "Online").await?;
    let mut streams = west["zoneInsight"]["subscriptions"].as_array().into_iter().flatten();
    let open = streams.find(|stream| stream["disconnectTime"].is_null()).context("no stream")?;
    let id = open["globalInstanceId"].as_str().context("no node ID")?;
    lab.kill(&format!("remote-west,global-{id}")).await?;
    let error = "zone west is unconfirmed: zone control plane is not connected";
    let write = || allow_via("global", "*", "--wait --timeout 1s").fails(6, error);
    eventually("the zone is unconfirmed", write).await?;
    lab.finish()
}
