//! Notices about expiring and rejected credentials.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use higuma_model::{Kind, labels};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::{Client, Request};
use crate::commands::get::{display_name, zone};

/// An unreachable server must not delay `inspect` for long.
const TIMEOUT: Duration = Duration::from_secs(2);

/// An item of `GET /_credentials`.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub(super) struct Notice {
    zone: String,
    mesh: String,
    proxy: String,
    message: String,
    rejected: bool,
}

/// Queries every server, because each knows only the user tokens that it has seen. Older servers have no notices.
pub(super) async fn fetch(client: &Client, mesh: Option<&str>) -> BTreeSet<Notice> {
    let request = Request::get(&["_credentials"]);
    let requests =
        client.servers().iter().map(|server| timeout(TIMEOUT, client.send_to(server, &request)));
    let responses = join_all(requests).await.into_iter().flatten().flatten();
    let lists =
        responses.filter_map(|response| Vec::<Notice>::deserialize(&response.body["items"]).ok());
    let in_scope =
        |notice: &Notice| notice.mesh.is_empty() || mesh.is_none_or(|mesh| mesh == notice.mesh);
    lists.flatten().filter(in_scope).collect()
}

/// Formats the notices that are not about a single proxy as warnings.
pub(super) fn warnings(notices: &BTreeSet<Notice>) -> impl Iterator<Item = String> {
    notices.iter().filter(|notice| notice.proxy.is_empty()).map(|notice| match &*notice.zone {
        "" => format!("warning: {}", notice.message),
        zone => format!("warning: zone {zone}: {}", notice.message),
    })
}

/// Adds notices to the overviews of `kind`, and an item for each rejected proxy that is not listed.
pub(super) fn annotate(kind: Kind, items: &mut Vec<Value>, notices: &BTreeSet<Notice>) {
    for notice in notices.iter().filter(|notice| !notice.proxy.is_empty()) {
        if kind != higuma_model::Key::proxy(&notice.mesh, "").kind() {
            continue;
        }
        let listed = items.iter_mut().find(|item| {
            item["mesh"].as_str().unwrap_or_default() == notice.mesh
                && display_name(item) == notice.proxy
                && [&*notice.zone, "-"].contains(&&*zone(item))
        });
        match (listed, notice.rejected) {
            (Some(item), false) => item["higuma"]["warning"] = json!(notice.message),
            (Some(item), true) => {
                item["higuma"]["status"] = json!("Rejected");
                item["higuma"]["reason"] = json!(notice.message);
            }
            (None, true) => items.push(json!({
                "type": format!("{}Overview", kind.name()),
                "mesh": notice.mesh,
                "name": notice.proxy,
                "labels": {labels::ZONE: notice.zone},
                "higuma": {"version": null, "upToDate": null, "status": "Rejected", "reason": notice.message},
            })),
            (None, false) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_expiring_and_rejected_proxies_with_reason() {
        let notices = serde_json::from_value(json!([
            {"zone": "east", "mesh": "m", "proxy": "web", "message": "expires soon"},
            {"zone": "west", "mesh": "m", "proxy": "web", "message": "revoked", "rejected": true},
            {"zone": "west", "proxy": "ingress", "message": "revoked", "rejected": true},
            {"mesh": "m", "message": "the CA expires"},
        ]))
        .unwrap();
        let mut items = vec![json!({"mesh": "m", "name": "web", "labels": {labels::ZONE: "east"},
            "higuma": {"status": "Online"}})];
        annotate(Kind::Dataplane, &mut items, &notices);
        let now = time::OffsetDateTime::UNIX_EPOCH;
        let table = super::super::overview::table(Kind::Dataplane, &items, now);
        let [_, east, west] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
        assert!(east.contains("Online") && east.ends_with("expires soon"), "{table}");
        assert!(west.contains("Rejected") && west.ends_with("revoked"), "{table}");
        assert_eq!(warnings(&notices).collect::<Vec<_>>(), ["warning: the CA expires"]);
    }
}
