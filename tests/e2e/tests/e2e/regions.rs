//! Control planes with default flags, whose nodes are far apart or have slow disks.
//!
//! Requests are not retried while there is a leader. Times are asserted only as lower bounds, which
//! show that the emulation is in effect.

use std::process::Stdio;
use std::time::{Duration, Instant};

use higuma_e2e::*;
use rand::distr::{Alphanumeric, SampleString as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::*;

const ROUND_TRIP: Duration = Duration::from_millis(200);
const SYNC_TIME: Duration = Duration::from_millis(250);
const EDIT_FIREWALL: &str = "iptables-restore --noflush --wait 60";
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

/// Returns the first number after `label` in `text`.
fn number_after(text: &str, label: &str) -> Result<f64> {
    let (_, rest) = text.split_once(label).with_context(|| format!("no {label:?} in {text}"))?;
    let number = rest.split_whitespace().next().unwrap_or_default();
    number.parse().with_context(|| format!("no number after {label:?} in {text}"))
}

#[tokio::test]
async fn status_says_why_distant_member_is_unreachable() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3)).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;

    // The refusal takes longer than a status query waits for a member that has failed.
    lab.kill("global-3").await?;
    lab.set_links("global-1", "global-3", Link::with_round_trip(Duration::from_millis(700)))?;

    let check = async || {
        let response = lab.rest("global-1")?.get("/_cluster").await?.ok()?;
        let status: Value = serde_json::from_str(&response.body)?;
        let member = &status["members"][2];
        let error = member["error"].as_str().unwrap_or_default();
        ensure!(error.contains("Connection refused"), "{member}");
        Ok(())
    };
    eventually("the status names the cause", check).await?;
    lab.finish()
}

#[tokio::test]
async fn health_reports_distance_and_lost_members() -> Result<()> {
    require!(Namespaces);
    let lab = start_in_regions(Topology::new().globals(3).manifests(&[&mesh("default")])).await?;
    let leader = lab.leader("global").await?;
    let followers: Vec<_> = GLOBALS.into_iter().filter(|node| *node != leader).collect();
    let near = followers[0];
    let far = followers[1];
    let far_id = lab.node(far)?.id().context("no node ID")?;
    let round_trip_ms = ROUND_TRIP.as_secs_f64() * 1000.0;

    // A follower reports what the leader sees.
    lab.cli_at(near, "cluster status --wait 100s").prints("Health: tolerates 1 failure").await?;
    let status = lab.cli_at(near, "cluster status").json().await?;
    let member = &status["members"][far_id as usize - 1];
    assert!(member["roundTripMs"].as_f64() >= Some(round_trip_ms), "{member}");
    assert!(member["syncMs"].is_f64(), "{member}");

    let check = lab.cli_at(near, "check").prints("the cluster tolerates 1 failure").await?;
    assert!(number_after(&check.stdout, &format!("node {far_id}: round trip"))? >= round_trip_ms);

    let round_trip = format!("member_round_trip_seconds{{member=\"{far_id}\"}}");
    assert!(metric(&lab, &leader, &round_trip).await? >= ROUND_TRIP.as_secs_f64());
    assert!(metric(&lab, &leader, "higuma_store_member_sync_seconds").await? > 0.0);
    assert_eq!(metric(&lab, &leader, "higuma_store_failure_tolerance").await?, 1.0);

    // Writes still succeed, and the node that is asked still reaches every member.
    lab.partition(&leader, far)?;
    let tolerance = async || metric(&lab, &leader, "higuma_store_failure_tolerance").await;
    wait_eq("the failure tolerance", 0.0, tolerance).await?;
    let check = lab.cli_at(near, "check").exits(1).await?;
    check.assert_stdout("the cluster tolerates 0 failures");
    check.assert_stdout("the leader cannot reach it");
    write_policy(&lab, near, "degraded").await?;

    lab.kill(&followers.join(",")).await?;
    wait_eq("the failure tolerance", -1.0, tolerance).await?;
    lab.cli_at(&leader, "check").exits(1).await?.assert_stdout("a test write through node");
    lab.cli_at(&leader, "cluster status").run().await?.assert_stdout("Health: no quorum");
    wait_readiness(&lab, &leader, 503, "quorum").await?;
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

/// Makes a node's syncs hang until the returned process is dropped.
async fn hang_disk(lab: &Lab, node: &str) -> Result<Child> {
    let strace = command("strace")
        .args(["--follow-forks", "--output=/dev/null", "--trace=fsync,fdatasync"])
        .args(["--inject=fsync,fdatasync:delay_enter=600s"])
        .args([format!("--attach={}", lab.pid(node)?)]);
    let mut strace = strace.into_command()?.stderr(Stdio::piped()).spawn()?;

    let stderr = strace.stderr.as_mut().context("no stderr")?;
    let line = BufReader::new(stderr).lines().next_line().await?.unwrap_or_default();
    ensure!(line.contains("attached"), "strace failed: {line}");
    Ok(strace)
}

#[tokio::test]
async fn hung_disk_in_idle_cluster_fails_check_and_prevents_removal() -> Result<()> {
    // Attaching to a process needs root, as namespaces do.
    require!(Namespaces, Binary("strace"));
    let lab = Lab::loopback(Topology::new().globals(3).manifests(&[&mesh("default")])).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    lab.cli("check").ok().await?;

    let strace = hang_disk(&lab, "global-2").await?;
    let check = lab.cli_at("global-1", "check").exits(1).await?.stdout;
    let failure = check.lines().find(|line| line.contains("✗ node 2: ")).unwrap_or_default();
    // The member's own report and the leader's deadline race.
    let reasons = ["its log syncs are so slow", "it has not synced log entry"];
    assert!(reasons.iter().any(|reason| failure.contains(reason)), "{check}");
    drop(strace);
    eventually("the disk recovers", || lab.cli("check").ok()).await?;

    let strace = hang_disk(&lab, "global-2").await?;
    lab.cli_at("global-1", "cluster status --wait 1s").fails(3, "node 2: ").await?;
    drop(strace);
    eventually("the disk recovers", || lab.cli("check").ok()).await?;

    let strace = hang_disk(&lab, "global-2").await?;
    let remove = lab.cli_at("global-1", "cluster remove 3");
    remove.fails(1, "the cluster would lose quorum").await?.assert_stderr("node 2 (");
    write_policy(&lab, "global-1", "after").await?;

    // A traced process is not reaped until its tracer exits.
    drop(strace);
    lab.finish()
}

#[tokio::test]
async fn leadership_is_not_transferred_to_hung_disk() -> Result<()> {
    require!(Namespaces, Binary("strace"));
    let lab = Lab::loopback(Topology::new().globals(3).manifests(&[&mesh("default")])).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    lab.cli("check").ok().await?;
    let leader = lab.rest("global-1")?;

    let strace = hang_disk(&lab, "global-3").await?;
    let response = leader.request("POST", "/_cluster/leader", Some(&json!({"to": 3}))).await?;
    assert_eq!(response.status, 503, "{}", response.body);
    assert_contains(&response.body, "node 3 did not sync a test write");

    let transfer = lab.cli_at("global-1", "cluster transfer-leader");
    transfer.prints("from node 1 to node 2").await?;

    drop(strace);
    lab.finish()
}

#[tokio::test]
async fn zone_replaces_leader_that_cannot_reach_global() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(1).zone("east", 3).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    let first_leader = lab.leader("east").await?;

    lab.partition(&first_leader, "global")?;
    apply(&lab, &mesh("later"), "").ok().await?;
    eventually("the zone syncs", || lab.cli_at("east", "get meshes").prints("later")).await?;
    assert_ne!(lab.leader("east").await?, first_leader);

    // Now no replica is a better leader, and a follower reports the leader's problem.
    lab.partition("east", "global")?;
    let check = || async {
        let output = lab.cli_at(&first_leader, "check").exits(1).await?;
        let is_reported = output.stdout.contains("cannot sync with the global control plane");
        ensure!(is_reported, "{}", output.stdout);
        Ok(())
    };
    eventually("a follower's check fails", check).await?;
    lab.finish()
}

/// Writes a policy at the global that compresses to about `kilobytes` kB.
async fn write_large_policy(lab: &Lab, name: &str, kilobytes: usize) -> Result<()> {
    let mut sources = Vec::new();
    for _ in 0..kilobytes * 10 {
        let service = Alphanumeric.sample_string(&mut rand::rng(), 130);
        sources.push(json!({"match": {"kuma.io/service": service}}));
    }

    let policy = json!({
        "type": "TrafficPermission",
        "mesh": "default",
        "name": name,
        "sources": sources,
        "destinations": [{"match": {"kuma.io/service": "*"}}],
    });
    put(lab, "global", &format!("/meshes/default/traffic-permissions/{name}"), &policy).await
}

async fn wait_for_policy_in_zone(lab: &Lab, name: &str) -> Result<()> {
    let has_policy = || lab.cli_at("east", "get traffic-permissions").prints(name);
    eventually(&format!("the zone has policy {name}"), has_policy).await?;
    Ok(())
}

#[tokio::test]
async fn zone_catches_up_over_narrow_link() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(1).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;

    // These fill one batch, which takes about eight seconds to arrive.
    lab.kill("east").await?;
    for number in 0..8 {
        write_large_policy(&lab, &format!("large-{number}"), 100).await?;
    }
    let link = Link { bits_per_second: Some(1_000_000), ..Link::with_round_trip(ROUND_TRIP) };
    lab.set_links("east", "global", link)?;

    let offset = lab.log("east")?.len();
    lab.spawn("remote-east").await?;
    eventually("check passes", || lab.cli("check").ok()).await?;
    lab.cli_at("east", "get traffic-permissions").prints("large-7").await?;
    assert_omits(&lab.log("east")?[offset..], "cannot reach the global");

    // The zone's own check does not pass either while changes are on their way.
    for number in 0..4 {
        write_large_policy(&lab, &format!("later-{number}"), 100).await?;
    }
    eventually("check passes in the zone", || lab.cli_at("east", "check").ok()).await?;
    lab.cli_at("east", "get traffic-permissions").prints("later-3").await?;
    lab.finish()
}

#[tokio::test]
async fn uploads_that_fill_a_narrow_link_succeed() -> Result<()> {
    const UPLOADS: usize = 12;
    /// Together, they take 20 s.
    const UPLOAD_BYTES: usize = 800_000;

    require!(Namespaces);
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api").without_app());
    let lab = Lab::namespaces(topology).await?;

    // It never responds, because any frame would show that the connection is alive.
    let application = lab.local("api", port::APP)?.listen()?;
    let admin = lab.envoy_admin("web")?;
    let api = lab.address("api")?.to_string();
    let is_endpoint = async || Ok(admin.get("/clusters").await?.body.contains(&api));
    wait_eq("api is an endpoint", true, is_endpoint).await?;

    // Uploads that wait for a connection are buffered for retries, and would then be queued all at once.
    let mut first = lab.upstream("web", "api")?.connect().await?;
    first.write_all(b"GET / HTTP/1.1\r\nhost: api\r\n\r\n").await?;
    let _unanswered = timeout(Duration::from_secs(100), application.accept()).await??;

    let link = Link { bits_per_second: Some(4_000_000), ..Link::default() };
    lab.set_one_way_links("web", "api", link)?;

    let mut clients = Vec::new();
    let mut tasks = JoinSet::new();
    for _ in 0..UPLOADS {
        let (reader, mut writer) = lab.upstream("web", "api")?.connect().await?.into_split();
        clients.push(reader);
        tasks.spawn(async move {
            let head =
                format!("POST / HTTP/1.1\r\nhost: api\r\ncontent-length: {UPLOAD_BYTES}\r\n\r\n");
            writer.write_all(head.as_bytes()).await?;
            writer.write_all(&vec![0; UPLOAD_BYTES]).await?;
            writer.forget();
            anyhow::Ok(None)
        });
    }
    for _ in 0..UPLOADS {
        let (mut stream, _) = timeout(Duration::from_secs(100), application.accept()).await??;
        tasks.spawn(async move {
            let read = stream.read_exact(&mut vec![0; UPLOAD_BYTES]).await;
            read.context("an upload was cut off")?;
            Ok(Some(stream))
        });
    }

    // The connections stay open until all uploads have arrived.
    for result in tasks.join_all().await {
        result?;
    }
    lab.finish()
}

/// Returns a policy of about 30 kB that a zone can own.
pub(crate) fn large_zone_policy(name: &str) -> Value {
    let format = json!({"type": "Plain", "plain": "x".repeat(7_500)});
    let backend = json!({"type": "File", "file": {"path": "/dev/stdout", "format": format}});
    let rule = json!({"targetRef": {"kind": "Mesh"}, "default": {"backends": vec![backend; 4]}});
    json!({"type": "MeshAccessLog", "mesh": "default", "name": name, "spec": {"to": [rule]}})
}

/// Returns the versions at which `node` stored the policies in the list at `path`.
async fn stored_versions(lab: &Lab, node: &str, path: &str) -> Result<Vec<String>> {
    let list: Value = serde_json::from_str(&lab.rest(node)?.get(path).await?.ok()?.body)?;

    let mut versions = Vec::new();
    for item in list["items"].as_array().context("no items")? {
        let name = item["name"].as_str().context("no name")?;
        let response = lab.rest(node)?.get(&format!("{path}/{name}")).await?.ok()?;
        versions.push(response.headers.get("etag").context("no ETag")?.to_str()?.to_owned());
    }
    Ok(versions)
}

#[tokio::test]
async fn backlog_takes_effect_at_once_in_both_directions() -> Result<()> {
    const LOGS: &str = "/meshes/default/meshaccesslogs";
    const TIMEOUTS: &str = "/meshes/default/meshtimeouts";
    require!(Namespaces);
    let topology = Topology::new().globals(1).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    eventually("the zone is in sync", || lab.cli("check").ok()).await?;

    // On an open stream, the first policy would be sent by itself and arrive after the partition.
    let offset = lab.log("east")?.len();
    lab.partition("east", "global")?;
    eventually("the zone disconnects", || async {
        ensure!(lab.log("east")?[offset..].contains("cannot reach the global"), "still connected");
        Ok(())
    })
    .await?;

    // More than one batch lies between the two policies of each side.
    for (node, large_policies) in [("global", 70), ("east", 5)] {
        write_policy(&lab, node, &format!("{node}-first")).await?;
        for number in 0..large_policies {
            let name = format!("{node}-{number}");
            put(&lab, node, &format!("{LOGS}/{name}"), &large_zone_policy(&name)).await?;
        }
        write_policy(&lab, node, &format!("{node}-last")).await?;
    }
    lab.heal()?;
    eventually("check passes", || lab.cli("check").ok()).await?;

    // The lists are sorted by name.
    let at_global = stored_versions(&lab, "global", TIMEOUTS).await?;
    assert_eq!(at_global.len(), 4);
    assert_eq!(at_global[0], at_global[1], "the global showed a part of the zone's backlog");
    let at_zone = stored_versions(&lab, "east", TIMEOUTS).await?;
    assert_eq!(at_zone.len(), 4);
    assert_eq!(at_zone[2], at_zone[3], "the zone showed a part of the global's backlog");
    lab.finish()
}

#[tokio::test]
async fn backlog_of_zone_crosses_narrow_links_between_global_nodes() -> Result<()> {
    const POLICIES: &str = "/meshes/default/meshaccesslogs";
    require!(Namespaces);
    let topology = Topology::new().globals(3).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    eventually("the zone is in sync", || lab.cli("check").ok()).await?;

    // As one batch, these would need seven seconds.
    lab.partition("east", "global")?;
    for number in 0..60 {
        let name = format!("large-{number}");
        put(&lab, "east", &format!("{POLICIES}/{name}"), &large_zone_policy(&name)).await?;
    }

    let link = Link { bits_per_second: Some(2_000_000), ..Link::default() };
    lab.set_links("global", "global", link)?;
    lab.heal()?;
    eventually("check passes", || lab.cli_at("global-1", "check").ok()).await?;

    let stored = lab.rest("global-1")?.get(&format!("{POLICIES}?size=1")).await?.ok()?;
    let stored: Value = serde_json::from_str(&stored.body)?;
    assert_eq!(stored["total"], 60, "check passed before the global had all changes");
    assert_omits(&lab.log("east")?, "failed to write the batch");
    lab.finish()
}

#[tokio::test]
async fn zone_replaces_leader_whose_link_drops_large_packets() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(1).zone("east", 3).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    let first_leader = lab.leader("east").await?;

    lab.set_one_way_links("global", &first_leader, Link { mtu: Some(1400), ..Link::default() })?;
    write_large_policy(&lab, "large", 20).await?;

    wait_for_policy_in_zone(&lab, "large").await?;
    assert_ne!(lab.leader("east").await?, first_leader);
    lab.finish()
}

#[tokio::test]
async fn zone_leaves_global_node_that_is_cut_off_from_the_others() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(3).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    let zone_has = async |name| {
        let get_meshes = || lab.cli_at("east", "get meshes").prints(name);
        eventually(&format!("the zone has mesh {name}"), get_meshes).await
    };

    // This leaves the zone connected to node 1.
    lab.partition("east", "global-2,global-3")?;
    put(&lab, "global-2", "/meshes/first", &json!({"type": "Mesh", "name": "first"})).await?;
    zone_has("first").await?;
    lab.heal()?;

    lab.cli("cluster transfer-leader --to 2").ok().await?;
    lab.partition("global-1", "global-2,global-3")?;
    put(&lab, "global-2", "/meshes/second", &json!({"type": "Mesh", "name": "second"})).await?;
    zone_has("second").await?;
    lab.finish()
}

#[tokio::test]
async fn check_at_global_fails_while_zone_cannot_store_changes() -> Result<()> {
    require!(Namespaces, Binary("strace"));
    let topology = Topology::new().globals(1).zone("east", 3).manifests(&[&mesh("default")]);
    let lab = Lab::loopback(topology).await?;
    lab.cli_at("east", "cluster transfer-leader --to 1").ok().await?;
    eventually("the zone is in sync", || lab.cli("check").ok()).await?;

    let second = hang_disk(&lab, "remote-east-2").await?;
    let third = hang_disk(&lab, "remote-east-3").await?;
    let output = lab.cli("check").exits(1).await?;
    output.assert_stdout("a test write in zone east failed");
    output.assert_stdout("replica 2 of zone east: ");

    drop(second);
    drop(third);
    eventually("the zone recovers", || lab.cli("check").ok()).await?;
    lab.finish()
}

#[tokio::test]
async fn check_at_global_fails_while_zone_followers_cannot_reach_each_other() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(1).zone("east", 3).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    lab.cli_at("east", "cluster transfer-leader --to 1").ok().await?;
    eventually("the zone is in sync", || lab.cli("check").ok()).await?;

    lab.partition("remote-east-2", "remote-east-3")?;
    wait_for_failed_check(&lab, "replica 2 of zone east: it cannot reach node 3").await?;

    lab.heal()?;
    eventually("the zone recovers", || lab.cli("check").ok()).await?;
    lab.finish()
}

#[tokio::test]
async fn check_reports_global_nodes_that_zone_cannot_fail_over_to() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(3).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;

    lab.partition("east", "global-2,global-3")?;
    let problem = "replica 1 of zone east can connect to only 1 of 3 global nodes";
    wait_for_failed_check(&lab, problem).await?;
    let output = lab.cli_at("east", "check").exits(1).await?;
    output.assert_stdout(problem);
    output.assert_stdout(&format!("{}:5685", lab.address("global-2")?));

    lab.heal()?;
    lab.partition("east", "global-3")?;
    let warning = "replica 1 of zone east cannot use all of its global addresses";
    eventually("check only warns", || lab.cli("check").prints(warning)).await?;

    lab.heal()?;
    eventually("check passes", || lab.cli("check").prints("All checks passed")).await?;
    lab.finish()
}

#[tokio::test]
async fn check_tells_load_balancer_from_single_global_node() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(3).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    let first = lab.address("global-1")?;
    let second = lab.address("global-2")?;

    lab.configure("east", Settings::new().flag("--global", format!("{first}:5685")))?;
    lab.restart("east").await?;
    let warning = "replica 1 of zone east can connect to only 1 of 3 global nodes";
    eventually("check warns", || lab.cli("check").prints(warning)).await?;

    // From now on, the first node's address leads to two nodes in turn.
    lab.cli("generate cluster-tls --cluster-name lab --out pki --renew --nodes")
        .args([format!("2={second},2={first}")])
        .ok()
        .await?;
    let balance = format!(
        "*nat\n-A OUTPUT -d {first} -m statistic --mode nth --every 2 --packet 0 \
         -j DNAT --to-destination {second}\nCOMMIT\n"
    );
    lab.network("remote-east")?.configure(EDIT_FIREWALL, &balance)?;
    eventually("check passes", || lab.cli("check").prints("All checks passed")).await?;
    lab.finish()
}

#[tokio::test]
async fn node_that_cannot_open_connections_is_not_promoted() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3).spare_globals(1)).await?;
    lab.start("global-4").await?;
    lab.wait_for_log("global-4", "waiting to be added").await?;
    let network = lab.network("global-4")?;
    network.configure(
        EDIT_FIREWALL,
        "*filter\n-A OUTPUT -p tcp --syn --dport 5684 -j DROP\nCOMMIT\n",
    )?;

    let add = format!("cluster add 4 --address {}:5684", lab.address("global-4")?);
    eventually("the promotion is delayed", || async {
        let output = lab.cli(&add).args(["--timeout", "2s"]).run().await?;
        ensure!(output.stderr.contains("node 4 has not connected to node"), "{output}");
        Ok(())
    })
    .await?;

    network.configure(EDIT_FIREWALL, "*filter\n-F OUTPUT\nCOMMIT\n")?;
    lab.cli(&add).prints("4 voters").await?;
    lab.finish()
}

#[tokio::test]
async fn node_that_cannot_reach_a_follower_is_not_promoted() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3).spare_globals(1)).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    lab.start("global-4").await?;
    lab.wait_for_log("global-4", "waiting to be added").await?;
    lab.partition("global-2", "global-4")?;

    let leader = lab.rest("global-1")?;
    let address = format!("{}:5684", lab.address("global-4")?);
    let learner = json!({"id": 4, "address": address, "replaces": 3});
    leader.request("POST", "/_cluster/members", Some(&learner)).await?.ok()?;

    let promotion = json!({"replaces": 3});
    eventually("the promotion names the broken link", || async {
        let response = leader.request("POST", "/_cluster/members/4/vote", Some(&promotion)).await?;
        assert_eq!(response.status, 503, "{}", response.body);
        ensure!(response.body.contains("node 4 cannot reach node 2"), "{}", response.body);
        Ok(())
    })
    .await?;

    lab.heal()?;
    let mistyped = lab.cli(&format!("cluster replace 33 --with 4 --address {address}"));
    mistyped.fails(1, "node 33 is not a member").await?;
    let replace = lab.cli(&format!("cluster replace 3 --with 4 --address {address}"));
    replace.prints("node 4 replaced node 3").await?;
    lab.finish()
}

#[tokio::test]
async fn restarted_node_is_not_healthy_until_it_reaches_all_members() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3)).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;

    // The periodic probes need about 20 seconds to report this.
    lab.kill("global-3").await?;
    lab.set_links("global-2", "global-3", Link { mtu: Some(1400), ..Link::default() })?;
    lab.start("global-3").await?;

    let wait = lab.cli_at("global-1", "cluster status --wait 3s");
    let check = lab.cli_at("global-1", "check");
    let (wait, check) = tokio::try_join!(wait.exits(3), check.exits(1))?;
    wait.assert_stderr("waiting for a healthy cluster");
    check.assert_stdout("the cluster tolerates 0 failures");

    lab.set_links("global-2", "global-3", Link::default())?;
    lab.cli("cluster status --wait 100s").prints("Health: tolerates 1 failure").await?;
    lab.finish()
}

/// Returns a transaction that stores 900 kB.
fn large_transaction(number: usize) -> Result<hyper::Request<String>> {
    let data = "eHh4".repeat(15_000);
    let mut operations = Vec::new();
    for part in 0..20 {
        let name = format!("large-{number}-{part}");
        let secret = json!({"type": "Secret", "mesh": "default", "name": name, "data": data});
        operations.push(json!({"put": secret}));
    }
    let request = hyper::Request::post("/_transactions").header("content-type", "application/json");
    Ok(request.body(json!({"operations": operations}).to_string())?)
}

#[tokio::test]
async fn burst_of_large_writes_leaves_no_backlog_on_narrow_links() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3).manifests(&[&mesh("default")])).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    let link = Link { bits_per_second: Some(10_000_000), ..Link::default() };
    lab.set_links("global", "global", link)?;

    // The links need 17 seconds for all of these.
    let clients = [lab.rest("global-1")?, lab.rest("global-2")?];
    let mut requests = Vec::new();
    for (number, client) in (0..24).zip(clients.iter().cycle()) {
        let transaction = large_transaction(number)?;
        requests.push(async move { client.http().await?.send(transaction).await });
    }
    for response in futures::future::try_join_all(requests).await? {
        assert!([200, 503, 504].contains(&response.status), "{}", response.body);
    }

    write_policy(&lab, "global-1", "at-leader").await?;
    write_policy(&lab, "global-2", "at-follower").await?;
    lab.finish()
}

#[tokio::test]
async fn leader_stays_if_remaining_voters_cannot_reach_each_other() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3)).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    lab.partition("global-2", "global-3")?;

    let output = lab.cli_at("global-1", "cluster remove 1").exits(1).await?;
    output.assert_stderr("the remaining voters cannot reach each other");
    assert_eq!(lab.leader("global").await?, "global-1");
    wait_for_failed_check(&lab, "it cannot reach node 3").await?;
    lab.finish()
}

/// Waits until `check` fails at the first global node, and prints `text`.
async fn wait_for_failed_check(lab: &Lab, text: &str) -> Result<()> {
    eventually(&format!("check reports {text:?}"), || async {
        let output = lab.cli_at("global-1", "check").exits(1).await?;
        ensure!(output.stdout.contains(text), "{output}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn check_reports_expiring_certificate_of_another_node() -> Result<()> {
    require!(Binary("faketime"));
    let lab = Lab::loopback(Topology::new().globals(3)).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;

    // A certificate for one day, of which 30 seconds remain.
    lab.cli("generate cluster-tls --cluster-name lab --out pki --renew --days 1 --nodes")
        .args([format!("3={}", lab.address("global-3")?)])
        .env("LD_PRELOAD", faketime_library()?)
        .env("FAKETIME", "-86370")
        .ok()
        .await?;
    let expiring = "node 3: the control plane certificate";
    eventually("check warns", || lab.cli_at("global-1", "check").prints(expiring)).await?;

    // The open connections keep working after the expiry, but node 3 could not open another.
    wait_for_failed_check(&lab, "expired at").await?;
    wait_for_failed_check(&lab, "the cluster tolerates 0 failures").await?;
    lab.finish()
}

/// Sends a request with a user token and any idempotency key, and returns the status.
async fn status_with_token(
    lab: &Lab,
    node: &str,
    token: &str,
    call: &str,
    idempotency_key: Option<&str>,
    body: Value,
) -> Result<u16> {
    let (method, path) = call.split_once(' ').context("no method")?;
    let mut request = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header("authorization", format!("Bearer {token}"))
        .header("content-type", "application/json");
    if let Some(key) = idempotency_key {
        request = request.header("idempotency-key", key);
    }

    let request = request.body(body.to_string())?;
    Ok(lab.rest(node)?.http().await?.send(request).await?.status)
}

#[tokio::test]
async fn lagging_follower_knows_new_and_revoked_tokens() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(3).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;
    let lag = Link { delay: Duration::from_millis(500), ..Link::default() };
    lab.set_one_way_links("global-1", "global-3", lag)?;

    // This also creates the first signing key.
    let user = json!({"name": "ann", "groups": ["mesh-system:admin"], "validFor": "1h"});
    let token =
        lab.rest("global-1")?.request("POST", "/tokens/user", Some(&user)).await?.ok()?.body;
    let call = |call, body| status_with_token(&lab, "global-3", &token, call, None, body);
    assert_eq!(call("GET /meshes", Value::Null).await?, 200);

    let put_once = || {
        let body = json!({"type": "Mesh", "name": "once"});
        status_with_token(&lab, "global-3", &token, "PUT /meshes/once", Some("first"), body)
    };
    assert_eq!(put_once().await?, 201);

    lab.write("ann.token", &token)?;
    lab.cli_at("global-1", "token revoke --file ann.token").ok().await?;
    let new_mesh = json!({"type": "Mesh", "name": "new"});
    let statuses = futures::future::try_join_all([
        call("GET /meshes", Value::Null),
        call("PUT /meshes/new", new_mesh.clone()),
        call("POST /_transactions", json!({"operations": [{"put": new_mesh}]})),
        put_once(),
        call("POST /tokens/user", user),
        call("POST /_cluster/leader", json!({"to": 2})),
    ]);
    assert_eq!(statuses.await?, [401; 6]);
    lab.finish()
}

#[tokio::test]
async fn lagging_follower_rejects_conditional_write_to_deleted_mesh_as_not_found() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::new().globals(3).manifests(&[&mesh("gone")])).await?;
    lab.cli("cluster transfer-leader --to 1").ok().await?;

    let path = "/meshes/gone/secrets/key";
    let secret = |data| json!({"type": "Secret", "mesh": "gone", "name": "key", "data": data});
    let created = lab.rest("global-3")?.request("PUT", path, Some(&secret("YQ=="))).await?.ok()?;
    let etag = created.headers.get("etag").context("no ETag")?;

    let lag = Link { delay: Duration::from_millis(500), ..Link::default() };
    lab.set_one_way_links("global-1", "global-3", lag)?;
    lab.rest("global-1")?.request("DELETE", "/meshes/gone", None).await?.ok()?;

    let update = hyper::Request::put(path)
        .header("if-match", etag)
        .header("content-type", "application/json")
        .body(secret("Yg==").to_string())?;
    let response = lab.rest("global-3")?.http().await?.send(update).await?;
    assert_eq!(response.status, 404, "{}", response.body);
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
