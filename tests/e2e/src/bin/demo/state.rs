//! Queries and conditions on the running mesh.

use std::time::Instant;

use higuma_e2e::*;

use crate::report::{apply, elapsed};

pub(crate) const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];
pub(crate) const ZONES: [&str; 2] = ["east", "west"];

/// Waits until all global nodes have caught up with the leader, and returns the cluster's status.
pub(crate) async fn wait_for_cluster(lab: &Lab) -> Result<Value> {
    eventually("all global nodes follow one leader", || async {
        let cluster = lab.cli("inspect cluster").json().await?;
        let members = cluster["members"].as_array().context("no members")?;
        let count = |role| members.iter().filter(|m| m["role"] == role && m["lag"] == 0).count();
        ensure!((count("leader"), count("follower")) == (1, 2), "{cluster}");
        Ok(cluster)
    })
    .await
}

/// Waits until the global control plane reports every zone and started proxy online and up to date.
pub(crate) async fn wait_until_online(lab: &Lab) -> Result<()> {
    let started = |role| {
        let is_started = |p: &&Process| !matches!(lab.status(&p.name), Ok(Status::NotStarted));
        anyhow::Ok(lab.processes(role)?.iter().filter(is_started).count())
    };
    let (proxies, ingresses) = (started("proxy")?, started("ingress")?);
    for (kind, count) in [("dataplanes", proxies), ("zoneingresses", ingresses), ("zones", 2)] {
        eventually(&format!("{count} {kind} are online and up to date"), || async {
            let items = lab.inspect(kind).await?;
            let is_ready = |state: &Value| state["status"] == "Online" && state["upToDate"] == true;
            ensure!(items.len() == count, "found {}", items.len());
            ensure!(items.iter().all(|item| is_ready(&item["higuma"])), "{}", json!(items));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until every Envoy in `zones` has acknowledged all changes made so far.
pub(crate) async fn converge(lab: &Lab, zones: &[&str]) -> Result<()> {
    let current = || async { version(&lab.rest(running(lab)[0])?.get("/meshes").await?.ok()?) };
    let target = eventually("the global control plane responds", current).await?;
    for zone in zones {
        eventually(&format!("every Envoy in {zone} acknowledges version {target}"), || async {
            let mut reports = Vec::new();
            for node in running(lab) {
                reports
                    .push(lab.rest(node)?.get("/_progress").await?.json()?["zones"][zone].clone());
            }
            let latest = reports.iter().min_by_key(|r| r["ageMs"].as_u64().unwrap_or(u64::MAX));
            ensure!(latest.and_then(|r| r["version"].as_u64()) >= Some(target), "{reports:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Applies a policy and prints how long it takes to reach all proxies.
pub(crate) async fn roll_out(lab: &Lab, file: &str, manifest: &str) -> Result<()> {
    let start = Instant::now();
    let output = apply(lab, file, manifest, 0).await?;
    ensure!(output.stdout.contains("version "), "expected the new version, but {output}");
    converge(lab, &ZONES).await?;
    elapsed("Time until every Envoy acknowledged the change", start);
    Ok(())
}

/// Deletes a resource that a step created.
pub(crate) async fn delete(lab: &Lab, resource: &str) -> Result<()> {
    lab.cli(&format!("delete {resource} --yes")).ok().await?;
    converge(lab, &ZONES).await
}

/// Returns the global nodes that are neither killed nor paused.
fn running(lab: &Lab) -> Vec<&'static str> {
    GLOBALS.into_iter().filter(|node| matches!(lab.status(node), Ok(Status::Running))).collect()
}

/// Returns the store version that a REST response reports.
pub(crate) fn version(response: &Response) -> Result<u64> {
    Ok(response.headers.get("x-higuma-version").context("no version header")?.to_str()?.parse()?)
}

/// Returns a selector for the processes of a zone that have `role`.
pub(crate) fn select(lab: &Lab, zone: &str, role: Role) -> Result<String> {
    let processes = lab.processes(zone)?.into_iter().filter(|process| process.role == role);
    Ok(processes.map(|process| process.name).collect::<Vec<_>>().join(","))
}

/// Sums the matching statistics of the selected Envoys.
pub(crate) async fn envoy_total(lab: &Lab, selector: &str, filter: &str) -> Result<u64> {
    let mut total = 0;
    for node in lab.nodes(selector)? {
        total += lab.envoy_stats(&node.name, filter).await?.values().sum::<u64>();
    }
    Ok(total)
}

/// Returns the log records with the given message, oldest first.
pub(crate) fn logged(lab: &Lab, selector: &str, message: &str) -> Result<Vec<Value>> {
    let mut records = lab.log_records(selector)?;
    records.retain(|record| record["message"] == message);
    records.sort_by_key(|record| record["timestamp"].to_string());
    Ok(records)
}
