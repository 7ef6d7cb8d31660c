//! Recovery of fenced zones, and comparison of zone and global state.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use serde_json::Value;

use super::{Call, Response, Values, view};
use crate::client::{self, Client};
use crate::history::Outcome;
use crate::workload::{Context, globals, recovery, requests};

const MAX_REPORTED: usize = 5;
/// Adoption contacts the global, which may be electing a leader.
const MAX_ATTEMPTS: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Makes every fenced zone adopt the global, as an operator would. Other zones resync
/// automatically.
pub(in crate::workload) async fn adopt_fenced_zones(context: &Context) -> anyhow::Result<()> {
    let zones = requests::remotes(context).into_iter().map(|(zone, _)| zone);
    for zone in zones.collect::<BTreeSet<_>>() {
        recovery::wait_until(context, &format!("{zone} synced or fenced"), || async {
            match sync_status(context, &zone).await? {
                (_, state, _) if state == "Synced" || state == "Fenced" => Ok(()),
                (_, state, reason) => Err(format!("{zone} is {state}: {reason}")),
            }
        })
        .await?;
        if let Ok((node, state, reason)) = sync_status(context, &zone).await
            && state == "Fenced"
        {
            let call = Call::Adopt { zone, reason };
            let pending = context.recorder.begin("operator", &node, call.class(), call);
            let outcome = adopt(context, &node).await;
            context.recorder.end(pending, outcome)?;
        }
    }
    Ok(())
}

/// Returns the replica that syncs with the global, its KDS state and the reason for that state.
async fn sync_status(context: &Context, zone: &str) -> Result<(String, String, String), String> {
    let mut last_error = "zone has no control plane".to_owned();
    for (_, node) in requests::remotes(context).into_iter().filter(|(name, _)| name == zone) {
        let mut client = Client::new(context.cluster.clone(), &*node.name);
        match client.call(client::Call::get("/_kds")).await {
            Ok(response) => match response.body["state"].as_str() {
                Some(state) => {
                    let reason = response.body["reason"].as_str().unwrap_or_default().to_owned();
                    return Ok((node.name, state.to_owned(), reason));
                }
                None => last_error = response.detail(),
            },
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(last_error)
}

async fn adopt(context: &Context, node: &str) -> Outcome<Response> {
    let mut client = Client::new(context.cluster.clone(), node);
    let mut last_error = String::new();
    for _ in 0..MAX_ATTEMPTS {
        match try_adopt(&mut client).await {
            Ok(()) => return Outcome::Done { response: Response::Adopted },
            Err(error) => last_error = error,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Outcome::Rejected { reason: last_error }
}

async fn try_adopt(client: &mut Client) -> Result<(), String> {
    let preview = client.call(client::Call::get("/_kds/difference")).await;
    let preview = preview.map_err(|error| error.to_string())?;
    if !preview.is_success() {
        return Err(preview.detail());
    }
    let offered = preview.body["offered"].clone();
    let adopted = client.call(client::Call::post("/_kds/adopt", offered)).await;
    let adopted = adopted.map_err(|error| error.to_string())?;
    adopted.is_success().then_some(()).ok_or_else(|| adopted.detail())
}

/// Waits until all zones have converged with the global.
pub(super) async fn wait_for_convergence(context: &Context, condition: &str) -> anyhow::Result<()> {
    recovery::wait_until(context, condition, || async {
        for (zone, node) in requests::remotes(context) {
            let (_, differences) = compare(context, &zone, &node.name).await?;
            if let Some(first) = differences.first() {
                return Err(format!("{zone}: {} differences: {first}", differences.len()));
            }
        }
        Ok(())
    })
    .await
}

/// Records the final comparison for each zone.
pub(super) async fn compare_all(context: &Context) -> anyhow::Result<()> {
    for (zone, node) in requests::remotes(context) {
        let call = Call::Compare { zone: zone.clone() };
        let pending = context.recorder.begin("harness", &node.name, call.class(), call);
        let outcome = match compare(context, &zone, &node.name).await {
            Ok((resources, differences)) => {
                Outcome::Done { response: Response::Compared { resources, differences } }
            }
            Err(reason) => Outcome::Rejected { reason },
        };
        context.recorder.end(pending, outcome)?;
    }
    Ok(())
}

/// Returns the number of resources compared and the differences.
async fn compare(
    context: &Context,
    zone: &str,
    node: &str,
) -> Result<(usize, Vec<String>), String> {
    let global = globals(&*context.cluster).into_iter().next().ok_or("no global nodes")?;
    let mut global_client = Client::new(context.cluster.clone(), global);
    let mut zone_client = Client::new(context.cluster.clone(), node);
    let (_, in_global) = view::values(&mut global_client, "consistency=linearizable").await?;
    let (_, in_zone) = view::values(&mut zone_client, "consistency=linearizable").await?;
    let mut differences = diff_values(&in_global, &in_zone);
    let mut count = in_global.len();
    for kind in ["dataplanes", "zoneingresses"] {
        let in_global = owned(&mut global_client, kind, zone).await?;
        let in_zone = owned(&mut zone_client, kind, zone).await?;
        if in_zone.is_empty() {
            return Err(format!("{zone} has no {kind}"));
        }
        count += in_zone.len();
        let only = |name: &String, location: &str| format!("{kind} {name} exists only {location}");
        differences.extend(in_global.difference(&in_zone).map(|name| only(name, "on the global")));
        differences.extend(in_zone.difference(&in_global).map(|name| only(name, "in the zone")));
    }
    differences.truncate(MAX_REPORTED);
    Ok((count, differences))
}

fn diff_values(in_global: &Values, in_zone: &Values) -> Vec<String> {
    let display =
        |value: Option<&u64>| value.map_or_else(|| "nothing".to_owned(), ToString::to_string);
    let keys: BTreeSet<&String> = in_global.keys().chain(in_zone.keys()).collect();
    let differ = keys.into_iter().filter(|key| in_global.get(*key) != in_zone.get(*key));
    let describe = |key: &String| -> String {
        let (in_global, in_zone) = (display(in_global.get(key)), display(in_zone.get(key)));
        format!("{key}: global has {in_global}, zone has {in_zone}")
    };
    differ.map(describe).collect()
}

/// Lists the resources of `kind` that `zone` owns, as `MESH/NAME`.
async fn owned(client: &mut Client, kind: &str, zone: &str) -> Result<BTreeSet<String>, String> {
    let path = format!("/{kind}?size=1000");
    let response = client.call(client::Call::get(path)).await.map_err(|error| error.to_string())?;
    let items = response.body["items"].as_array().ok_or_else(|| response.detail())?;
    let is_owned = |item: &&Value| item["labels"]["kuma.io/zone"].as_str() == Some(zone);
    let name = |item: &Value| {
        let part = |text: Option<&str>| text.unwrap_or_default().to_owned();
        join(part(item["mesh"].as_str()), part(view::display_name(item)))
    };
    Ok(items.iter().filter(is_owned).map(name).collect())
}

fn join(mesh: impl Display, name: impl Display) -> String {
    format!("{mesh}/{name}")
}
