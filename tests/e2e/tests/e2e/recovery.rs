//! Backups, and recovery from data loss in the global control plane or a zone.

use std::cell::Cell;
use std::fs;
use std::time::Duration;

use higuma_e2e::*;

use crate::regions::large_zone_policy;
use crate::support::*;

const ZONES: [&str; 2] = ["east", "west"];
const NO_TERMINAL: &str = "stdin is not a terminal";

fn two_zones(globals: u8) -> Topology {
    Topology::new().globals(globals).zone("east", 1).zone("west", 1)
}

/// Starts two zones, with traffic from `web` in east to `billing` in west.
async fn start_with_load(globals: u8) -> Result<(Lab, Load)> {
    let topology = two_zones(globals)
        .ingress("west")
        .workload("east", Workload::new("web").upstream("billing"))
        .workload("west", Workload::new("billing"));
    let lab = Lab::loopback(topology).await?;
    let load = Load::start(&lab, &[("web", "billing")])?;
    Ok((lab, load))
}

/// Waits until each zone has exactly these TrafficPermissions, given in sorted order.
async fn wait_policies(lab: &Lab, expected: &[&str]) -> Result<()> {
    for zone in ZONES {
        wait_eq(&format!("the policy list of {zone}"), expected, async || {
            let path = "/meshes/default/traffic-permissions?consistency=stale";
            let list = lab.rest(zone)?.get(path).await?.ok()?.json()?;
            let names = list["items"].as_array().into_iter().flatten().filter_map(|item| {
                item["labels"]["kuma.io/display-name"].as_str().or_else(|| item["name"].as_str())
            });
            let mut names: Vec<_> = names.map(str::to_owned).collect();
            names.sort();
            Ok(names)
        })
        .await?;
    }
    Ok(())
}

async fn wait_zones(lab: &Lab, status: &str) -> Result<Vec<Value>> {
    futures::future::try_join_all(ZONES.map(|zone| wait_zone(lab, zone, status))).await
}

/// Kills the selected control plane nodes and deletes their data.
async fn wipe(lab: &Lab, selector: &str) -> Result<()> {
    lab.kill(selector).await?;
    lab.nodes(selector)?.iter().try_for_each(|n| Ok(fs::remove_dir_all(lab.data_dir(&n.name)?)?))
}

/// Prepares a command that creates a new cluster in the data directory of `global-1`.
fn recover(lab: &Lab, command: &str) -> Result<Exec> {
    let flags = "--data-dir data/global-1 --secrets-key-file pki/secrets.keys --members";
    Ok(lab.cli(&format!("{command} {flags} {}", global_members(lab)?)))
}

#[tokio::test]
async fn standalone_zone_is_restored_from_a_backup() -> Result<()> {
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api"));
    let lab = Lab::loopback(topology).await?;
    let load = Load::start(&lab, &[("web", "api")])?;
    lab.cli("backup saved").ok().await?;
    apply(&lab, &allow("later", "*"), "--wait").ok().await?;

    wipe(&lab, "remote-east").await?;
    let restore = lab.cli("restore saved --secrets-key-file pki/secrets.keys --data-dir");
    restore.args([lab.data_dir("remote-east")?]).prints("--zone east").await?;
    lab.start("remote-east").await?;

    let permissions = lab.cli("get traffic-permissions").prints("allow-all").await?;
    assert_omits(&permissions.stdout, "later");
    load.wait_for("web", "api", 100).await?;
    load.finish().await?;

    // The proxies follow the restored zone.
    lab.cli("delete traffic-permission allow-all").ok().await?;
    let api = lab.upstream("web", "api")?;
    wait_eq("the status", 403, async || Ok(api.get("/").await?.status)).await?;
    lab.finish()
}

#[tokio::test]
async fn restored_state_keeps_its_role() -> Result<()> {
    let standalone = Lab::loopback(Topology::new().zone("east", 1)).await?;
    let federated = Lab::loopback(Topology::new().globals(1).zone("east", 1)).await?;
    standalone.cli("backup saved").ok().await?;
    federated.cli("backup saved").ok().await?;

    for (source, target, node, error) in [
        (&standalone, &federated, "global-1", "belongs to a standalone zone"),
        (&federated, &standalone, "remote-east", "restored from a global"),
    ] {
        wipe(target, node).await?;
        let keys = source.dir().join("pki/secrets.keys");
        target.configure(node, Settings::new().flag("--secrets-key-file", keys.display()))?;

        let members = format!("1={}:5684", target.address(node)?);
        let restore = format!(
            "restore saved --members {members} --secrets-key-file pki/secrets.keys --data-dir"
        );
        source.cli(&restore).args([target.data_dir(node)?]).ok().await?;
        assert_contains(&failed_start(target, node, 1).await?, error);
    }

    standalone.finish()?;
    federated.finish()
}

#[tokio::test]
async fn zones_fence_rolled_back_global_until_adopted() -> Result<()> {
    let (lab, load) = start_with_load(3).await?;
    let with_global_down = async |script| {
        lab.kill("global").await?;
        lab.exec("global", "sh").args(["-ec", script]).ok().await?;
        lab.start("global").await
    };
    with_global_down("mkdir old; cp -a data/global-* old").await?;
    apply(&lab, &allow("second", "*"), "").ok().await?;
    lab.cli("delete traffic-permission allow-all").ok().await?;
    wait_policies(&lab, &["second"]).await?;
    with_global_down("rm -r data/global-*; mv old/* data").await?;

    for zone in wait_zones(&lab, "Fenced").await? {
        assert_contains(&zone["higuma"]["reason"].to_string(), "higuma zone adopt");
    }
    wait_readiness(&lab, "east", 200, "fenced").await?;
    let adopt = |server, args: &str| lab.cli_at(server, &format!("zone adopt {args}"));
    let preview = adopt("east", "east").fails(1, NO_TERMINAL).await?;
    preview.assert_stderr("--yes").assert_stdout("- removed").assert_stdout("second");
    adopt("global", "east --yes").fails(1, "a global or standalone control plane").await?;
    adopt("east", "west --yes").fails(1, "zone east, not").await?;
    wait_policies(&lab, &["second"]).await?;

    for zone in ZONES {
        let result = adopt(zone, &format!("{zone} --yes")).json().await?;
        assert_eq!(result["adopted"], result["offered"], "{result}");
        assert_eq!(result["difference"]["removed"]["items"][0]["name"], "second", "{result}");
        assert_eq!(result["difference"]["added"]["items"][0]["name"], "allow-all", "{result}");
    }
    wait_policies(&lab, &["allow-all"]).await?;
    wait_zones(&lab, "Online").await?;
    apply(&lab, &allow("third", "*"), "").ok().await?;
    wait_policies(&lab, &["allow-all", "third"]).await?;
    adopt("east", "east").prints("already in sync").await?;
    adopt("east", "east --prune").prints("already in sync").await?;
    load.wait_for("web", "billing", 6).await?;
    load.finish().await?;
    lab.finish()
}

#[tokio::test]
async fn check_passes_after_restore_without_any_change() -> Result<()> {
    let topology = Topology::new().globals(3).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::loopback(topology).await?;
    lab.cli("wait --for zones").ok().await?;
    lab.cli("backup saved").ok().await?;

    restore_saved(&lab).await?;
    eventually("check passes", || lab.cli("check").ok()).await?;
    lab.finish()
}

#[tokio::test]
async fn ingress_deleted_before_restore_is_reported_until_pruned() -> Result<()> {
    let topology = two_zones(3).ingress("west").spare().manifests(&[&mesh("default")]);
    let lab = Lab::loopback(topology).await?;
    let east_ingresses = || lab.cli_at("east", "get zone-ingresses");
    lab.cli("wait --for zones").ok().await?;
    lab.cli("backup saved").ok().await?;
    lab.start("ingress-west").await?;
    eventually("east has the ingress", || east_ingresses().prints("ingress-west")).await?;

    // The restored global never hears of the ingress, so it cannot tell east to remove it.
    wipe(&lab, "global").await?;
    lab.kill("ingress-west").await?;
    lab.cli_at("west", "delete zone-ingress ingress-west").ok().await?;
    recover(&lab, "restore saved")?.ok().await?;
    lab.start("global").await?;

    let retained = "ZoneIngress ingress-west of zone west";
    eventually("check warns", || lab.cli("check").prints(retained)).await?;
    lab.cli_at("east", "check").prints(retained).await?;
    let verified = lab.cli("inspect zone east --verify").fails(6, retained).await?;
    verified.assert_stderr("higuma zone adopt east --prune");
    assert_omits(&verified.stdout, "in sync");
    east_ingresses().prints("ingress-west").await?;

    let prune = || lab.cli_at("east", "zone adopt east --prune --yes");
    eventually("east is pruned", || prune().prints("- removed")).await?;
    assert_omits(&east_ingresses().ok().await?.stdout, "ingress-west");
    eventually("east is verified", || lab.cli("inspect zone east --verify").prints("in sync"))
        .await?;
    assert_omits(&eventually("check passes", || lab.cli("check").ok()).await?.stdout, retained);
    lab.finish()
}

/// Replaces the global control plane with the backup `saved`.
async fn restore_saved(lab: &Lab) -> Result<()> {
    wipe(lab, "global").await?;
    recover(lab, "restore saved")?.ok().await?;
    lab.start("global").await
}

/// Waits until `zone` syncs from the restored global control plane.
///
/// A zone is `Online` as soon as it connects, which is before it has compared its policies with the
/// restored ones. A policy that changes in between keeps it fenced.
async fn wait_resumed(lab: &Lab, zone: &str) -> Result<()> {
    eventually(&format!("{zone} syncs from the restored cluster"), || async {
        let global = lab.cli("inspect cluster").json().await?;
        let sync = lab.rest(zone)?.get("/_kds").await?.ok()?.json()?;

        ensure!(sync["state"] == "Synced", "{sync}");
        ensure!(sync["followed"]["cluster"] == global["clusterId"], "{sync}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn revocation_after_restore_rejects_ca_issued_since_backup() -> Result<()> {
    let topology = two_zones(3)
        .ingress("east")
        .workload("east", Workload::new("billing"))
        .workload("east", Workload::new("shop").upstream("billing"))
        .workload("west", Workload::new("web").upstream("billing"))
        .spare();
    let lab = Lab::loopback(topology).await?;
    lab.cli("wait --for zones").ok().await?;
    lab.cli("backup saved").ok().await?;
    lab.cli("zone rotate-cas west").ok().await?;
    lab.cli("wait").ok().await?;
    lab.start("web").await?;
    wait_for_routes(&lab, &[("web", "billing")]).await?;

    // The proxy in west keeps a certificate from a CA that the restored global never issued.
    lab.kill("remote-west").await?;
    restore_saved(&lab).await?;
    wait_resumed(&lab, "east").await?;
    wait_for_routes(&lab, &[("web", "billing")]).await?;
    eventually("west is revoked", || lab.cli("zone revoke west --wait").ok()).await?;

    // A revocation does not close open connections.
    lab.kill("billing").await?;
    lab.start("billing").await?;
    wait_for_routes(&lab, &[("shop", "billing")]).await?;
    consistently(Duration::from_secs(3), "calls from west fail", || async {
        let response = lab.upstream("web", "billing")?.get("/").await?;
        ensure!(response.status == 503, "{response:?}");
        Ok(())
    })
    .await?;
    lab.finish()
}

#[tokio::test]
async fn disabling_zone_removes_its_retained_ingress() -> Result<()> {
    let topology = two_zones(3)
        .workload("east", Workload::new("web").upstream("billing"))
        .workload("west", Workload::new("billing"))
        .ingress("west")
        .spare();
    let lab = Lab::loopback(topology).await?;
    lab.cli("wait --for zones").ok().await?;
    lab.cli("backup saved").ok().await?;
    lab.start("ingress-west").await?;
    wait_for_routes(&lab, &[("web", "billing")]).await?;

    lab.kill("remote-west").await?;
    restore_saved(&lab).await?;
    wait_resumed(&lab, "east").await?;
    wait_for_routes(&lab, &[("web", "billing")]).await?;

    apply(&lab, "type: Zone\nname: west\nenabled: false", "--yes --wait").ok().await?;
    assert_eq!(lab.upstream("web", "billing")?.get("/").await?.status, 503);
    lab.finish()
}

/// Writes policies that are together larger than a transaction may be.
async fn write_large_policies(lab: &Lab) -> Result<()> {
    for number in 0..80 {
        let name = format!("large-{number}");
        let path = format!("/meshes/default/meshaccesslogs/{name}");
        lab.rest("global")?.request("PUT", &path, Some(&large_zone_policy(&name))).await?.ok()?;
    }
    Ok(())
}

#[tokio::test]
async fn zone_resumes_after_many_lost_policies_are_reapplied() -> Result<()> {
    let topology = Topology::new().globals(3).zone("east", 1).manifests(&[&mesh("default")]);
    let lab = Lab::loopback(topology).await?;
    lab.cli("wait --for zones").ok().await?;
    lab.cli("backup saved").ok().await?;
    write_large_policies(&lab).await?;
    eventually("the zone has the policies", || lab.cli("wait --for zones").ok()).await?;

    restore_saved(&lab).await?;
    wait_zone(&lab, "east", "Fenced").await?;

    write_large_policies(&lab).await?;
    eventually("the zone syncs again", || lab.cli("wait --for zones").ok()).await?;
    apply(&lab, &allow("later", "*"), "").ok().await?;
    lab.cli("wait --for zones").ok().await?;
    lab.cli_at("east", "get traffic-permissions").prints("later").await?;
    lab.finish()
}

#[tokio::test]
async fn fenced_zone_replaces_leader_that_cannot_reach_global() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().globals(3).zone("east", 3).manifests(&[&mesh("default")]);
    let lab = Lab::namespaces(topology).await?;
    lab.cli("backup saved").ok().await?;
    apply(&lab, &allow("lost", "*"), "").ok().await?;
    lab.cli("wait --for zones").ok().await?;

    restore_saved(&lab).await?;
    let first_leader = lab.leader("east").await?;
    let is_fenced = || async {
        let readiness = lab.local(&first_leader, port::DIAGNOSTICS)?.get("/ready").await?.body;
        ensure!(readiness.contains("fenced"), "{readiness}");
        Ok(())
    };
    eventually("the zone's leader is fenced", is_fenced).await?;

    lab.partition(&first_leader, "global")?;
    apply(&lab, &allow("lost", "*"), "").ok().await?;
    // A zone is also listed as online between the close of its fenced stream and the update of its insight.
    eventually("the zone syncs again", || lab.cli("wait --for zones").ok()).await?;
    assert_ne!(lab.leader("east").await?, first_leader);
    lab.finish()
}

#[tokio::test]
async fn backup_works_under_load_and_rejects_misuse() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(3).zone("east", 1)).await?;
    let done = Cell::new(false);
    let writes = async {
        for n in (0..).take_while(|_| !done.get()) {
            apply(&lab, &allow("load", &format!("service-{n}")), "").ok().await?;
        }
        anyhow::Ok(())
    };
    let backups = async {
        for _ in 0..3 {
            lab.cli("backup saved --force").prints("backed up cluster ").await?;
            lab.cli("restore saved --verify").ok().await?;
        }
        done.set(true);
        Ok(())
    };
    tokio::try_join!(writes, backups)?;
    assert_eq!(mode(&lab, "saved")?, 0o600);
    assert!(lab.cli("backup -").ok().await?.stdout.starts_with("HIGUMABK"));

    for (command, code, error) in [
        (lab.cli("backup saved"), 1, "already exists; use --force"),
        (lab.cli("backup data --force"), 1, "is a directory"),
        (lab.cli("backup /no/such/dir/file"), 1, "failed to create /no/such/dir"),
        (lab.cli("backup other --server 127.0.0.1:1"), 3, "control plane unavailable"),
        (lab.cli_at("east", "backup other"), 1, "back up the global"),
        (recover(&lab, "restore saved")?, 1, "is not empty"),
        (recover(&lab, "cluster force-new --yes")?, 1, "another process holds its lock"),
    ] {
        command.fails(code, error).await?;
    }
    let mut bytes = fs::read(lab.dir().join("saved"))?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    for (contents, error) in [
        (&bytes[..middle], "is corrupt at byte"),
        (&bytes[..], "is corrupt at byte"),
        (&b"type: Mesh\n"[..], "is not a Higuma backup"),
    ] {
        fs::write(lab.dir().join("bad"), contents)?;
        lab.cli("restore bad --verify").fails(1, error).await?;
        lab.cli("restore bad --data-dir restored --members 1=a:1").fails(1, error).await?;
        assert!(!lab.dir().join("restored").exists());
    }
    for entry in lab.dir().read_dir()? {
        assert_omits(&entry?.file_name().to_string_lossy(), ".part");
    }
    lab.finish()
}

#[tokio::test]
async fn global_recovers_from_backup_or_last_survivor() -> Result<()> {
    let lab =
        Lab::loopback(two_zones(3).workload("west", Workload::new("billing")).spare()).await?;
    let restore = async || {
        wipe(&lab, "global").await?;
        recover(&lab, "restore saved")?.prints("as the new cluster").await?;
        lab.start("global").await?;
        wait_output(&lab, "get meshes", "default").await
    };
    let cluster_id =
        async || anyhow::Ok(lab.cli("inspect cluster").json().await?["clusterId"].take());
    wait_policies(&lab, &["allow-all"]).await?;
    lab.cli("wait --for zones").ok().await?;
    lab.cli("backup saved").ok().await?;
    let backup = lab.cli("restore saved --verify").json().await?;
    assert_eq!(backup["cluster"], cluster_id().await?);
    assert_eq!([&backup["kinds"]["Mesh"], &backup["kinds"]["Zone"]], [1, 2], "{backup}");

    // Zones resume automatically if the backup has their policies, even if a proxy joined since.
    lab.start("billing").await?;
    wait_output(&lab, "inspect dataplanes", "billing").await?;
    restore().await?;
    assert_ne!(backup["cluster"], cluster_id().await?);
    wait_zones(&lab, "Online").await?;
    lab.cli("wait --for zones").ok().await?;
    apply(&lab, &allow("second", "*"), "").ok().await?;
    wait_policies(&lab, &["allow-all", "second"]).await?;
    wait_zones(&lab, "Online").await?;

    // Zones keep policies that are newer than the backup until an operator intervenes.
    restore().await?;
    wait_zones(&lab, "Fenced").await?;
    wait_policies(&lab, &["allow-all", "second"]).await?;
    for zone in ZONES {
        lab.cli_at(zone, &format!("zone adopt {zone} --yes")).ok().await?;
    }
    wait_policies(&lab, &["allow-all"]).await?;

    // Two of the three nodes are lost.
    apply(&lab, &allow("third", "*"), "").ok().await?;
    wait_policies(&lab, &["allow-all", "third"]).await?;
    wait_caught_up(&lab, "global-1", 0).await?;
    lab.kill("global").await?;
    wipe(&lab, "global-2,global-3").await?;
    let force_new = |flags| recover(&lab, &format!("cluster force-new {flags}"));
    let peer = lab.local("global-2", port::RAFT)?.listen()?;
    force_new("--yes")?.fails(1, "other members are still reachable: node 2").await?;
    force_new("--even-if-others-run")?.fails(1, NO_TERMINAL).await?;
    drop(peer);
    force_new("")?.fails(1, NO_TERMINAL).await?;
    force_new("--yes")?.prints("will be lost").await?;
    lab.start("global").await?;
    eventually("the zones report", || lab.cli("wait --for zones").ok()).await?;
    eventually("a write succeeds", || apply(&lab, &allow("fourth", "*"), "").ok()).await?;
    wait_policies(&lab, &["allow-all", "fourth", "third"]).await?;
    wait_zones(&lab, "Online").await?;
    lab.finish()
}

/// Returns whether each proxy of a zone is online, according to the global control plane.
async fn proxies_online(lab: &Lab, zone: &str) -> Result<Vec<bool>> {
    let mut proxies = lab.inspect("dataplanes").await?;
    proxies.retain(|proxy| proxy["labels"]["kuma.io/zone"] == zone);
    // The last report of a disconnected zone has no version.
    let is_online = |state: &Value| state["status"] == "Online" && state["version"].is_u64();
    Ok(proxies.iter().map(|proxy| is_online(&proxy["higuma"])).collect())
}

#[tokio::test]
async fn lost_zone_is_replaced_or_deleted() -> Result<()> {
    let (lab, load) = start_with_load(3).await?;
    // The new control plane may start before or after `zone replace`.
    for (zone, starts_first) in [("west", true), ("east", false)] {
        let remote = format!("remote-{zone}");
        wait_eq("the proxy status", [true], || proxies_online(&lab, zone)).await?;
        let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "2h"}});
        let policy = json!({"type": "MeshTimeout", "name": zone, "spec": {"to": [to]}}).to_string();
        let apply_policy = || lab.cli_at(zone, "apply -f - --yes").stdin(&policy);
        apply_policy().prints("created").await?;
        wait_output(&lab, "get meshtimeouts", zone).await?;
        wipe(&lab, &remote).await?;
        wait_zone(&lab, zone, "Offline").await?;
        if starts_first {
            lab.spawn(&remote).await?;
            wait_readiness(&lab, zone, 503, &format!("higuma zone replace {zone}")).await?;
        }
        let message = format!("zone {zone} is ready for a new control plane");
        lab.cli(&format!("zone replace {zone} --yes")).prints(&message).await?;
        lab.start(&remote).await?;
        wait_zone(&lab, zone, "Online").await?;
        wait_eq("the proxy status", [true], || proxies_online(&lab, zone)).await?;
        apply_policy().prints("unchanged").await?;
    }
    apply(&lab, &allow("second", "*"), "").ok().await?;
    wait_policies(&lab, &["allow-all", "second"]).await?;
    load.wait_for("web", "billing", 6).await?;
    load.finish().await?;

    lab.cli("delete zone west --yes").fails(1, "still connected").await?;
    lab.kill("west").await?;
    wait_zone(&lab, "west", "Offline").await?;
    let preview = lab.cli("delete zone west").fails(1, NO_TERMINAL).await?;
    preview.assert_stderr("--yes").assert_stderr("billing").assert_stderr("ingress-west");
    assert_eq!(proxies_online(&lab, "west").await?.len(), 1);
    lab.cli("delete zone west --yes").prints("deleted Zone west").await?;
    assert_eq!(proxies_online(&lab, "west").await?.len(), 0);
    assert_omits(&lab.cli("get meshtimeouts").prints("east").await?.stdout, "west");
    lab.finish()
}
