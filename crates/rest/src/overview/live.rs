//! The parts of Kuma's insights that Higuma keeps in memory, because they change with every update.

use std::collections::BTreeMap;

use futures::future::join_all;
use higuma_api::query::{ProxyStatus, Query};
use higuma_model::{Key, Kind, Timestamp, rfc3339};
use serde_json::{Value, json};

use super::field_names;
use crate::agent::proxy_id;
use crate::api::Api;
use crate::index::zone_of;

/// Completes rendered overviews. Those whose zones do not answer stay as they are.
pub(super) async fn add(api: &Api, kind: Kind, items: &mut [Value]) {
    let Some([.., field]) = field_names(kind) else { return };
    if kind == Kind::Zone {
        return items.iter_mut().for_each(|item| add_zone(api, item, field));
    }
    let (state, mut by_zone) = (api.store.snapshot(), BTreeMap::<_, BTreeMap<_, _>>::new());
    for item in items {
        let [mesh, name] = ["mesh", "name"].map(|field| item[field].as_str().unwrap_or_default());
        if let Some(proxy) = state.get(&Key::new(kind, mesh, name)) {
            by_zone.entry(zone_of(proxy)).or_default().insert(proxy_id(proxy), item);
        }
    }
    join_all(by_zone.into_iter().map(async |(zone, mut items)| {
        let query = Query::Proxies(items.keys().cloned().collect());
        for status in api.query::<Vec<ProxyStatus>>(zone, &query).await.unwrap_or_default() {
            items.get_mut(&status.id).into_iter().for_each(|item| add_proxy(&status, item, field));
        }
    }))
    .await;
}

/// Formats a time that a zone reported, which may be out of range.
fn time(millis: i64) -> String {
    const YEAR_9999: i64 = 253_370_764_800_000;
    rfc3339(Timestamp(millis.clamp(0, YEAR_9999)))
}

fn counts(sent: u64, acknowledged: u64, rejected: u64) -> Value {
    json!({"responsesSent": sent.to_string(), "responsesAcknowledged": acknowledged.to_string(),
        "responsesRejected": rejected.to_string()})
}

fn last_subscription(insight: &mut Value) -> Option<&mut Value> {
    insight.get_mut("subscriptions")?.as_array_mut()?.last_mut().filter(|it| it.is_object())
}

fn add_zone(api: &Api, item: &mut Value, field: &str) {
    let progress = item["name"].as_str().and_then(|zone| api.progress.zone(zone));
    let Some(subscription) = item.get_mut(field).and_then(last_subscription) else { return };
    subscription["config"] = json!({"store": {"type": "raft"}}).to_string().into();
    if let Some((updates @ 1.., at)) = progress.map(|progress| progress.updates) {
        subscription["status"] =
            json!({"lastUpdateTime": time(at), "total": counts(updates, updates, 0)});
    }
}

fn add_proxy(status: &ProxyStatus, item: &mut Value, field: &str) {
    item["higuma"]["faults"] = json!(status.faults);
    let insight = &mut item[field];
    // An ingress or egress has no stored insight.
    if last_subscription(insight).is_none() {
        *insight = json!({"subscriptions": [{"connectTime": time(status.connected_at)}]});
    }
    if let Some(subscription) = last_subscription(insight) {
        let total = counts(status.sent, status.acknowledged, status.rejected);
        subscription["status"] = json!({"lastUpdateTime": time(status.updated_at), "total": total});
        subscription["version"] = json!({
            "kumaDp": {"version": status.agent_version, "kumaCpCompatible": true},
            "envoy": {"version": status.envoy_version, "kumaDpCompatible": true},
        });
    }
    if let Some(certificate) = status.certificate.as_ref().filter(|_| field == "dataplaneInsight") {
        insight["mTLS"] = json!({
            "certificateExpirationTime": time(certificate.expires_at),
            "lastCertificateRegeneration": time(certificate.issued_at),
            "certificateRegenerations": certificate.generation,
            "issuedBackend": certificate.backend,
            "supportedBackends": certificate.trusted_backends,
        });
    }
}
