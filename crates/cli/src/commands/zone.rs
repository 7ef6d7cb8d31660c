//! `higuma zone replace`, `revoke` and `rotate-cas`, and the preview for `higuma delete zone`.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_model::{Timestamp, rfc3339};
use higuma_serve::pki::CertInfo;
use reqwest::StatusCode;
use serde_json::{Value, json};

use super::Session;
use crate::args::{ReplaceZoneArgs, RevokeZoneArgs, RotateCasArgs};
use crate::client::{ApiResponse, CallError, Client, Request};
use crate::failure::Failure;
use crate::output::{confirm, note, print, table};

pub(crate) async fn replace(args: &ReplaceZoneArgs) -> Result<(), Failure> {
    let (client, zone) = (Session::open(&args.connection).await?.client, &args.name);
    let Some(owned) = fetch_owned(&client, zone).await? else {
        let text = format!(
            "zone {zone} not found. Run this command against the global control plane; it \
             is not needed for a new zone"
        );
        return Err(Failure::error(text));
    };
    let next = format!(
        "start its control plane with --zone {zone} and an empty --data-dir; if it is \
         already running, it connects automatically"
    );
    let Some(store) = owned["store"].as_str() else {
        return print(format!("no control plane is registered for zone {zone}: {next}"));
    };
    if owned["online"] != true {
        print(format_owned(&owned, "The replacement control plane will recover these resources"))?;
        let hint = format!("Run `higuma zone replace {zone} --yes` to proceed");
        let question = format!(
            "Replace the control plane of zone {zone}? Its old data directory will be \
             rejected permanently."
        );
        if !args.yes && !confirm(&question, &hint)? {
            return print("nothing was changed");
        }
    }
    let request = Request::post(&["zones", zone, "_replace"], json!({"store": store})).repeatable();
    client.send(&request).await?;
    print(format!("zone {zone} is ready for a new control plane: {next}"))
}

/// Maximum size of a certificate file, which is normally a few kilobytes.
const MAX_CERTIFICATE_BYTES: u64 = 1 << 20;

pub(crate) async fn revoke(args: &RevokeZoneArgs) -> Result<(), Failure> {
    let name = &args.name;
    let certificate =
        args.certificate.as_deref().map(|file| read_serial(file, name)).transpose()?;
    let client = Session::open(&args.connection).await?.client;
    let body = json!({"certificate": certificate, "clientTime": now().0});
    let request = Request::post(&["zones", name, "_revoke"], body).idempotent()?;
    let response = require_global(client.send(&request).await)?.body;
    print(format!(
        "zone {name} is disconnected from the global control plane: all its certificates \
         and CAs are revoked"
    ))?;
    if response["known"] != true {
        print(format!(
            "Zone {name} does not exist, and the revoked certificates cannot create it"
        ))?;
    }
    if let Some(version) = response["version"].as_u64() {
        print(format!("the revocation lists are stored (version {version})"))?;
    }
    for mesh in response["exposedMeshes"].as_array().into_iter().flatten().filter_map(Value::as_str)
    {
        print(format!(
            "warning: an earlier version sent the root key of mesh {mesh} to this zone, and a root \
             cannot be revoked: move the mesh to a new CA backend"
        ))?;
    }
    if let Some(valid_from) = response["validFrom"].as_i64() {
        wait_for_cutoff(Timestamp(valid_from)).await;
    }
    print(format!(
        "next: install a new certificate on every replica (`higuma generate cluster-tls --renew \
         --zones {name}=ADDRESS …`). The zone's own replicas and proxies accept the old ones \
         until then"
    ))?;
    warn_about_kuma(&client).await;
    args.waiting.confirm(&client, Some(name)).await
}

fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

/// Waits until this host's clock has passed the cutoff of a revocation, because a certificate that
/// it issued earlier would be revoked too. Only warns if that takes long.
async fn wait_for_cutoff(cutoff: Timestamp) {
    const MAX_WAIT: Duration = Duration::from_secs(65);

    let remaining_ms = u64::try_from(cutoff.0.saturating_sub(now().0)).unwrap_or_default();
    let remaining = Duration::from_millis(remaining_ms);
    if remaining > MAX_WAIT {
        note(format!(
            "warning: an earlier revocation was made with a fast clock, so certificates are \
             accepted only if they are issued after {}",
            rfc3339(cutoff)
        ));
        return;
    }

    if remaining.as_secs() > 1 {
        note(format!("waiting {} s for this host's clock to catch up", remaining.as_secs()));
    }
    tokio::time::sleep(remaining).await;
}

/// Returns the serial number of a certificate after checking that it belongs to the zone.
fn read_serial(file: &Path, zone: &str) -> Result<String, Failure> {
    let invalid = |error: &dyn std::fmt::Display| {
        Failure::usage(format!("--certificate {}: {error}", file.display()))
    };
    let pem = higuma_files::read_text(file, MAX_CERTIFICATE_BYTES);
    let info = CertInfo::from_pem(&pem.map_err(|error| invalid(&error))?)
        .map_err(|error| invalid(&error))?;
    let suffix = format!("/zone/{zone}");
    if !info.uris.iter().any(|uri| uri.ends_with(&suffix)) {
        return Err(invalid(&format!("certificate does not belong to zone {zone}")));
    }
    Ok(info.serial_hex())
}

pub(crate) async fn rotate_cas(args: &RotateCasArgs) -> Result<(), Failure> {
    let (client, name) = (Session::open(&args.connection).await?.client, &args.name);
    let request = Request::post(&["zones", name, "_rotate-cas"], json!({}));
    let response = require_global(client.send(&request).await)?;
    let meshes = response.body["meshes"].as_array().map_or(0, Vec::len);
    print(format!("issued new CAs for zone {name} in {meshes} meshes"))?;
    args.waiting.confirm(&client, None).await
}

/// Adds a hint to a 404 from an endpoint that only the global control plane serves.
pub(super) fn require_global(
    result: Result<ApiResponse, CallError>,
) -> Result<ApiResponse, Failure> {
    match result {
        Err(CallError::Rejected(error)) if error.status == StatusCode::NOT_FOUND => {
            let text = "zone not found; run this command against the global control plane and \
                 check `higuma get zones`";
            Err(Failure::error(text.to_owned()))
        }
        result => Ok(result?),
    }
}

/// Describes the resources that are deleted with an offline Zone. Returns `None` if the zone owns
/// nothing or the server will reject the deletion anyway.
pub(super) async fn deletion_preview(
    client: &Client,
    zone: &str,
) -> Result<Option<String>, Failure> {
    let owned = fetch_owned(client, zone).await?;
    let owned = owned.filter(|owned| owned["online"] != true && owned["total"] != 0);
    Ok(owned.map(|owned| format_owned(&owned, "These resources will also be deleted")))
}

async fn fetch_owned(client: &Client, zone: &str) -> Result<Option<Value>, Failure> {
    match client.send(&Request::get(&["zones", zone, "_owned"])).await {
        Ok(response) => Ok(Some(response.body)),
        Err(CallError::Rejected(error)) if error.status == StatusCode::NOT_FOUND => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn format_owned(owned: &Value, caption: &str) -> String {
    let zone = owned["zone"].as_str().unwrap_or("-");
    let items = owned["items"].as_array().map_or(&[][..], Vec::as_slice);
    let cell = |item: &Value, name: &str| match item[name].as_str() {
        None | Some("") => "-".to_owned(),
        Some(text) => text.to_owned(),
    };
    let mut rows: Vec<_> =
        items.iter().map(|item| ["type", "mesh", "name"].map(|n| cell(item, n)).to_vec()).collect();
    let more = owned["total"].as_u64().unwrap_or(0).saturating_sub(items.len() as u64);
    if more > 0 {
        rows.push(vec![format!("and {more} more")]);
    }
    if rows.is_empty() {
        return format!("Zone {zone} is offline and owns no resources.\n");
    }
    format!("Zone {zone} is offline. {caption}:\n\n{}\n", table(&["TYPE", "MESH", "NAME"], &rows))
}

/// Warns that a revocation of a zone's CA does not reach Kuma's proxies.
pub(super) async fn warn_about_kuma(client: &Client) {
    let effect = "keep accepting this zone's certificates, because Kuma has no revocation lists";
    super::migrate::warn_about_mirrors(client, effect).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_owned_resources_and_counts_remainder() {
        let item = |name: &str| json!({"type": "Dataplane", "mesh": "default", "name": name});
        let ingress = json!({"type": "ZoneIngress", "mesh": "", "name": "in"});
        let owned = json!({"zone": "west", "total": 5, "items": [item("a"), item("b"), ingress]});
        let text = format_owned(&owned, "These resources will also be deleted");
        for line in [
            "Zone west is offline. These resources will also be deleted:",
            "Dataplane     default   a",
            "ZoneIngress   -         in",
            "and 2 more",
        ] {
            assert!(text.contains(line), "{line:?} not found in\n{text}");
        }
        let empty = format_owned(&json!({"zone": "west", "total": 0, "items": []}), "");
        assert!(empty.contains("owns no resources"), "{empty}");
    }
}
