//! Table formatting for zone, proxy and ingress overviews, including their configuration versions.

use higuma_model::Kind;
use serde_json::Value;
use time::OffsetDateTime;

use crate::commands::get::{display_name, zone};
use crate::output;

/// Formats the table, with a REASON column if any item has a reason.
pub(super) fn table(kind: Kind, items: &[Value], now: OffsetDateTime) -> String {
    let row = match kind {
        Kind::Zone => zone_row,
        Kind::ZoneIngress | Kind::ZoneEgress => zone_proxy_row,
        _ => dataplane_row,
    };
    let mut header = header(kind).to_vec();
    let reasons: Vec<_> = items.iter().map(reason).collect();
    let has_reasons = reasons.iter().any(|reason| reason.is_some());
    if has_reasons {
        header.push("REASON");
    }
    let rows = items.iter().zip(reasons).map(|(item, reason)| {
        let mut row = row(item, now);
        row.extend(has_reasons.then(|| reason.unwrap_or_default()));
        row
    });
    output::table(&header, &rows.collect::<Vec<_>>())
}

/// Returns whether the item is connected but has no version, which another server may know.
pub(super) fn lacks_version(item: &Value) -> bool {
    let higuma = |name: &str| item.get("higuma").and_then(|higuma| higuma.get(name));
    // A proxy can be connected while its application is down.
    let connected = Insight::from_item(item, "dataplaneInsight").is_open()
        || higuma("status").is_some_and(|status| status == "Online" || status == "Draining");
    connected && higuma("version").is_some_and(Value::is_null)
}

/// Fills in missing status from another server's items.
pub(super) fn merge(items: &mut [Value], peer_items: &[Value]) {
    let same = |a: &Value, b: &Value| ["mesh", "name"].iter().all(|n| a.get(n) == b.get(n));
    for item in items.iter_mut().filter(|item| lacks_version(item)) {
        let other = peer_items.iter().find(|other| same(item, other));
        let known = other.and_then(|other| other.get("higuma"));
        let known = known.filter(|h| h["version"].is_u64() || h["status"] == "Fenced");
        if let Some(known) = known {
            item["higuma"] = known.clone();
        }
    }
}

fn header(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Zone => {
            &["NAME", "STATUS", "ENABLED", "VERSION", "CURRENT", "CONNECTED", "HIGUMA", "AGE"]
        }
        Kind::ZoneEgress => {
            &["NAME", "ZONE", "ADDRESS", "STATUS", "VERSION", "CURRENT", "CONNECTED", "AGE"]
        }
        Kind::ZoneIngress => {
            &["NAME", "ZONE", "ADVERTISED", "STATUS", "VERSION", "CURRENT", "CONNECTED", "AGE"]
        }
        _ => &[
            "MESH",
            "NAME",
            "ZONE",
            "SERVICES",
            "TYPE",
            "STATUS",
            "VERSION",
            "CURRENT",
            "CONNECTED",
            "AGE",
        ],
    }
}

/// Formats the item's configuration version, if known.
fn version(item: &Value) -> String {
    let version = item.pointer("/higuma/version").and_then(Value::as_u64);
    version.map_or_else(|| "-".to_owned(), |version| version.to_string())
}

/// Formats whether the item has all changes that affect it.
fn current(item: &Value) -> String {
    let current = item.pointer("/higuma/upToDate").and_then(Value::as_bool);
    current.map_or("-", |current| if current { "yes" } else { "no" }).to_owned()
}

fn reason(item: &Value) -> Option<String> {
    let parts = ["reason", "warning"].iter().filter_map(|part| item["higuma"][part].as_str());
    Some(parts.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

fn zone_row(item: &Value, now: OffsetDateTime) -> Vec<String> {
    let enabled = item.pointer("/zone/enabled").and_then(Value::as_bool).unwrap_or(true);
    let insight = Insight::from_item(item, "zoneInsight");
    vec![
        display_name(item),
        insight.status(item),
        enabled.to_string(),
        version(item),
        current(item),
        insight.connected(now),
        insight.last_text("/version/kumaCp/version"),
        age(item, now),
    ]
}

fn dataplane_row(item: &Value, now: OffsetDateTime) -> Vec<String> {
    let insight = Insight::from_item(item, "dataplaneInsight");
    let mesh = item.get("mesh").and_then(Value::as_str).unwrap_or("-").to_owned();
    let inbound = item.pointer("/dataplane/networking/inbound").and_then(Value::as_array);
    let gateway = item.pointer("/dataplane/networking/gateway");
    let mut services: Vec<&str> = inbound
        .into_iter()
        .flatten()
        .chain(gateway)
        .filter_map(|listener| listener.pointer("/tags/kuma.io~1service")?.as_str())
        .collect();
    services.dedup();
    vec![
        mesh,
        display_name(item),
        zone(item),
        services.join(","),
        gateway.map_or("sidecar", |_| "gateway").to_owned(),
        insight.status(item),
        version(item),
        current(item),
        insight.connected(now),
        age(item, now),
    ]
}

fn zone_proxy_row(item: &Value, now: OffsetDateTime) -> Vec<String> {
    let is_egress = item.get("zoneEgress").is_some();
    let [spec, address, port] = match is_egress {
        true => ["zoneEgress", "address", "port"],
        false => ["zoneIngress", "advertisedAddress", "advertisedPort"],
    };
    let (insight, networking) =
        (Insight::from_item(item, "zoneIngressInsight"), &item[spec]["networking"]);
    let advertised = match (networking.get(address), networking.get(port)) {
        (Some(Value::String(address)), Some(port)) => format!("{address}:{port}"),
        _ => "-".to_owned(),
    };
    vec![
        display_name(item),
        zone(item),
        advertised,
        insight.status(item),
        version(item),
        current(item),
        insight.connected(now),
        age(item, now),
    ]
}

fn age(item: &Value, now: OffsetDateTime) -> String {
    item.get("creationTime")
        .and_then(Value::as_str)
        .map_or_else(|| "-".to_owned(), |at| output::age(at, now))
}

/// The subscriptions of a zone or proxy, oldest first.
struct Insight<'a>(&'a [Value]);

impl<'a> Insight<'a> {
    fn from_item(item: &'a Value, name: &str) -> Self {
        let subscriptions = item.get(name).and_then(|insight| insight.get("subscriptions"));
        Self(subscriptions.and_then(Value::as_array).map_or(&[], Vec::as_slice))
    }

    /// Returns the status reported by the server or, for Kuma, derives it from the subscriptions.
    fn status(&self, item: &Value) -> String {
        if let Some(status) = item.pointer("/higuma/status").and_then(Value::as_str) {
            return status.to_owned();
        }
        let status = if self.0.is_empty() {
            "Unknown"
        } else if self.is_open() {
            "Online"
        } else {
            "Offline"
        };
        status.to_owned()
    }

    fn is_open(&self) -> bool {
        let open = |s: &Value| s.get("connectTime").is_some() && s.get("disconnectTime").is_none();
        self.0.iter().any(open)
    }

    fn connected(&self, now: OffsetDateTime) -> String {
        let at = self.last("/connectTime");
        at.map_or_else(|| "-".to_owned(), |at| format!("{} ago", output::age(at, now)))
    }

    fn last(&self, pointer: &str) -> Option<&'a str> {
        self.0.last()?.pointer(pointer)?.as_str()
    }

    fn last_text(&self, pointer: &str) -> String {
        self.last(pointer).filter(|text| !text.is_empty()).unwrap_or("-").to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use time::macros::datetime;

    use super::*;

    const NOW: OffsetDateTime = datetime!(2026-01-03 00:00:00 UTC);

    fn row(kind: Kind, item: &Value) -> Vec<String> {
        let table = table(kind, std::slice::from_ref(item), NOW);
        let line = table.lines().nth(1).unwrap();
        line.split("   ")
            .map(str::trim)
            .filter(|cell| !cell.is_empty())
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn zone_status_falls_back_to_subscriptions() {
        let open = json!({"connectTime": "2026-01-02T23:59:00Z",
            "version": {"kumaCp": {"version": "0.1.0"}}});
        let closed = json!({"connectTime": "2026-01-02T23:00:00Z",
            "disconnectTime": "2026-01-02T23:59:00Z"});
        let zone = |subscriptions: &[&Value], higuma: Value| {
            json!({"name": "east", "creationTime": "2026-01-02T00:00:00Z", "zone": {},
                "zoneInsight": {"subscriptions": subscriptions}, "higuma": higuma})
        };
        let online = json!({"version": 12, "upToDate": true, "status": "Online", "reason": null});
        let offline = json!({"version": null, "upToDate": null, "status": "Offline", "reason": "disconnected"});
        let kuma = Value::Null;
        let render = |subscriptions: &[&Value], higuma: &Value| {
            row(Kind::Zone, &zone(subscriptions, higuma.clone())).join("|")
        };
        assert_eq!(render(&[&open], &online), "east|Online|true|12|yes|60s ago|0.1.0|24h");
        assert_eq!(
            render(&[&closed], &offline),
            "east|Offline|true|-|-|60m ago|-|24h|disconnected"
        );
        assert_eq!(render(&[&closed, &open], &kuma), "east|Online|true|-|-|60s ago|0.1.0|24h");
        assert_eq!(render(&[&closed], &kuma), "east|Offline|true|-|-|60m ago|-|24h");
        assert_eq!(render(&[], &kuma), "east|Unknown|true|-|-|-|-|24h");
    }

    #[test]
    fn proxies_are_listed_by_display_name() {
        let open = json!({"connectTime": "2026-01-02T23:59:00Z"});
        let dataplane = json!({
            "mesh": "default", "name": "web-1-x7", "creationTime": "2026-01-02T23:59:50Z",
            "labels": {"kuma.io/display-name": "web-1", "kuma.io/zone": "east"},
            "dataplane": {"networking": {"inbound": [{"tags": {"kuma.io/service": "web"}}]}},
            "dataplaneInsight": {"subscriptions": [open]},
            "higuma": {"version": 9, "upToDate": false, "status": "Online", "reason": "slow"},
        });
        assert_eq!(
            row(Kind::Dataplane, &dataplane),
            [
                "default", "web-1", "east", "web", "sidecar", "Online", "9", "no", "60s ago",
                "10s", "slow"
            ]
        );
        let gateway = json!({"mesh": "default", "name": "edge", "dataplane": {"networking":
            {"gateway": {"type": "DELEGATED", "tags": {"kuma.io/service": "edge"}}}}});
        let expected = ["default", "edge", "-", "edge", "gateway", "Unknown", "-", "-", "-", "-"];
        assert_eq!(row(Kind::Dataplane, &gateway), expected);
        let ingress = json!({"name": "in", "zoneIngress": {"networking":
            {"advertisedAddress": "127.77.1.2", "advertisedPort": 10001}}});
        assert_eq!(
            row(Kind::ZoneIngress, &ingress),
            ["in", "-", "127.77.1.2:10001", "Unknown", "-", "-", "-", "-"]
        );
    }

    #[test]
    fn egress_has_one_reason_column() {
        let egress = json!({"name": "out", "zoneEgress": {}, "higuma": {"reason": "slow"}});
        let table = table(Kind::ZoneEgress, &[egress], OffsetDateTime::UNIX_EPOCH);
        assert_eq!(table.matches("REASON").count(), 1, "{table}");
        assert_eq!(table.matches("slow").count(), 1, "{table}");
    }

    #[test]
    fn merges_missing_versions_from_other_servers() {
        let item = |name: &str, higuma: Value| json!({"name": name, "higuma": higuma});
        let unknown = json!({"version": null, "status": "Online", "reason": "connected to node 2"});
        let known = json!({"version": 5, "status": "Online", "reason": null});
        let offline = json!({"version": null, "status": "Offline", "reason": "disconnected"});
        let mut items = [
            item("east", unknown.clone()),
            item("west", known.clone()),
            item("gone", offline.clone()),
            item("lost", unknown.clone()),
        ];
        assert_eq!(items.each_ref().map(lacks_version), [true, false, false, true]);
        let mut without_application = item("web-1", offline.clone());
        without_application["dataplaneInsight"] = json!({"subscriptions": [{"connectTime": "x"}]});
        assert!(lacks_version(&without_application), "its proxy is connected");
        let newer = json!({"version": 6, "status": "Online", "reason": null});
        merge(&mut items, &["east", "west", "gone"].map(|name| item(name, newer.clone())));
        let expected = [newer, known, offline, unknown];
        assert_eq!(items.map(|item| item["higuma"].clone()), expected);
    }
}
