//! Control planes with default flags, whose nodes are far apart or have slow disks.
//!
//! Requests are not retried while there is a leader. Times are asserted only as lower bounds, which
//! show that the emulation is in effect.

use std::time::{Duration, Instant};

use higuma_e2e::*;

use crate::support::*;

const ROUND_TRIP: Duration = Duration::from_millis(200);
const SYNC_TIME: Duration = Duration::from_millis(250);
const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];

/// Starts a lab whose nodes are [`ROUND_TRIP`] apart from their first packet on.
async fn start_in_regions(topology: Topology) -> Result<Lab> {
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    lab.set_links("*", "*", Link::with_round_trip(ROUND_TRIP))?;
    lab.up().await?;
    Ok(lab)
}

async fn put(lab: &Lab, node: &str, path: &str, resource: &Value) -> Result<()> {
    let response = lab.rest(node)?.request("PUT", path, Some(resource)).await?;
    response.ok().with_context(|| format!("failed to write {path} at {node}"))?;
    Ok(())
}

/// Writes a policy that zones can own too.
async fn write_policy(lab: &Lab, node: &str, name: &str) -> Result<()> {
    let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}});
    let policy =
        json!({"type": "MeshTimeout", "mesh": "default", "name": name, "spec": {"to": [rule]}});
    put(lab, node, &format!("/meshes/default/meshtimeouts/{name}"), &policy).await
}

async fn read_policy(lab: &Lab, node: &str, name: &str) -> Result<()> {
    let response = lab.rest(node)?.get(&format!("/meshes/default/meshtimeouts/{name}")).await?;
    response.ok().with_context(|| format!("failed to read {name} at {node}"))?;
    Ok(())
}

/// Writes at each node, which takes at least `min_time`, and reads the result at the next one.
async fn write_and_read(lab: &Lab, nodes: &[&str], prefix: &str, min_time: Duration) -> Result<()> {
    for (index, writer) in nodes.iter().enumerate() {
        let name = format!("{prefix}-{index}");
        let started = Instant::now();
        write_policy(lab, writer, &name).await?;
        assert!(started.elapsed() >= min_time, "the write at {writer} was not delayed");

        read_policy(lab, nodes[(index + 1) % nodes.len()], &name).await?;
    }
    Ok(())
}

/// Checks that `nodes` serve requests before and after their leader is killed, and returns its name.
async fn fail_over(lab: &Lab, nodes: &[&str], min_write_time: Duration) -> Result<String> {
    let leader = lab.leader(&nodes.join(",")).await?;
    write_and_read(lab, nodes, "before", min_write_time).await?;

    lab.kill(&leader).await?;
    let survivors: Vec<_> = nodes.iter().copied().filter(|node| *node != leader).collect();
    lab.leader(&survivors.join(",")).await?;

    read_policy(lab, survivors[0], "before-2").await?;
    write_and_read(lab, &survivors, "after", min_write_time).await?;
    Ok(leader)
}

#[tokio::test]
async fn global_fails_over_and_replaces_node_across_regions() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(3).spare_globals(1).manifests(&[&mesh("default")]);
    let lab = start_in_regions(topology).await?;

    let lost = fail_over(&lab, &GLOBALS, ROUND_TRIP).await?;

    lab.start("global-4").await?;
    lab.wait_for_log("global-4", "waiting to be added").await?;
    let id = lab.node(&lost)?.id().context("no node ID")?;
    let address = lab.address("global-4")?;
    let replace = lab.cli(&format!("cluster replace {id} --with 4 --address {address}:5684"));
    replace.prints(&format!("node 4 replaced node {id} as a voter: 3 voters")).await?;

    wait_readiness(&lab, "global-4", 200, "").await?;
    read_policy(&lab, "global-4", "before-0").await?;
    write_policy(&lab, "global-4", "replaced").await?;
    lab.finish()
}

#[tokio::test]
async fn zone_fails_over_across_regions() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(1).zone("east", 3).manifests(&[&mesh("default")]);
    let lab = start_in_regions(topology).await?;
    let replicas = ["remote-east", "remote-east-2", "remote-east-3"];
    let mesh_is_synced = || async { lab.rest("east")?.get("/meshes/default").await?.ok() };
    eventually("the zone has the mesh", mesh_is_synced).await?;

    fail_over(&lab, &replicas, ROUND_TRIP).await?;

    apply(&lab, &mesh("later"), "").ok().await?;
    eventually("the new leader syncs", || lab.cli_at("east", "get meshes").prints("later")).await?;
    lab.finish()
}

#[tokio::test]
async fn distant_replica_serves_requests_once_ready() -> Result<()> {
    require!(Namespaces);
    let lab = start_in_regions(Topology::new().zone("east", 3).manifests(&[])).await?;

    for replica in lab.nodes("east")? {
        lab.rest(&replica.name)?.get("/meshes?consistency=stale").await?.ok()?;
    }
    lab.finish()
}

#[tokio::test]
async fn elects_leaders_on_slow_disks() -> Result<()> {
    require!(Binary("strace"));
    let topology = Topology::new()
        .globals(3)
        .manifests(&[&mesh("default")])
        .configure("global", Settings::new().sync_delay(SYNC_TIME));
    let lab = Lab::loopback(topology).await?;

    fail_over(&lab, &GLOBALS, SYNC_TIME).await?;
    lab.finish()
}

mod long {
    use super::*;

    /// Writes 24 MiB of secrets, which are stored encrypted and so cannot be compressed, and then
    /// enough entries for a small log to be purged.
    async fn write_large_state(lab: &Lab, node: &str) -> Result<()> {
        // 192 KiB, which fits into one segment of a small log.
        let data = "c2Vj".repeat(64 << 10);
        for number in 0..128 {
            let name = format!("large-{number}");
            let secret = json!({"type": "Secret", "mesh": "default", "name": name, "data": data});
            put(lab, node, &format!("/meshes/default/secrets/{name}"), &secret).await?;
        }

        for number in 0..120 {
            write_policy(lab, node, &format!("small-{number}")).await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn sends_snapshot_over_narrow_link_while_writing() -> Result<()> {
        require!(Namespaces);
        let topology = Topology::new()
            .globals(3)
            .manifests(&[&mesh("default")])
            .configure("global", Settings::new().env("HIGUMA_SMALL_LOG", 1));
        let lab = Lab::namespaces(topology).await?;
        let leader = lab.leader("global").await?;
        let follower = GLOBALS.into_iter().find(|node| *node != leader).context("no follower")?;

        lab.kill(follower).await?;
        write_large_state(&lab, &leader).await?;
        let term = metric(&lab, &leader, "higuma_store_raft_term").await?;

        let link = Link { bits_per_second: Some(10_000_000), ..Link::with_round_trip(ROUND_TRIP) };
        lab.set_links("*", "*", link)?;
        let started = Instant::now();
        lab.spawn(follower).await?;

        // The follower has caught up when it serves a write that is newer than the snapshot.
        let mut ticks = ticker(Duration::from_millis(500));
        for number in 0.. {
            ticks.tick().await;
            let name = format!("during-{number}");
            write_policy(&lab, &leader, &name).await?;

            let has_snapshot = lab.log(follower)?.contains("snapshot installed");
            if has_snapshot && read_policy(&lab, follower, &name).await.is_ok() {
                break;
            }
            ensure!(started.elapsed() < HANG_TIMEOUT, "{follower} did not catch up");
        }

        assert!(started.elapsed() > Duration::from_secs(20), "the bandwidth was not limited");
        assert_eq!(metric(&lab, &leader, "higuma_store_raft_term").await?, term);
        lab.rest(follower)?.get("/meshes/default/secrets/large-127").await?.ok()?;
        lab.finish()
    }
}
