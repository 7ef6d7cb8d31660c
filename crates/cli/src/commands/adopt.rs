//! `higuma zone adopt`: previews the changes, then makes a fenced zone sync from the global control
//! plane again.

use reqwest::StatusCode;
use serde_json::Value;

use super::Session;
use crate::args::{AdoptArgs, Connection};
use crate::client::{CallError, Client, Request, address};
use crate::failure::Failure;
use crate::output::{self, Format, confirm, print, table};

pub(crate) async fn adopt(args: &AdoptArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    check_zone(&client, &args.name).await?;

    let prune = args.prune.to_string();
    let request = Request::get(&["_kds", "difference"]).query("prune", &prune);
    let preview = client.send(&request).await?.body;
    if args.output == Format::Table {
        print(format_diff(&preview))?;
    }

    // The differences of a zone that syncs are changes on their way to it.
    let is_needed = !is_syncing(&preview) || (args.prune && has_changes(&preview));
    let should_adopt = is_needed && !args.dry_run && (args.yes || confirm_adopt(args)?);
    let mut result = preview.clone();
    if should_adopt {
        let request = Request::post(&["_kds", "adopt"], preview["offered"].clone())
            .query("prune", &prune)
            .repeatable();
        result["adopted"] = client.send(&request).await?.body["adopted"].clone();
    }
    match args.output {
        Format::Table if should_adopt => {
            print(format!("zone {} adopted {}", args.name, format_position(&preview["offered"])))
        }
        Format::Table if is_needed => print("nothing was changed"),
        Format::Table if has_changes(&preview) || total(&preview, "refused") > 0 => print(format!(
            "zone {} is not fenced and keeps syncing; nothing was changed",
            args.name
        )),
        Format::Table => {
            print(format!("zone {} is already in sync with this global control plane", args.name))
        }
        format => print(output::value(&result, format)?),
    }
}

/// Returns whether the zone has accepted the global's history.
fn is_syncing(preview: &Value) -> bool {
    preview["state"] == "Syncing" || preview["state"] == "Synced"
}

fn has_changes(preview: &Value) -> bool {
    ["added", "changed", "removed"].iter().any(|list| total(preview, list) > 0)
}

/// Checks that the server belongs to the named zone. Another zone's diff would be misleading.
async fn check_zone(client: &Client, name: &str) -> Result<(), Failure> {
    let servers: Vec<String> = client.servers().iter().map(address::display).collect();
    let wrong_server = |actual: &str| {
        Failure::error(format!(
            "{} is {actual}, not the control plane of zone {name}.\nUse the zone's own REST \
             API: run `higuma zone adopt {name} --server 127.0.0.1:5681` on the zone's host.",
            servers.join(", ")
        ))
    };
    match client.send(&Request::get(&["_kds"])).await {
        Ok(response) => match response.body["zone"].as_str() {
            Some(zone) if zone == name => Ok(()),
            Some(zone) => Err(wrong_server(&format!("the control plane of zone {zone}"))),
            None => Err(wrong_server("an unrecognized server")),
        },
        Err(CallError::Rejected(rejection)) if rejection.status == StatusCode::NOT_FOUND => {
            Err(wrong_server("a global or standalone control plane"))
        }
        Err(error) => Err(error.into()),
    }
}

fn confirm_adopt(args: &AdoptArgs) -> Result<bool, Failure> {
    let Connection { server, .. } = &args.connection;
    let server = match server.is_empty() {
        true => String::new(),
        false => format!(" --server {}", server.join(",")),
    };
    let prune = if args.prune { " --prune" } else { "" };
    confirm(
        &format!("Adopt this state in zone {}?", args.name),
        &format!(
            "Review the changes above or with --dry-run, then run `higuma zone adopt \
             {}{server}{prune} --yes`",
            args.name
        ),
    )
}

fn total(preview: &Value, list: &str) -> u64 {
    preview.pointer(&format!("/difference/{list}/total")).and_then(Value::as_u64).unwrap_or(0)
}

/// Formats a sync position as `cluster ab12…, epoch cd34…, version 12`.
fn format_position(position: &Value) -> String {
    let text = |name: &str| position[name].as_str().unwrap_or("-").to_owned();
    let (cluster, epoch) = (text("cluster"), text("epoch"));
    format!("cluster {cluster}, epoch {epoch}, version {}", position["version"])
}

/// Formats the preview shown before the confirmation prompt.
fn format_diff(preview: &Value) -> String {
    let zone = preview["zone"].as_str().unwrap_or("-");
    let mut lines = Vec::new();
    if let Some(reason) = preview["reason"].as_str() {
        lines.push(format!("Zone {zone} is not syncing from the global control plane: {reason}"));
        lines.push(String::new());
    }
    lines.push(format!("  zone:    {}", format_position(&preview["followed"])));
    lines.push(format!("  global:  {}", format_position(&preview["offered"])));
    lines.push(String::new());
    let mut rows = Vec::new();
    for (list, label) in [
        ("added", "+ added"),
        ("changed", "~ changed"),
        ("removed", "- removed"),
        ("kept", "= kept"),
        ("refused", "! rejected"),
    ] {
        let items = preview.pointer(&format!("/difference/{list}/items")).and_then(Value::as_array);
        let items = items.map_or(&[][..], Vec::as_slice);
        rows.extend(items.iter().map(|item| row(label, item)));
        let omitted = total(preview, list).saturating_sub(items.len() as u64);
        if omitted > 0 {
            rows.push(vec![label.to_owned(), format!("and {omitted} more")]);
        }
    }
    if rows.is_empty() {
        lines.push("  No resources would change, only the zone's sync position.".to_owned());
    } else {
        lines.push(table(&["CHANGE", "TYPE", "MESH", "NAME", ""], &rows));
    }
    lines.push(String::new());
    if preview["changesRevocationLists"] == true {
        lines.push(
            "Warning: the revocation lists change. CAs that were revoked only in the previous state \
             become valid again, so repeat those revocations. Calls between this zone and a fenced \
             zone can fail until that zone adopts too."
                .to_owned(),
        );
        lines.push(String::new());
    }
    lines.join("\n")
}

fn row(label: &str, item: &Value) -> Vec<String> {
    let text = |name: &str| item[name].as_str().filter(|text| !text.is_empty());
    let cell = |name: &str| text(name).unwrap_or("-").to_owned();
    let detail = match (text("zone"), text("reason")) {
        (Some(zone), _) => format!("owned by zone {zone}"),
        (None, Some(reason)) => reason.to_owned(),
        (None, None) => String::new(),
    };
    vec![label.to_owned(), cell("type"), cell("mesh"), cell("name"), detail]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn connecting_zone_is_not_syncing() {
        assert!(is_syncing(&json!({"state": "Synced"})));
        assert!(!is_syncing(&json!({"state": "Fenced"})));
        assert!(!is_syncing(&json!({"state": "Connecting"})));
    }

    #[test]
    fn diff_lists_changed_removed_and_kept_resources() {
        let item = |name: &str, zone: Option<&str>| json!({"type": "TrafficRoute", "mesh": "default", "name": name, "zone": zone});
        let preview = json!({
            "zone": "east", "state": "Fenced", "reason": "it was rolled back",
            "changesRevocationLists": true,
            "followed": {"cluster": "ab", "epoch": "01", "version": 12},
            "offered": {"cluster": "ab", "epoch": "01", "version": 7},
            "difference": {
                "added": {"total": 0, "items": []},
                "changed": {"total": 3, "items": [item("a", None)]},
                "removed": {"total": 1, "items": [item("b", None)]},
                "kept": {"total": 1, "items": [item("c", Some("west"))]},
                "refused": {"total": 0, "items": []},
            },
        });
        let text = format_diff(&preview);
        for line in [
            "Zone east is not syncing from the global control plane: it was rolled back",
            "zone:    cluster ab, epoch 01, version 12",
            "global:  cluster ab, epoch 01, version 7",
            "~ changed   TrafficRoute   default   a",
            "~ changed   and 2 more",
            "Warning: the revocation lists change",
            "- removed   TrafficRoute   default   b",
            "= kept      TrafficRoute   default   c      owned by zone west",
        ] {
            assert!(text.contains(line), "{line:?} not found in\n{text}");
        }
    }
}
