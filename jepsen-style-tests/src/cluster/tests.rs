//! Verifies on real processes that each fault takes effect and heals.

use std::fs;
use std::time::{Duration, Instant};

use higuma_lab::{HANG_TIMEOUT, Status, eventually, port, require};
use serde_json::json;
use tempfile::TempDir;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::*;
use crate::args::Database;
use crate::nemesis::DiskFault;

const GLOBALS: Shape = Shape::Globals { spares: 0 };
const ONE: &str = "global-1";
const TWO: &str = "global-2";
const THREE: &str = "global-3";
/// The time without a response after which a link counts as down.
const SILENCE: Duration = Duration::from_millis(900);

async fn start(shape: Shape, clocks: bool) -> Result<(TempDir, LabCluster)> {
    let dir = TempDir::with_prefix("higuma-chaos-")?;
    let envoy =
        std::env::var("HIGUMA_ENVOY").unwrap_or_else(|_| "../.tools/envoy-1.40.0/envoy".into());
    let plan = Plan {
        dir: dir.path().into(),
        database: Database::Processes,
        binary: higuma_lab::binary()?,
        envoy: Some(envoy.into()),
        mutant: None,
        shape,
        environment: Environment::Local,
        seed: 0,
        clocks,
        short_log: true,
    };
    Ok((dir, LabCluster::up(&plan).await?))
}

fn names(nodes: &[&str]) -> Vec<String> {
    nodes.iter().map(ToString::to_string).collect()
}

impl LabCluster {
    async fn finish(self, dir: &TempDir) -> Result<()> {
        assert_eq!(self.dead().await?, []);
        self.down().await?;
        drop(self);
        assert_eq!(fs::read_dir(dir)?.count(), 1, "only the logs should remain");
        Ok(())
    }

    async fn dead(&self) -> Result<Vec<(String, String)>> {
        Ok(self.alive().await?.into_iter().flat_map(|node| node.dead).collect())
    }

    async fn cycle(&self, fault: &Fault) -> Result<()> {
        self.install(fault).await?;
        self.heal(fault).await
    }

    async fn get(&self, node: &str, port: u16, path: &str) -> Result<higuma_lab::Response> {
        eventually(path, || async { self.lab.local(node, port)?.get(path).await?.ok() }).await
    }

    async fn put_mesh(&self, name: &str) -> Result<()> {
        let (rest, body) = (self.lab.rest(TWO)?, json!({"type": "Mesh", "name": name}));
        let path = format!("/meshes/{name}");
        let put = || async { rest.request("PUT", &path, Some(&body)).await?.ok().map(drop) };
        eventually("the mesh is written", put).await
    }

    async fn meshes(&self) -> Result<Vec<serde_json::Value>> {
        let list = self.get(ONE, port::REST, "/meshes").await?.json()?;
        Ok(list["items"].as_array().unwrap().iter().map(|item| item["name"].clone()).collect())
    }

    async fn is_blocked(&self, from: &str, to: &str) -> Result<bool> {
        Ok(timeout(SILENCE, self.lab.endpoint(from, to, port::RAFT)?.connect()).await.is_err())
    }

    /// Waits for a TCP handshake that takes less than `limit`, and returns its duration.
    async fn round_trip(&self, from: &str, to: &str, limit: Duration) -> Result<Duration> {
        eventually("the link is up", || async {
            let (endpoint, start) = (self.lab.endpoint(from, to, port::RAFT)?, Instant::now());
            timeout(limit, endpoint.connect()).await??;
            Ok(start.elapsed())
        })
        .await
    }

    async fn dropped_packets(&self, node: &str) -> Result<u64> {
        let rules = self.lab.exec(node, "iptables").args(["-w", "-nvxL", "INPUT"]).ok().await?;
        let counter = |line: &str| line.split_whitespace().next()?.parse::<u64>().ok();
        Ok(rules.stdout.lines().filter_map(counter).sum())
    }
}

#[tokio::test]
async fn workloads_join_and_leave() -> Result<()> {
    require!(Namespaces, LoopDevices);
    let (dir, cluster) = start(Shape::Zones { west_replicas: 3 }, false).await?;
    assert_eq!(cluster.nodes().len(), 3 + 4 + 2 + 8);
    cluster.get("remote-west", port::REST, "/zones").await?;
    let global = cluster.nodes()[0].address;
    assert!(cluster.connect("web", (global, port::REST).into()).await.is_err());
    cluster.connect("remote-east", (global, port::KDS).into()).await?;
    cluster.udp("web", (global, port::DNS).into()).await?;

    let spare = cluster.lab.local("web-2", port::APP)?;
    assert!(spare.get("/").await.is_err());
    cluster.join("web-2").await?;
    spare.get("/").await?.ok()?;
    cluster.leave("web-2").await?;
    let kill = Fault::Kill { nodes: names(&["billing"]) };
    cluster.install(&kill).await?;
    for process in ["web-2-app", "web-2-dp", "billing-app", "billing-dp"] {
        assert_eq!(cluster.lab.status(process)?, Status::Exited);
        assert!(cluster.lab.child_pids(process)?.is_empty());
    }
    cluster.heal(&kill).await?;
    cluster.finish(&dir).await
}

#[tokio::test]
async fn overlapping_faults_heal_independently() -> Result<()> {
    require!(Namespaces, LoopDevices);
    let (_dir, cluster) = start(GLOBALS, false).await?;
    let nodes = || names(&[ONE]);
    let (kill, pause) = (Fault::Kill { nodes: nodes() }, Fault::Pause { nodes: nodes() });
    let (cut, full) = (Fault::PowerCut { nodes: nodes() }, Fault::DiskFull { node: ONE.into() });
    let probe = cluster.lab.data_dir(ONE)?.join("probe");
    // The write exceeds the 32 MiB reserve that a node releases when its disk fills up.
    let write_error = || fs::write(&probe, vec![1; 40 << 20]).err().and_then(|e| e.raw_os_error());
    for fault in [&pause, &kill, &cut, &full] {
        cluster.install(fault).await?;
    }
    assert_eq!(cluster.dead().await?, [], "an injected exit is expected");
    cluster.heal(&kill).await?;
    assert_eq!(cluster.lab.status(ONE)?, Status::Exited, "the power is still cut");
    assert_eq!(write_error(), Some(rustix::io::Errno::IO.raw_os_error()));
    cluster.heal(&cut).await?;
    assert_eq!(write_error(), Some(rustix::io::Errno::NOSPC.raw_os_error()));
    eventually("the restarted node is paused", || async {
        ensure!(cluster.lab.status(ONE)? == Status::Paused);
        Ok(())
    })
    .await?;
    for fault in [&full, &full, &pause] {
        cluster.heal(fault).await?;
    }
    cluster.get(ONE, port::DIAGNOSTICS, "/ready").await?;
    assert_eq!(cluster.dead().await?, []);

    let error = cluster.install(&Fault::Kill { nodes: names(&["global-4"]) }).await.unwrap_err();
    assert_eq!(error.to_string(), "node global-4 not found");
    cluster.lab.kill(ONE).await?;
    cluster.cycle(&kill).await?;
    assert_eq!(cluster.dead().await?.len(), 1, "a restart must not hide a crash");
    Ok(())
}

#[tokio::test]
async fn network_faults_take_effect_and_heal() -> Result<()> {
    const DELAYED: Duration = Duration::from_millis(200);
    require!(Namespaces, LoopDevices);
    let (dir, cluster) = start(GLOBALS, false).await?;
    let (left, right) = (|| names(&[ONE]), || names(&[TWO]));

    let raft = cluster.lab.endpoint(ONE, TWO, port::RAFT)?;
    let responds = async |mut stream: TcpStream, limit| {
        stream.write_all(b"not a TLS handshake\n").await.unwrap();
        timeout(limit, stream.read_u8()).await.is_ok()
    };
    let established = raft.connect().await?;
    let half_open = Fault::HalfOpen { left: left(), right: right() };
    cluster.install(&half_open).await?;
    assert!(!responds(established, SILENCE).await);
    assert!(responds(raft.connect().await?, HANG_TIMEOUT).await);
    cluster.heal(&half_open).await?;

    let partition = Fault::Partition { left: left(), right: right() };
    let others = names(&[TWO, THREE]);
    let slow = Fault::Slow { left: left(), right: others, delay_ms: 100, jitter_ms: 0 };
    let lossy = Fault::Lossy { left: left(), right: right(), percent: 100 };
    cluster.install(&partition).await?;
    cluster.install(&slow).await?;
    assert!(cluster.is_blocked(ONE, TWO).await? && cluster.is_blocked(TWO, ONE).await?);
    assert!(cluster.dropped_packets(ONE).await? > 0 && cluster.dropped_packets(TWO).await? > 0);
    cluster.install(&lossy).await?;
    cluster.round_trip(TWO, THREE, DELAYED).await?;
    assert!(cluster.round_trip(THREE, ONE, SILENCE).await? >= DELAYED);
    cluster.heal(&partition).await?;
    assert!(cluster.is_blocked(TWO, ONE).await?, "the link is still lossy");
    cluster.heal(&lossy).await?;
    assert!(cluster.round_trip(TWO, ONE, SILENCE).await? >= DELAYED);
    // The restarted process inherits the queue's socket, which must not affect the next delay.
    cluster.cycle(&Fault::Kill { nodes: left() }).await?;
    cluster.heal(&slow).await?;
    cluster.round_trip(ONE, TWO, DELAYED).await?;
    cluster.install(&slow).await?;
    assert!(cluster.round_trip(TWO, ONE, SILENCE).await? >= DELAYED);
    cluster.heal(&slow).await?;

    let one_way = Fault::OneWay { from: left(), to: right() };
    cluster.install(&one_way).await?;
    assert!(cluster.is_blocked(ONE, TWO).await?);
    assert!(cluster.dropped_packets(ONE).await? == 0 && cluster.dropped_packets(TWO).await? > 0);
    cluster.heal(&one_way).await?;
    cluster.round_trip(ONE, TWO, SILENCE).await?;
    cluster.finish(&dir).await
}

#[tokio::test]
async fn rollback_restore_and_wipe_lose_writes() -> Result<()> {
    require!(Namespaces, LoopDevices);
    let (dir, cluster) = start(GLOBALS, false).await?;
    let all = || names(&[ONE, TWO, THREE]);
    let (rollback, restore) = (Fault::Rollback { nodes: all() }, Fault::Restore { nodes: all() });
    assert_eq!(cluster.install(&rollback).await.unwrap_err().to_string(), "no copy to revert to");
    cluster.put_mesh("before").await?;
    for fault in [rollback, restore] {
        cluster.keep_copy(&fault).await?;
        cluster.put_mesh("after").await?;
        // The data must also be replaced on a disk without power.
        let cut = Fault::PowerCut { nodes: names(&[TWO]) };
        cluster.install(&cut).await?;
        cluster.cycle(&fault).await?;
        cluster.heal(&cut).await?;
        assert_eq!(cluster.meshes().await?, ["before"], "{fault}");
    }
    cluster.cycle(&Fault::Empty { nodes: all() }).await?;
    assert!(cluster.meshes().await?.is_empty());
    cluster.finish(&dir).await
}

#[tokio::test]
async fn clock_jump_persists_until_healed() -> Result<()> {
    require!(Namespaces, LoopDevices, Binary("faketime"));
    let (dir, cluster) = start(GLOBALS, true).await?;
    let offset_hours = async || {
        let response = cluster.get(ONE, port::REST, "/meshes").await?;
        let date = OffsetDateTime::parse(response.headers["date"].to_str()?, &Rfc2822)?;
        anyhow::Ok(((date - OffsetDateTime::now_utc()).whole_minutes() + 1).div_euclid(60))
    };
    let jump = |hours: i64| Fault::ClockJump { node: ONE.into(), seconds: hours * 3600 };
    cluster.install(&jump(1)).await?;
    assert_eq!(offset_hours().await?, 1);
    cluster.heal(&jump(1)).await?;
    cluster.install(&jump(-2)).await?;
    for expected in [-2, 0] {
        cluster.cycle(&Fault::Kill { nodes: names(&[ONE]) }).await?;
        assert_eq!(offset_hours().await?, expected);
        cluster.heal(&jump(-2)).await?;
    }
    cluster.finish(&dir).await
}

#[tokio::test]
async fn disk_faults_stop_node_until_healed() -> Result<()> {
    use DiskFault::{Flipped, SyncFails, Torn, Wiped};
    require!(Namespaces, LoopDevices, Binary("strace"));
    let (dir, cluster) = start(GLOBALS, false).await?;
    cluster.put_mesh("before").await?;
    let mut writes = 0;
    for kind in [Flipped { percent: 40 }, Wiped, SyncFails, Torn { bytes: 777 }] {
        let is_fatal = !matches!(kind, Torn { .. });
        let fault = Fault::Disk { node: ONE.into(), kind };
        let mut install = cluster.install(&fault);
        // Keep writing so that there is an fsync to fail.
        let fail_stop = loop {
            writes += 1;
            let mesh = format!("m{writes}");
            tokio::select! {
                result = &mut install => break result?,
                result = cluster.put_mesh(&mesh) => result?,
            }
        };
        let reported =
            |stop: &FailStop| stop.exited && stop.log_tail.contains(&stop.expected_message);
        assert_eq!(fail_stop.as_ref().map(reported), is_fatal.then_some(true), "{fail_stop:?}");
        assert_eq!(cluster.lab.status(ONE)?, Status::Exited);
        cluster.heal(&fault).await?;
        cluster.get(ONE, port::DIAGNOSTICS, "/ready").await?;
    }
    // Every quorum includes one of these nodes.
    let slow = [ONE, TWO].map(|node| Fault::SlowSync { node: node.into(), delay_ms: 200 });
    cluster.install(&slow[0]).await.and(cluster.install(&slow[1]).await)?;
    let start = Instant::now();
    cluster.put_mesh("slow").await?;
    assert!(start.elapsed() >= Duration::from_millis(200));
    cluster.heal(&slow[0]).await.and(cluster.heal(&slow[1]).await)?;
    cluster.get(ONE, port::REST, "/meshes/before").await?;
    cluster.finish(&dir).await
}
