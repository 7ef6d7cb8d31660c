//! `higuma zone drain` and `undrain`: control whether other zones route traffic to a zone.

use std::time::Instant;

use serde_json::{Value, json};

use super::zone::require_global;
use super::{Session, wait};
use crate::args::{DrainArgs, UndrainArgs};
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{note, print};

pub(crate) async fn drain(args: &DrainArgs) -> Result<(), Failure> {
    let (client, zone) = (Session::open(&args.connection).await?.client, &args.name);
    let started = Instant::now();
    let request = Request::post(&["zones", zone, "_drain"], json!({})).idempotent()?;
    let response = require_global(client.send(&request).await)?.body;
    if let Some(warning) = exclusive_destinations(&response) {
        note(warning);
    }
    if !args.wait {
        return print(format!(
            "zone {zone} is draining; run `higuma zone drain {zone} --wait` to wait until \
             other zones stop routing to it"
        ));
    }
    let version = response["version"].as_u64().unwrap_or_default();
    let excluded = wait::until_other_zones_apply(&client, zone, version, args.timeout).await?;
    let elapsed = started.elapsed().as_secs_f64();
    let result = match response["total"].as_u64().unwrap_or_default() {
        0 => "drained: other zones no longer send it new requests".to_owned(),
        total => format!("partly drained: it still receives requests for {total} destination(s)"),
    };
    print(format!("zone {zone} is {result} ({elapsed:.1} s){excluded}"))
}

pub(crate) async fn undrain(args: &UndrainArgs) -> Result<(), Failure> {
    let (client, zone) = (Session::open(&args.connection).await?.client, &args.name);
    let request = Request::post(&["zones", zone, "_undrain"], json!({})).idempotent()?;
    let changed = require_global(client.send(&request).await)?.body["changed"] == true;
    let status = if changed { "no longer draining" } else { "was not draining" };
    print(format!("zone {zone}: {status}"))?;
    args.waiting.confirm(&client, None).await
}

/// Lists the services and subsets that only this zone can serve.
fn exclusive_destinations(response: &Value) -> Option<String> {
    let listed = response["onlyHere"].as_array().filter(|listed| !listed.is_empty())?;
    let text = |service: &Value, field: &str| service[field].as_str().unwrap_or("-").to_owned();
    let rows = listed.iter().map(|item| {
        let tags = item["tags"].as_object().into_iter().flatten();
        let tags = tags.map(|(key, _)| format!(", {key}: {}", text(&item["tags"], key)));
        format!(
            "  {} in mesh {}{}",
            text(item, "service"),
            text(item, "mesh"),
            tags.collect::<String>()
        )
    });
    let mut lines = vec![
        "no other zone can serve these destinations, so they still receive cross-zone traffic:"
            .to_owned(),
    ];
    lines.extend(rows);
    let more = response["total"].as_u64().unwrap_or_default().saturating_sub(listed.len() as u64);
    if more > 0 {
        lines.push(format!("  and {more} more"));
    }
    Some(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_destinations_exclusive_to_zone() {
        let db = json!({"mesh": "shop", "service": "db", "tags": {"version": "v2"}});
        let message = exclusive_destinations(&json!({"onlyHere": [db], "total": 3})).unwrap();
        assert!(
            message.ends_with("cross-zone traffic:\n  db in mesh shop, version: v2\n  and 2 more"),
            "{message}"
        );
        assert_eq!(exclusive_destinations(&json!({"onlyHere": [], "total": 0})), None);
    }
}
