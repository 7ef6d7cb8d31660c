//! The steps that inject failures while requests flow within and between the zones.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use higuma_e2e::*;

use crate::report::{apply, elapsed, measure, note, show};
use crate::state::{self, GLOBALS, ZONES, converge, logged};

const ROUTES: [(&str, &str); 3] = [("web", "backend"), ("web", "billing"), ("billing", "backend")];
const PAUSE_DURATION: Duration = Duration::from_secs(5);
const PARTITION_DURATION: Duration = Duration::from_secs(8);
const OUTAGE_DURATION: Duration = Duration::from_secs(20);

pub(crate) async fn lose_global_leader(lab: &Lab) -> Result<()> {
    let load = start_load(lab).await?;
    let (leader, start) = (lab.leader("global").await?, Instant::now());
    note(format!("Kill the leader, {leader}, with SIGKILL. The other two nodes accept writes."));
    lab.kill(&leader).await?;
    let version = write_without(lab, &leader, start).await?;
    converge(lab, &ZONES).await?;
    elapsed("Time until both zones had that write", start);
    show(lab, "inspect cluster").await?;
    catch_up(lab, &leader, version).await?;

    let (leader, start) = (lab.leader("global").await?, Instant::now());
    note(format!("Suspend the new leader, {leader}, with SIGSTOP, as if its host had frozen."));
    lab.pause(&leader)?;
    let version = write_without(lab, &leader, start).await?;
    sustain(lab, start + PAUSE_DURATION).await?;
    catch_up(lab, &leader, version).await?;
    state::delete(lab, "mesh failover").await?;
    finish_load(load).await
}

/// Retries a write until the surviving nodes accept it, and returns its version.
async fn write_without(lab: &Lab, failed: &str, start: Instant) -> Result<u64> {
    let survivors: Vec<_> = GLOBALS.into_iter().filter(|node| *node != failed).collect();
    let mesh = json!({"type": "Mesh", "name": "failover", "labels": {"failed": failed}});
    let response = eventually("a write succeeds", || async {
        lab.rest(survivors[0])?.request("PUT", "/meshes/failover", Some(&mesh)).await?.ok()
    })
    .await?;
    elapsed("Time until the next successful write", start);
    measure("New leader", lab.leader(&survivors.join(",")).await?);
    for node in survivors {
        let stored = lab.rest(node)?.get("/meshes/failover").await?.ok()?.json()?;
        ensure!(stored["labels"] == mesh["labels"], "{node} is missing the write: {stored}");
        lab.rest(node)?.get("/meshes/default/traffic-permissions/allow-all").await?.ok()?;
    }
    state::version(&response)
}

/// Resumes or restarts a global node and checks that it receives the write that it missed.
async fn catch_up(lab: &Lab, node: &str, version: u64) -> Result<()> {
    let start = Instant::now();
    lab.resume(node)?;
    lab.start(node).await?;
    state::wait_for_cluster(lab).await?;
    let stored = eventually(&format!("{node} reaches version {version}"), || async {
        let response = lab.rest(node)?.get("/meshes/failover?consistency=stale").await?;
        ensure!(state::version(&response)? >= version);
        response.json()
    })
    .await?;
    ensure!(stored["labels"]["failed"] == node, "{node} is missing the write: {stored}");
    elapsed(&format!("Time for {node} to rejoin and catch up"), start);
    Ok(())
}

pub(crate) async fn lose_zone_leader(lab: &Lab) -> Result<()> {
    let (load, leader) = (start_load(lab).await?, lab.leader("west").await?);
    note(format!("Kill west's leader, {leader}. The other two replicas take over its proxies."));
    lab.kill(&leader).await?;
    let route = manifest::route("backend", "version", &[("v1", 50), ("v2", 50)]);
    state::roll_out(lab, "split-evenly.json", &route).await?;
    resolve(lab, "billing", "west").await?;
    lab.start(&leader).await?;
    lab.cli_at("west", "cluster status --wait 100s").ok().await?;
    state::delete(lab, "traffic-route backend").await?;
    finish_load(load).await
}

pub(crate) async fn lose_global(lab: &Lab) -> Result<()> {
    note("Kill all three global nodes. Policy changes fail, but the zones keep working.");
    let (load, outage) = (start_load(lab).await?, Instant::now());
    lab.kill("global").await?;
    let output = apply(lab, "allow-all.yaml", ALLOW_ALL, 3).await?;
    for node in GLOBALS {
        output.assert_stderr(&lab.rest(node)?.address.to_string());
    }

    note("Start a second billing instance in west.");
    let start = Instant::now();
    lab.start("billing-2").await?;
    load.wait_for("web", "billing-2", 1).await?;
    elapsed("Time until it served a request from east", start);
    restart_east(lab).await?;

    note("DNS and traffic continue for the rest of the outage.");
    resolve(lab, "web", "east").await?;
    resolve(lab, "billing", "west").await?;
    sustain(lab, outage + OUTAGE_DURATION).await?;
    elapsed("Time without a global control plane", outage);
    finish_load(load).await
}

async fn restart_east(lab: &Lab) -> Result<()> {
    note("Kill and restart east's only control plane node. It recovers from its own disk.");
    let envoys = || anyhow::Ok([lab.child_pids("web-dp")?, lab.child_pids("backend-v1-dp")?]);
    let startups = || logged(lab, "remote-east", "serving proxies");
    let (pids, previous) = (envoys()?, startups()?.len());
    ensure!(!pids.iter().any(Vec::is_empty), "an Envoy is not running");
    lab.kill("remote-east").await?;
    let start = Instant::now();
    lab.start("remote-east").await?;
    elapsed("Time until it was ready", start);
    let version = eventually("east's Envoys reconnect", || async {
        ensure!(
            state::envoy_total(lab, "web,backend-v1", "control_plane.connected_state").await? == 2
        );
        startups()?.get(previous).and_then(|r| r["version"].as_u64()).context("no startup logged")
    })
    .await?;
    elapsed("Time until its Envoys were connected", start);
    measure("Store version recovered from disk", version);
    ensure!(version > 0, "the zone started with an empty store");
    ensure!(envoys()? == pids, "an Envoy restarted");
    Ok(())
}

pub(crate) async fn restart_global(lab: &Lab) -> Result<()> {
    note("The global nodes recover from disk, and each zone resumes syncing where it stopped.");
    let batches =
        |zone| logged(lab, &state::select(lab, zone, Role::Remote)?, "synced from the global");
    let before = [batches("east")?, batches("west")?];
    let old_streams = logged(lab, "global", "stream opened")?.len();
    let (load, start) = (start_load(lab).await?, Instant::now());
    lab.start("global").await?;
    elapsed("Time until the global nodes were ready", start);
    state::wait_until_online(lab).await?;
    elapsed("Time until they listed the new billing instance", start);
    show(lab, "inspect dataplanes").await?.assert_stdout("billing-2");
    let cluster = state::wait_for_cluster(lab).await?;
    converge(lab, &ZONES).await?;
    let streams = logged(lab, "global", "stream opened")?.split_off(old_streams);
    for (zone, before) in ZONES.into_iter().zip(before) {
        let last = before.last().with_context(|| format!("{zone} logged no sync"))?;
        ensure!(last["cluster"] == cluster["clusterId"], "the cluster ID changed: {cluster}");
        let opened = streams.iter().filter(|s| s["zone"] == zone && s["flow"] == "ToZone");
        let position = opened.map(|stream| stream["position"].as_u64()).min().flatten();
        let position = position.with_context(|| format!("{zone} did not resume its stream"))?;
        ensure!(position >= last["version"].as_u64().context("no version logged")?);
        let mut updates = 0;
        for batch in batches(zone)?.split_off(before.len()) {
            ensure!(batch["from"].as_u64() > Some(0), "{zone} needed a full sync: {batch}");
            ensure!(batch["removed"] == 0, "{zone} deleted resources: {batch}");
            updates += batch["upserts"].as_u64().unwrap_or(0);
        }
        let summary = format!("{updates} updated, 0 deleted");
        measure(&format!("Resources synced to {zone} since version {position}"), summary);
    }
    finish_load(load).await
}

pub(crate) async fn partition_zone(lab: &Lab) -> Result<()> {
    note("Drop all packets between east and the global nodes. West still receives changes.");
    let (load, start) = (start_load(lab).await?, Instant::now());
    lab.partition("remote-east", "global")?;
    apply(lab, "billing-only.json", &manifest::permission("billing"), 0).await?;
    converge(lab, &["west"]).await?;
    elapsed("Time until west's Envoys acknowledged the change", start);
    sustain(lab, start + PARTITION_DURATION).await?;
    load.wait_for("web", "backend-v1", 1).await?;
    apply(lab, "allow-all.yaml", ALLOW_ALL, 0).await?;
    lab.heal()?;
    let start = Instant::now();
    converge(lab, &ZONES).await?;
    elapsed("Time for east to catch up after the partition", start);
    let failures = load.stop().await.failures;
    ensure!(failures.iter().all(|failure| failure.contains("HTTP 403")), "{failures:#?}");
    measure("Requests denied by the policy / other failures", format!("{} / 0", failures.len()));

    note("Drop all packets between east and west's ingresses. Traffic within west continues.");
    let load = Load::start(lab, &[("billing", "backend")])?;
    lab.partition(&state::select(lab, "west", Role::Ingress)?, "east")?;
    let Err(error) = call_billing(lab).await else { bail!("web bypassed the zone ingress") };
    measure("web to billing", error);
    load.wait_for("billing", "backend-v2", 1).await?;
    lab.heal()?;
    let start = Instant::now();
    eventually("web reaches billing", || call_billing(lab)).await?;
    elapsed("Time until web reached billing after the partition", start);
    finish_load(load).await
}

async fn resolve(lab: &Lab, client: &str, zone: &str) -> Result<()> {
    let server = lab.dns(client, &lab.leader(zone).await?)?;
    let response = dns_query(&server, "billing.mesh", "A").await?;
    let (0, [IpAddr::V4(address)]) = (response.code, &response.addresses[..]) else {
        bail!("expected one address for billing.mesh: {response:?}");
    };
    ensure!(address.octets()[0] >= 240, "{address} is not a virtual IP");
    measure(&format!("DNS lookup of billing.mesh in {zone}"), address);
    Ok(())
}

async fn call_billing(lab: &Lab) -> Result<Response> {
    lab.upstream("web", "billing")?.get("/").await?.ok()
}

/// Keeps the current fault in place until `end`, checking cross-zone traffic throughout.
async fn sustain(lab: &Lab, end: Instant) -> Result<()> {
    let remaining = end.saturating_duration_since(Instant::now());
    consistently(remaining, "web reaches billing", || call_billing(lab)).await
}

async fn start_load(lab: &Lab) -> Result<Load> {
    let load = Load::start(lab, &ROUTES)?;
    for (client, server) in [("web", "backend-v1"), ("web", "billing"), ("billing", "backend-v2")] {
        load.wait_for(client, server, 1).await?;
    }
    Ok(load)
}

async fn finish_load(load: Load) -> Result<()> {
    let total: u64 = load.finish().await?.responses.values().sum();
    measure("Background requests", format!("{total} succeeded, 0 failed"));
    Ok(())
}
