//! `higuma get`: prints resources as tables or as documents that can be reapplied.

use higuma_model::{Key, Kind, Scope, resource::labels};
use reqwest::{Method, StatusCode, Url};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::{Session, describe_key};
use crate::args::GetArgs;
use crate::client::{ApiResponse, CallError, Client, Request};
use crate::failure::Failure;
use crate::manifest::to_kubernetes;
use crate::output::{self, DocumentFormat, Format, print};

/// Page size and maximum page count of a list. Together they bound the amount read.
const PAGE_SIZE: usize = 1_000;
const MAX_PAGES: usize = 1_000;

pub(crate) async fn get(args: &GetArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mesh = args.scope.mesh.as_deref().unwrap_or(&session.mesh);
    match &args.name {
        Some(name) => get_one(&session.client, args, mesh, name).await,
        None => {
            let mesh = (!args.scope.all_meshes).then_some(mesh);
            let request = with_status(Request::list(args.kind, mesh), args);
            let request = with_consistency(request, args.stale);
            let items = list(&session.client, &request).await?;
            show_all(args.kind, items, args.output)
        }
    }
}

async fn get_one(client: &Client, args: &GetArgs, mesh: &str, name: &str) -> Result<(), Failure> {
    let mesh = if args.kind.scope() == Scope::Mesh { mesh } else { "" };
    let key = Key::new(args.kind, mesh, name);
    let request = |key: &Key| {
        let request = with_status(Request::resource(Method::GET, key), args);
        match &args.at {
            Some(at) => request.query("at", &**at),
            None => with_consistency(request, args.stale),
        }
    };
    let mut response = client.send(&request(&key)).await;
    if let Err(CallError::Rejected(rejection)) = &response
        && rejection.status == StatusCode::NOT_FOUND
        && let Some(key) = find_by_display_name(client, args, &key).await?
    {
        response = client.send(&request(&key)).await;
    }
    let response = response.map_err(|error| match error {
        // The server's message names the version and states whether it is available.
        CallError::Rejected(rejection)
            if rejection.status == StatusCode::NOT_FOUND && args.at.is_some() =>
        {
            Failure::error(rejection.detail)
        }
        CallError::Rejected(rejection) if rejection.status == StatusCode::NOT_FOUND => {
            let detail = if rejection.detail == "Not found" {
                String::new()
            } else {
                format!(": {}", rejection.detail)
            };
            Failure::error(format!("{} not found{detail}", describe_key(&key)))
        }
        error => error.into(),
    })?;
    match args.output {
        DocumentFormat::Table => {
            let version = response.modified_at.map_or_else(|| "-".to_owned(), |v| v.to_string());
            let zones = has_zone_column(args.kind, std::slice::from_ref(&response.body));
            let mut row = row(args.kind, &response.body, zones, OffsetDateTime::now_utc());
            row.push(version);
            let mut header = header(args.kind, zones);
            header.push("VERSION");
            print(output::table(&header, &[row]))
        }
        DocumentFormat::Yaml => print(output::value(&response.body, Format::Yaml)?),
        DocumentFormat::Json => print(output::value(&response.body, Format::Json)?),
        DocumentFormat::Kubernetes => {
            print(output::value(&to_kubernetes(&response.body), Format::Yaml)?)
        }
    }
}

/// Requests the overview for zone tables, which have a status column.
fn with_status(request: Request, args: &GetArgs) -> Request {
    let is_table = args.output == DocumentFormat::Table;
    if args.kind == Kind::Zone && is_table && args.at.is_none() {
        return request.segment("_overview");
    }
    request
}

fn with_consistency(request: Request, stale: bool) -> Request {
    if stale { request.query("consistency", "stale") } else { request }
}

/// Finds a resource by its display name. A synced copy is stored under a different name.
async fn find_by_display_name(
    client: &Client,
    args: &GetArgs,
    key: &Key,
) -> Result<Option<Key>, Failure> {
    let (kind, mesh, name) = (args.kind, key.mesh(), key.name());
    if !(kind.info().syncs_to_global || kind.info().has_envelope()) || args.at.is_some() {
        return Ok(None);
    }
    let request = with_consistency(Request::list(kind, Some(mesh)).query("name", name), args.stale);
    let items = list(client, &request).await?;
    let found: Vec<&Value> = items.iter().filter(|item| display_name(item) == name).collect();
    let stored_name = |item: &Value| item["name"].as_str().unwrap_or_default().to_owned();
    match &found[..] {
        [] => Ok(None),
        [item] => Ok(Some(Key::new(kind, mesh, &stored_name(item)))),
        matches => {
            let candidates = matches.iter().map(|item| match label(item, labels::ZONE) {
                Some(zone) => format!("{} in zone {zone}", stored_name(item)),
                None => format!("{} from the global", stored_name(item)),
            });
            let candidates = candidates.collect::<Vec<_>>().join(", ");
            Err(Failure::error(format!("name {name} is ambiguous; specify one of: {candidates}")))
        }
    }
}

/// Fetches all pages of a list.
pub(super) async fn list(client: &Client, request: &Request) -> Result<Vec<Value>, Failure> {
    pages(request, async |page| Ok(client.send(&page).await?)).await
}

/// Like [`list`], but queries one specific server.
pub(super) async fn list_at(
    client: &Client,
    server: &Url,
    request: &Request,
) -> Result<Vec<Value>, Failure> {
    pages(request, async |page| client.send_to(server, &page).await.map_err(Failure::error)).await
}

async fn pages(
    request: &Request,
    fetch: impl AsyncFn(Request) -> Result<ApiResponse, Failure>,
) -> Result<Vec<Value>, Failure> {
    let mut items: Vec<Value> = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = request
            .clone()
            .query("size", PAGE_SIZE.to_string())
            .query("offset", items.len().to_string());
        let mut response = fetch(page).await?;
        let Some(Value::Array(found)) = response.body.get_mut("items").map(Value::take) else {
            let endpoint = request.summary();
            return Err(Failure::error(format!(
                "{endpoint}: invalid response: expected a resource list"
            )));
        };
        let is_last = found.is_empty() || response.body.get("next").is_none_or(Value::is_null);
        items.extend(found);
        if is_last {
            return Ok(items);
        }
    }
    Err(Failure::error(format!("too many resources (maximum {})", MAX_PAGES * PAGE_SIZE)))
}

fn show_all(kind: Kind, items: Vec<Value>, format: DocumentFormat) -> Result<(), Failure> {
    match format {
        DocumentFormat::Table if items.is_empty() => {
            output::note(format!("no {} found", kind.path()));
            Ok(())
        }
        DocumentFormat::Table => {
            let now = OffsetDateTime::now_utc();
            let zones = has_zone_column(kind, &items);
            let rows: Vec<_> = items.iter().map(|item| row(kind, item, zones, now)).collect();
            print(output::table(&header(kind, zones), &rows))
        }
        DocumentFormat::Json => {
            let total = items.len();
            print(output::value(&json!({"total": total, "items": items}), Format::Json)?)
        }
        DocumentFormat::Yaml => print(documents(&items)?),
        DocumentFormat::Kubernetes => {
            let items: Vec<Value> = items.iter().map(to_kubernetes).collect();
            print(documents(&items)?)
        }
    }
}

/// Formats resources as a multi-document YAML file that `apply` accepts.
pub(super) fn documents(items: &[Value]) -> Result<String, Failure> {
    let texts: Result<Vec<_>, _> =
        items.iter().map(|item| output::value(item, Format::Yaml)).collect();
    Ok(texts?.iter().map(|text| format!("---\n{}\n", text.trim_end())).collect())
}

fn header(kind: Kind, zones: bool) -> Vec<&'static str> {
    let mut header = match kind.scope() {
        Scope::Mesh => vec!["MESH", "NAME"],
        Scope::Global => vec!["NAME"],
    };
    if zones {
        header.push("ZONE");
    }
    if kind == Kind::Zone {
        header.push("STATUS");
    }
    if kind.has_status() {
        header.extend(["HOSTNAMES", "VIPS", "PORTS"]);
    }
    header.push("AGE");
    header
}

fn row(kind: Kind, item: &Value, zones: bool, now: OffsetDateTime) -> Vec<String> {
    let text = |name: &str| item.get(name).and_then(Value::as_str).unwrap_or("-").to_owned();
    let mut row = Vec::new();
    if kind.scope() == Scope::Mesh {
        row.push(text("mesh"));
    }
    row.push(display_name(item));
    if zones {
        row.push(zone(item));
    }
    if kind == Kind::Zone {
        let status = item.pointer("/higuma/status").and_then(Value::as_str);
        row.push(status.unwrap_or("-").to_owned());
    }
    if kind.has_status() {
        let lists =
            [("/status/addresses", "hostname"), ("/status/vips", "ip"), ("/spec/ports", "port")];
        row.extend(lists.map(|(list, field)| {
            let items = item.pointer(list).and_then(Value::as_array).into_iter().flatten();
            let values: Vec<_> =
                items.map(|item| item[field].to_string().replace('"', "")).collect();
            if values.is_empty() { "-".to_owned() } else { values.join(",") }
        }));
    }
    row.push(output::age(&text("creationTime"), now));
    row
}

fn has_zone_column(kind: Kind, items: &[Value]) -> bool {
    kind.is_proxy()
        || kind == Kind::DataplaneInsight
        || items.iter().any(|item| label(item, labels::ZONE).is_some())
}

/// Returns the original name of a resource instead of the hashed name of a synced copy.
pub(super) fn display_name(item: &Value) -> String {
    let name = item["name"].as_str();
    // At its owner, the label of a namespaced policy lacks the namespace.
    let is_whole = |short: &&str| {
        label(item, labels::NAMESPACE)
            .is_none_or(|namespace| name != Some(&format!("{short}.{namespace}")))
    };
    label(item, labels::DISPLAY_NAME).filter(is_whole).or(name).unwrap_or("-").to_owned()
}

/// Returns the zone that a resource originates from.
pub(super) fn zone(item: &Value) -> String {
    label(item, labels::ZONE).unwrap_or("-").to_owned()
}

fn label<'a>(item: &'a Value, name: &str) -> Option<&'a str> {
    item.get("labels")?.get(name)?.as_str()
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn tables_show_display_names() {
        let now = datetime!(2026-01-03 00:00:00 UTC);
        let item = json!({
            "type": "Dataplane", "mesh": "default", "name": "web-1-x7f8",
            "creationTime": "2026-01-02T23:59:50Z",
            "labels": {"kuma.io/display-name": "web-1", "kuma.io/zone": "east"},
        });
        assert_eq!(header(Kind::Dataplane, true), ["MESH", "NAME", "ZONE", "AGE"]);
        assert_eq!(row(Kind::Dataplane, &item, true, now), ["default", "web-1", "east", "10s"]);
        let item = json!({"type": "Mesh", "name": "default"});
        assert_eq!(header(Kind::Mesh, false), ["NAME", "AGE"]);
        assert_eq!(row(Kind::Mesh, &item, false, now), ["default", "-"]);
        let item = json!({"name": "east", "higuma": {"status": "Draining"}});
        assert_eq!(header(Kind::Zone, false), ["NAME", "STATUS", "AGE"]);
        assert_eq!(row(Kind::Zone, &item, false, now), ["east", "Draining", "-"]);
        let labels = json!({"kuma.io/display-name": "callers", "k8s.kuma.io/namespace": "shop"});
        assert_eq!(
            display_name(&json!({"name": "callers.shop", "labels": labels})),
            "callers.shop"
        );
    }

    #[test]
    fn yaml_list_can_be_reapplied() {
        let text = documents(&[json!({"type": "Mesh", "name": "no"}), json!({"name": "b"})]);
        assert_eq!(text.unwrap(), "---\ntype: Mesh\nname: \"no\"\n---\nname: b\n");
    }
}
