//! Failover, rolling restarts and membership changes of the global control plane.

use std::cell::Cell;
use std::fs;
use std::process::Stdio;

use higuma_e2e::*;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::support::*;

#[tokio::test]
async fn survives_leader_crash_and_full_restart() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(3)).await?;
    let leader = lab.leader("global").await?;
    lab.kill(&leader).await?;
    // The client must skip the dead server.
    let addresses =
        [&leader, "global-1", "global-2"].map(|node| Ok(lab.address(node)?.to_string()));
    let servers = addresses.into_iter().collect::<Result<Vec<_>>>()?.join(",");
    apply(&lab, &mesh("after"), "--server").args([&servers]).ok().await?;
    let cluster = lab.cli("inspect cluster").json().await?;
    assert_ne!(cluster["leader"].as_u64(), lab.node(&leader)?.id());
    lab.cli("get meshes").prints("after").await?;
    lab.start(&leader).await?;
    wait_caught_up(&lab, &leader, 0).await?;

    lab.stop("global").await?;
    lab.cli("get meshes").exits(3).await?;
    lab.start("global").await?;
    lab.cli("get meshes").prints("after").await?;
    lab.finish()
}

#[tokio::test]
async fn rolling_restart_fails_no_write() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(3)).await?;
    let (done, writes) = (Cell::new(false), Cell::new(0));
    let writer = async || {
        while !done.get() {
            let number = writes.replace(writes.get() + 1);
            apply(&lab, &mesh(&format!("m{}", number % 40)), "").ok().await?;
        }
        anyhow::Ok(())
    };
    let restarts = async {
        for node in ["global-1", "global-2", "global-3"] {
            let target = writes.get() + 4;
            wait_eq("write progress", true, async || Ok(writes.get() >= target)).await?;
            lab.restart(node).await?;
            wait_caught_up(&lab, node, 99).await?;
        }
        done.set(true);
        Ok(())
    };
    tokio::try_join!(writer(), writer(), restarts)?;

    let from = lab.node(&lab.leader("global").await?)?.id().context("no node ID")?;
    let to = from % 3 + 1;
    let transfer = |id| lab.cli(&format!("cluster transfer-leader --to {id}"));
    transfer(to).prints(&format!("transferred from node {from} to node {to}")).await?;
    lab.cli("cluster status").prints(&format!("Leader: node {to}")).await?.assert_stdout("DISK");
    transfer(7).fails(1, "node 7 is not a member").await?;
    lab.finish()
}

/// Waits until there is a leader and the reachable voters are exactly `ids`.
async fn wait_voters(lab: &Lab, ids: &[u64]) -> Result<()> {
    wait_eq("the set of voters", ids, async || {
        let status = lab.cli("cluster status").json().await?;
        ensure!(status["leader"].is_u64(), "no leader");
        let members = status["members"].as_array().into_iter().flatten();
        let voters = members.filter(|member| member["error"].is_null() && member["votes"] == true);
        Ok(voters.filter_map(|member| member["id"].as_u64()).collect::<Vec<_>>())
    })
    .await
}

#[tokio::test]
async fn replaces_adds_and_removes_members() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(3).spare_globals(2)).await?;
    wait_voters(&lab, &[1, 2, 3]).await?;
    apply(&lab, &mesh("default"), "").ok().await?;

    // A wiped node cannot return under its old ID.
    let (data, old_data) = (lab.data_dir("global-3")?, lab.dir().join("old-data"));
    let listed = Settings::new().without("--join").flag("--members", global_members(&lab)?);
    lab.kill("global-3").await?;
    fs::rename(&data, &old_data)?;
    for settings in [listed.clone(), Settings::new().without("--members").switch("--join")] {
        lab.configure("global-3", settings)?;
        let log = failed_start(&lab, "global-3", 1).await?;
        assert_contains(&log, "must not rejoin with its old ID");
        assert_contains(&log, "higuma cluster replace");
    }
    let replace = format!("cluster replace 3 --with 4 --address {}:5684", lab.address("global-4")?);
    lab.cli(&replace).fails(1, "node 4 is unreachable").await?.assert_stderr("--join");
    lab.start("global-4").await?;
    lab.wait_for_log("global-4", "waiting to be added").await?;
    // The command is idempotent.
    for result in ["node 4 replaced node 3 as a voter", "node 3 is no longer a member"] {
        lab.cli(&replace).ok().await?.assert_stdout(&format!("{result}: 3 voters"));
        wait_voters(&lab, &[1, 2, 4]).await?;
    }

    // A replaced node cannot return with its old data either.
    fs::remove_dir_all(&data)?;
    fs::rename(&old_data, &data)?;
    lab.configure("global-3", listed)?;
    assert_contains(&failed_start(&lab, "global-3", 1).await?, "node 3 was removed from cluster");

    lab.start("global-5").await?;
    lab.wait_for_log("global-5", "waiting to be added").await?;
    let add = format!("cluster add 5 --address {}:5684", lab.address("global-5")?);
    lab.cli(&add).ok().await?.assert_stdout("node 5 is now a voter: 4 voters, quorum is 3");
    lab.restart("global-5").await?;
    wait_voters(&lab, &[1, 2, 4, 5]).await?;
    lab.cli("cluster remove 5").prints("node 5 removed: 3 voters, quorum is 2").await?;
    assert_eq!(lab.wait_exit("global-5").await?, Some(1));
    assert_contains(&lab.log("global-5")?, "node 5 was removed from cluster");
    lab.cli(&add).fails(1, "node IDs are never reused").await?.assert_stderr("Use 6");
    lab.cli("get meshes").prints("default").await?;

    // Node 1 is the client's first server, so another node must report the result.
    lab.cli("cluster remove 1").prints("node 1 removed: 2 voters").await?;
    lab.wait_exit("global-1").await?;
    lab.finish()
}

#[tokio::test]
async fn membership_change_waits_for_quorum() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(3)).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    lab.kill("global-2,global-3").await?;

    let remove = lab.cli_at("global-1", "cluster remove 3 --verbose");
    let mut remove = remove.into_command()?.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(remove.stderr.take().context("no stderr")?).lines();

    // Other commands would have given up by the third failure.
    let mut failures = 0;
    while failures < 3 {
        let line = lines.next_line().await?.context("the command gave up")?;
        if line.contains("DELETE") && line.contains("503") {
            failures += 1;
        }
    }
    lab.start("global-2").await?;

    assert!(remove.wait().await?.success());
    wait_voters(&lab, &[1, 2]).await?;
    lab.finish()
}

#[tokio::test]
async fn check_fails_when_quota_rejects_writes() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    let mut large = mesh("large");
    large.push_str("labels:\n");
    for number in 0..20 {
        large.push_str(&format!("  label-{number}: {}\n", "x".repeat(60)));
    }
    apply(&lab, &large, "").ok().await?;
    lab.cli("check").ok().await?;

    lab.configure("global", Settings::new().flag("--state-quota", "1KiB"))?;
    lab.restart("global").await?;

    apply(&lab, &mesh("default"), "").fails(1, "quota").await?;
    lab.cli("check").exits(1).await?.assert_stdout("raise --state-quota");
    lab.finish()
}
