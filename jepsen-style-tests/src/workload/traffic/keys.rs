//! Rotation of zone CAs and token signing keys under traffic.
//!
//! Failures are ignored while faults are active. Each rotation must succeed once after healing.

use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::client::{Call, Client};
use crate::rng::Rng;
use crate::workload::requests::{remotes, sleep_or_stop};
use crate::workload::{Context, globals};

/// Much longer than a zone's proxies need to receive new certificates.
const ROTATION_INTERVAL_MS: (u64, u64) = (1000, 4000);

/// Returns the rotation endpoints.
fn paths(context: &Context) -> Vec<String> {
    let zones = remotes(context).into_iter().map(|(zone, _)| format!("/zones/{zone}/_rotate-cas"));
    zones.chain(["/tokens/dataplane/default/signing-keys".to_owned()]).collect()
}

pub(super) async fn rotate(context: Context, stop: CancellationToken) -> anyhow::Result<()> {
    let mut rng = Rng::new(context.seed, "keys");
    let (nodes, paths) = (globals(&*context.cluster), paths(&context));
    while !stop.is_cancelled() {
        sleep_or_stop(rng.between(ROTATION_INTERVAL_MS.0, ROTATION_INTERVAL_MS.1), &stop).await;
        if let (Some(node), Some(path)) = (rng.choose(&nodes), rng.choose(&paths)) {
            drop(rotate_key(&context, node, path).await);
        }
    }
    Ok(())
}

/// Rotates every key once and returns the first error.
pub(super) async fn rotate_all(context: &Context) -> Result<(), String> {
    let node = globals(&*context.cluster).into_iter().next().ok_or("no global nodes")?;
    for path in paths(context) {
        rotate_key(context, &node, &path).await?;
    }
    Ok(())
}

async fn rotate_key(context: &Context, node: &str, path: &str) -> Result<(), String> {
    let mut client = Client::new(context.cluster.clone(), node.to_owned());
    let response =
        client.call(Call::post(path, json!({}))).await.map_err(|error| error.to_string())?;
    match response.is_success() {
        true => Ok(()),
        false => Err(format!("{path}: {}", response.detail())),
    }
}
