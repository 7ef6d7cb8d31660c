//! A zone that is gone: `higuma zone replace`, and what `higuma delete zone` asks first.

use std::path::Path;

use higuma_serve::pki::Described;
use reqwest::StatusCode;
use serde_json::{Value, json};

use super::Session;
use crate::args::{ReplaceZoneArgs, RevokeZoneArgs, RotateCasArgs};
use crate::client::{Answer, CallError, Client, Request};
use crate::failure::Failure;
use crate::output::{ask, print, table};

pub(crate) async fn replace(args: &ReplaceZoneArgs) -> Result<(), Failure> {
    let (client, zone) = (Session::open(&args.connection)?.client, &args.name);
    let Some(owned) = owned(&client, zone).await? else {
        let text = format!(
            "there is no zone {zone} here. Ask a global control plane; a new zone needs no command"
        );
        return Err(Failure::refused(text));
    };
    let next = format!(
        "start its control plane with --zone {zone} and an empty --data-dir; one that runs already \
         gets in by itself"
    );
    let Some(store) = owned["store"].as_str() else {
        return print(format!("no control plane speaks for zone {zone}: {next}"));
    };
    if owned["online"] != true {
        print(shown(&owned, "Another control plane gets back what the zone owns"))?;
        let otherwise = format!("`higuma zone replace {zone} --yes` does it");
        let question = format!(
            "Give up the data folder of zone {zone}'s control plane? It is refused from then on."
        );
        if !args.yes && !ask(&question, &otherwise)? {
            return print("nothing was changed");
        }
    }
    client.send(&Request::post(&["zones", zone, "_replace"], json!({"store": store}))).await?;
    print(format!("zone {zone} takes another control plane: {next}"))
}

/// A certificate: some thousand bytes.
const MAX_CERTIFICATE_BYTES: u64 = 1 << 20;

pub(crate) async fn revoke(args: &RevokeZoneArgs) -> Result<(), Failure> {
    let name = &args.name;
    let certificate = args.certificate.as_deref().map(|file| serial_of(file, name)).transpose()?;
    let client = Session::open(&args.connection)?.client;
    let request = Request::post(&["zones", name, "_revoke"], json!({"certificate": certificate}));
    let answer = at_global(client.send(&request).await)?.body;
    print(format!(
        "zone {name} is cut off from the global: all its certificates and CAs are revoked"
    ))?;
    if answer["known"] != true {
        print(format!("there is no Zone {name} now; nobody creates it with those certificates"))?;
    }
    if let Some(version) = answer["version"].as_u64() {
        print(format!("the revocation lists are stored (version {version})"))?;
    }
    for mesh in answer["exposedMeshes"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        print(format!(
            "warning: an earlier version sent the root key of mesh {mesh} to this zone, and a root \
             cannot be revoked: move the mesh to a new CA backend"
        ))?;
    }
    print(format!(
        "next: install a new certificate on every replica (`higuma generate cluster-tls --renew --zones \
         {name}=ADDRESS …`). The zone's own replicas and proxies accept the old ones until then"
    ))?;
    args.waiting.confirm(&client, Some(name)).await
}

/// The serial number of a certificate that must be the zone's.
fn serial_of(file: &Path, zone: &str) -> Result<String, Failure> {
    let wrong = |why: &dyn std::fmt::Display| {
        Failure::usage(format!("--certificate {}: {why}", file.display()))
    };
    let pem = higuma_files::read_text(file, MAX_CERTIFICATE_BYTES);
    let described =
        Described::of_pem(&pem.map_err(|why| wrong(&why))?).map_err(|why| wrong(&why))?;
    let ends = format!("/zone/{zone}");
    if !described.uris.iter().any(|uri| uri.ends_with(&ends)) {
        return Err(wrong(&format!("it is no certificate of zone {zone}")));
    }
    Ok(described.serial_text())
}

pub(crate) async fn rotate_cas(args: &RotateCasArgs) -> Result<(), Failure> {
    let (client, name) = (Session::open(&args.connection)?.client, &args.name);
    let request = Request::post(&["zones", name, "_rotate-cas"], json!({}));
    let answer = at_global(client.send(&request).await)?;
    let meshes = answer.body["meshes"].as_array().map_or(0, Vec::len);
    print(format!("issued new CAs for zone {name} in {meshes} meshes"))?;
    args.waiting.confirm(&client, None).await
}

/// An answer that only a global has: others do not know the question.
pub(super) fn at_global(answered: Result<Answer, CallError>) -> Result<Answer, Failure> {
    match answered {
        Err(CallError::Refused(why)) if why.status == StatusCode::NOT_FOUND => {
            let text = "there is no such zone here: ask a global control plane, and see `higuma get zones`";
            Err(Failure::refused(text.to_owned()))
        }
        answered => Ok(answered?),
    }
}

/// What an offline Zone takes with it, as text. None: it owns nothing, or the server says itself why it does
/// not delete it.
pub(super) async fn takes_along(client: &Client, zone: &str) -> Result<Option<String>, Failure> {
    let owned = owned(client, zone).await?;
    let owned = owned.filter(|owned| owned["online"] != true && owned["total"] != 0);
    Ok(owned.map(|owned| shown(&owned, "With it goes what it owns")))
}

async fn owned(client: &Client, zone: &str) -> Result<Option<Value>, Failure> {
    match client.send(&Request::get(&["zones", zone, "_owned"])).await {
        Ok(answer) => Ok(Some(answer.body)),
        Err(CallError::Refused(why)) if why.status == StatusCode::NOT_FOUND => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn shown(owned: &Value, what: &str) -> String {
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
        return format!("Zone {zone} is offline and owns nothing here.\n");
    }
    format!("Zone {zone} is offline. {what}:\n\n{}\n", table(&["TYPE", "MESH", "NAME"], &rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_goes_with_a_zone_is_named_and_the_rest_counted() {
        let item = |name: &str| json!({"type": "Dataplane", "mesh": "default", "name": name});
        let ingress = json!({"type": "ZoneIngress", "mesh": "", "name": "in"});
        let owned = json!({"zone": "west", "total": 5, "items": [item("a"), item("b"), ingress]});
        let text = shown(&owned, "With it goes what it owns");
        for line in [
            "Zone west is offline. With it goes what it owns:",
            "Dataplane     default   a",
            "ZoneIngress   -         in",
            "and 2 more",
        ] {
            assert!(text.contains(line), "{line:?} is not in\n{text}");
        }
        let none = shown(&json!({"zone": "west", "total": 0, "items": []}), "");
        assert!(none.contains("owns nothing"), "{none}");
    }
}
