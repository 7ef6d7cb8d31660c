//! Failover time, from the leader's SIGKILL to the next acknowledged write.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::client::Client as _;
use crate::cluster::{Cluster, NODES};
use crate::load::Op;
use crate::{higuma, output};

/// Time allowed to elect a leader or catch up before the benchmark fails.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Kills the leader `kills` times and returns the failover times in ascending order.
pub(crate) async fn higuma(cluster: &mut Cluster, kills: u16) -> anyhow::Result<Vec<Duration>> {
    let mut durations = Vec::new();
    for round in 1..=kills {
        output::progress(format!("leader killed: {round} of {kills}"));
        let leader = higuma::leader().await?;
        cluster.kill(leader)?;
        durations.push(next_write(leader).await?);
        cluster.restart(leader)?;
        wait_caught_up(leader).await?;
    }
    durations.sort_unstable();
    Ok(durations)
}

/// Tries the surviving nodes until a write succeeds, and returns the elapsed time.
async fn next_write(dead: u16) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let survivors = (1..=NODES).filter(|node| *node != dead);
    let mut clients = Vec::new();
    for node in survivors {
        clients.extend(higuma::rpc_clients(node, 1).await?);
    }
    while started.elapsed() < RECOVERY_TIMEOUT {
        for client in &mut clients {
            // A follower rejects the proposal immediately.
            if client.call(Op::Write, 0).await.is_ok() {
                return Ok(started.elapsed());
            }
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    anyhow::bail!("no write within {} s after the leader was killed", RECOVERY_TIMEOUT.as_secs())
}

/// Waits until a restarted node reaches the leader's applied index.
async fn wait_caught_up(node: u16) -> anyhow::Result<()> {
    let name = "higuma_store_raft_applied_index";
    let leader = higuma::leader().await?;
    let started = Instant::now();
    while started.elapsed() < RECOVERY_TIMEOUT {
        let target = higuma::metric(leader, name).await?;
        if higuma::metric(node, name).await.is_ok_and(|applied| applied >= target) {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    None.with_context(|| {
        format!("node {node} did not catch up in {} s", RECOVERY_TIMEOUT.as_secs())
    })
}
