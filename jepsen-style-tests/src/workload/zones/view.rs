//! Reads of the workload's keys from one control plane.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::{Call, MESH, POLL_INTERVAL, Response, Values};
use crate::client::{self, Client};
use crate::history::Outcome;
use crate::workload::{Context, requests};

/// The API's maximum page size, which exceeds the number of keys.
const PAGE_SIZE: usize = 1000;

/// Encodes a value as a service name.
pub(super) fn service(value: u64) -> String {
    format!("v{value}")
}

/// Returns a node's version and keys. A missing mesh has no keys.
pub(super) async fn values(client: &mut Client, query: &str) -> Result<(u64, Values), String> {
    let path = format!("/meshes/{MESH}/traffic-permissions?size={PAGE_SIZE}&{query}");
    let response =
        client.call(client::Call::get(path)).await.map_err(|reason| reason.to_string())?;
    let version = response.version.ok_or_else(|| response.detail())?;
    if response.status == 404 {
        return Ok((version, Values::new()));
    }
    if !response.is_success() {
        return Err(response.detail());
    }
    if !response.body["next"].is_null() {
        return Err(format!("more than {PAGE_SIZE} resources"));
    }
    let items = response.body["items"].as_array().ok_or("missing items")?;
    let values = items.iter().filter_map(key_and_value).collect();
    Ok((version, values))
}

/// Returns a resource's original name, which differs from the name of a synced copy.
pub(super) fn display_name(item: &Value) -> Option<&str> {
    item["labels"]["kuma.io/display-name"].as_str().or_else(|| item["name"].as_str())
}

fn key_and_value(item: &Value) -> Option<(String, u64)> {
    let encoded = item["sources"][0]["match"]["kuma.io/service"].as_str()?;
    let value = encoded.strip_prefix('v')?.parse().ok()?;
    Some((display_name(item)?.to_owned(), value))
}

/// A client that polls one zone.
pub(super) struct Reader {
    zone: String,
    client: Client,
    previous: Values,
}

impl Reader {
    pub(super) fn new(context: &Context, zone: String, node: String) -> Self {
        let client = Client::new(context.cluster.clone(), node);
        Self { zone, client, previous: BTreeMap::new() }
    }

    pub(super) async fn run(
        mut self,
        context: Context,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let millis = u64::try_from(POLL_INTERVAL.as_millis()).unwrap_or(u64::MAX);
        while !stop.is_cancelled() {
            self.poll(&context).await?;
            requests::sleep_or_stop(millis, &stop).await;
        }
        // Poll once more to observe the last writes.
        self.poll(&context).await
    }

    async fn poll(&mut self, context: &Context) -> anyhow::Result<()> {
        let call = Call::View { zone: self.zone.clone() };
        let node = self.client.node().to_owned();
        let pending = context.recorder.begin(&self.zone, &node, call.class(), call);
        let outcome = match values(&mut self.client, "consistency=stale").await {
            Err(reason) => Outcome::Rejected { reason },
            Ok((version, values)) => {
                let differs =
                    |(key, value): &(&String, &u64)| self.previous.get(*key) != Some(value);
                let changed = values.iter().filter(differs);
                let changed = changed.map(|(key, value)| (key.clone(), *value)).collect();
                let missing = self.previous.keys().filter(|key| !values.contains_key(*key));
                let missing = missing.cloned().collect();
                self.previous = values;
                Outcome::Done { response: Response::Viewed { version, changed, missing } }
            }
        };
        context.recorder.end(pending, outcome)?;
        Ok(())
    }
}
