//! Failure detection times. Polls each control plane's view of its peers and records every change.

mod stats;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::client::{Call, Client};
use crate::cluster::{Node, Role};
use crate::history::Outcome;
use crate::workload::{Context, run_all};

pub(crate) use stats::stats;

/// Operation class of the recorded observations.
pub(crate) const CLASS: &str = "observation";

/// Determines the resolution of the measured times.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A control plane's view of its peers, by node and zone name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PeerView {
    /// Global only: the leader, if known.
    leader: Option<String>,
    /// Global only: unreachable global nodes.
    missing: BTreeSet<String>,
    /// Global only: disconnected zones.
    offline: BTreeSet<String>,
    /// Zone only: the KDS state, such as `Synced`.
    sync_state: Option<String>,
}

/// Polls every control plane until `stop`.
///
/// # Errors
/// Fails if the history cannot be written.
pub(crate) async fn watch(context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
    let nodes = context.cluster.nodes();
    let zones = nodes.iter().any(|node| node.role == Role::Remote);
    let control_planes = nodes.iter().filter_map(|node| match node.role {
        Role::Global => Some((node.name.clone(), Probe::Global { zones })),
        Role::Remote => Some((node.name.clone(), Probe::Zone)),
        Role::Ingress | Role::Workload => None,
    });
    let observers =
        control_planes.map(|(node, probe)| observe(context.clone(), node, probe, &stop));
    run_all(observers.collect()).await
}

/// The endpoints that an observer polls.
#[derive(Debug, Clone, Copy)]
enum Probe {
    Global { zones: bool },
    Zone,
}

fn observe(
    context: Context,
    node: String,
    probe: Probe,
    stop: &CancellationToken,
) -> impl Future<Output = anyhow::Result<()>> + Send + 'static {
    let stop = stop.clone();
    async move {
        let mut client = Client::new(context.cluster.clone(), node.clone());
        let mut last = None;
        while !stop.is_cancelled() {
            let result = tokio::select! {
                result = poll(&mut client, probe, context.cluster.nodes()) => result,
                () = stop.cancelled() => break,
            };
            // Nothing is recorded for an unresponsive node.
            if let Some(view) = result
                && last.as_ref() != Some(&view)
            {
                let pending = context.recorder.begin("observer", &node, CLASS, Value::Null);
                context.recorder.end(pending, Outcome::Done { response: view.clone() })?;
                last = Some(view);
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = stop.cancelled() => {}
            }
        }
        Ok(())
    }
}

async fn poll(client: &mut Client, probe: Probe, nodes: &[Node]) -> Option<PeerView> {
    let Probe::Global { zones } = probe else {
        let sync_state = get_json(client, "/_kds").await?;
        let sync_state = sync_state["state"].as_str()?.to_owned();
        return Some(PeerView { sync_state: Some(sync_state), ..PeerView::default() });
    };
    let cluster = get_json(client, "/_cluster").await?;
    let offline = match zones {
        true => offline_zones(&get_json(client, "/zones/_overview?consistency=stale").await?)?,
        false => BTreeSet::new(),
    };
    let members = cluster["members"].as_array()?;
    let missing = members.iter().filter(|member| member["role"] == "unreachable");
    let leader = members.iter().find(|member| member["id"] == cluster["leader"]);
    Some(PeerView {
        leader: leader.and_then(|member| member_host(nodes, member)),
        missing: missing.filter_map(|member| member_host(nodes, member)).collect(),
        offline,
        sync_state: None,
    })
}

async fn get_json(client: &mut Client, path: &str) -> Option<Value> {
    let response = client.call(Call::get(path)).await.ok()?;
    response.is_success().then_some(response.body)
}

/// Returns the host of a member listed by `GET /_cluster`. A host may run several members over
/// time. Falls back to `global-ID` if the address is a host name.
pub(crate) fn member_host(nodes: &[Node], member: &Value) -> Option<String> {
    let address = member["address"].as_str()?.rsplit_once(':')?.0;
    let by_address = nodes.iter().find(|node| node.address.to_string() == address);
    let by_id = || Some(format!("global-{}", member["id"].as_u64()?));
    by_address.map(|node| node.name.clone()).or_else(by_id)
}

/// Returns the zones in `overviews` that have no open stream.
fn offline_zones(overviews: &Value) -> Option<BTreeSet<String>> {
    let zones = overviews["items"].as_array()?.iter();
    let is_open = |subscription: &Value| subscription["disconnectTime"].is_null();
    let offline = zones.filter(|zone| {
        let streams = zone["zoneInsight"]["subscriptions"].as_array();
        !streams.is_some_and(|streams| streams.iter().any(is_open))
    });
    Some(offline.filter_map(|zone| Some(zone["name"].as_str()?.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn zone_without_open_stream_is_offline() {
        let closed = json!({"connectTime": "2026-01-02T03:04:05Z", "disconnectTime": "2026-01-02T03:04:06Z"});
        let open = json!({"connectTime": "2026-01-02T03:04:07Z"});
        let overviews = json!({"items": [
            {"name": "east", "zoneInsight": {"subscriptions": [closed, open]}},
            {"name": "west", "zoneInsight": {"subscriptions": [closed]}},
            {"name": "new", "zoneInsight": null},
        ]});
        assert_eq!(offline_zones(&overviews), Some(["new".to_owned(), "west".to_owned()].into()));
        assert_eq!(offline_zones(&json!({"detail": "no leader"})), None);
    }
}
