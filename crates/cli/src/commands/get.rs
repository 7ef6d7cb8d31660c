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
use crate::output::{self, DocumentFormat, Format, flow, print};

/// Page size and maximum page count of a list. Together they bound the amount read.
const PAGE_SIZE: usize = 1_000;
const MAX_PAGES: usize = 1_000;

pub(crate) async fn get(args: &GetArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let mesh = session.mesh(args.scope.mesh.as_ref());
    if args.name.is_some() || args.selection.name.is_some() || args.at.is_some() {
        if args.scope.all_meshes || !args.selector.is_empty() {
            return Err(Failure::usage("--all-meshes and --selector apply only to lists"));
        }
        return get_one(&session.client, args, &args.selection.key(args.name.as_ref(), mesh)?)
            .await;
    }
    let mut lists = Vec::new();
    for &kind in &args.selection.kinds {
        let mut request = Request::list(kind, (!args.scope.all_meshes).then_some(mesh));
        for (key, value) in &args.selector {
            request = request.query(&format!("filter[labels.{key}]"), value);
        }
        lists.push((kind, list(&session.client, &with_flags(request, kind, args)).await?));
    }
    show_all(lists, args.output)
}

async fn get_one(client: &Client, args: &GetArgs, key: &Key) -> Result<(), Failure> {
    let kind = key.kind();
    let request = |key: &Key| with_flags(Request::resource(Method::GET, key), kind, args);
    let response = match &args.at {
        None => find(client, key, request).await?.1,
        Some(at) => {
            client.send(&request(key).query("at", at)).await.map_err(|error| match error {
                // The server's message names the version and states whether it is available.
                CallError::Rejected(rejection) if rejection.status == StatusCode::NOT_FOUND => {
                    Failure::error(rejection.detail)
                }
                error => error.into(),
            })?
        }
    };
    match args.output {
        DocumentFormat::Table => {
            let version = response.modified_at.map_or_else(|| "-".to_owned(), |v| v.to_string());
            let zones = has_zone_column(kind, std::slice::from_ref(&response.body));
            let mut row = row(kind, &response.body, zones, OffsetDateTime::now_utc());
            row.push(version);
            let mut header = header(kind, zones);
            header.push("VERSION");
            print(output::table(&header, &[row]))
        }
        DocumentFormat::Wide | DocumentFormat::Name => {
            show_all(vec![(kind, vec![response.body])], args.output)
        }
        DocumentFormat::Yaml => print(output::value(&response.body, Format::Yaml)?),
        DocumentFormat::Json => print(output::value(&response.body, Format::Json)?),
        DocumentFormat::Kubernetes => {
            print(output::value(&to_kubernetes(&response.body), Format::Yaml)?)
        }
    }
}

/// Applies `--stale`, and requests the overview for zone tables, which have a status column.
fn with_flags(mut request: Request, kind: Kind, args: &GetArgs) -> Request {
    let is_table = matches!(args.output, DocumentFormat::Table | DocumentFormat::Wide);
    if kind == Kind::Zone && is_table && args.at.is_none() {
        request = request.segment("_overview");
    }
    if args.stale { request.query("consistency", "stale") } else { request }
}

/// Sends `request` for the resource with this stored name or, failing that, display name. Returns its
/// stored key with the response.
pub(super) async fn find(
    client: &Client,
    key: &Key,
    request: impl Fn(&Key) -> Request,
) -> Result<(Key, ApiResponse), Failure> {
    let detail = match client.send(&request(key)).await {
        Err(CallError::Rejected(rejection)) if rejection.status == StatusCode::NOT_FOUND => {
            rejection.detail
        }
        result => return Ok((key.clone(), result?)),
    };
    if let Some(key) = find_by_display_name(client, key).await? {
        let response = client.send(&request(&key)).await?;
        return Ok((key, response));
    }
    let detail = if detail == "Not found" { String::new() } else { format!(": {detail}") };
    Err(Failure::error(format!("{} not found{detail}", describe_key(key))))
}

/// Finds a synced copy, which is stored under a different name.
async fn find_by_display_name(client: &Client, key: &Key) -> Result<Option<Key>, Failure> {
    let (kind, mesh, name) = (key.kind(), key.mesh(), key.name());
    if !(kind.info().syncs_to_global || kind.info().has_envelope()) {
        return Ok(None);
    }
    // The request that follows has the consistency that the user chose.
    let request = Request::list(kind, Some(mesh)).query("name", name).query("consistency", "stale");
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
    let mut after: Option<String> = None;
    for _ in 0..MAX_PAGES {
        let mut page = request
            .clone()
            .query("size", PAGE_SIZE.to_string())
            .query("offset", items.len().to_string());
        if let Some(after) = after {
            page = page.query("after", after);
        }

        let mut response = fetch(page).await?;
        after = next_cursor(&response.body);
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

/// Returns the `after` parameter of a list's next page. Unlike the offset, it stays valid while resources are deleted.
fn next_cursor(list: &Value) -> Option<String> {
    let next = Url::parse(list["next"].as_str()?).ok()?;
    let (_, after) = next.query_pairs().find(|(name, _)| name == "after")?;
    Some(after.into_owned())
}

fn show_all(lists: Vec<(Kind, Vec<Value>)>, format: DocumentFormat) -> Result<(), Failure> {
    let items: Vec<Value> = lists.iter().flat_map(|(_, items)| items).cloned().collect();
    match format {
        DocumentFormat::Table | DocumentFormat::Wide | DocumentFormat::Name if items.is_empty() => {
            let what = if let [(kind, _)] = &lists[..] { kind.path() } else { "resources" };
            output::note(format!("no {what} found"));
            Ok(())
        }
        DocumentFormat::Table | DocumentFormat::Wide => {
            let tables =
                lists.iter().filter(|(_, items)| !items.is_empty()).map(|(kind, items)| {
                    let title = if lists.len() > 1 { format!("{kind}:\n") } else { String::new() };
                    title + &table(*kind, items, format == DocumentFormat::Wide)
                });
            print(tables.collect::<Vec<_>>().join("\n\n"))
        }
        DocumentFormat::Name => {
            let name = |item: &Value| {
                format!("{}/{}", flow(&item["type"]).to_lowercase(), flow(&item["name"]))
            };
            print(items.iter().map(name).collect::<Vec<_>>().join("\n"))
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

fn table(kind: Kind, items: &[Value], is_wide: bool) -> String {
    let (now, zones) = (OffsetDateTime::now_utc(), has_zone_column(kind, items));
    let mut header = header(kind, zones);
    header.extend(is_wide.then_some("LABELS"));
    let rows = items.iter().map(|item| {
        let labels = item["labels"].as_object().into_iter().flatten();
        let labels: Vec<_> = labels.map(|(key, value)| format!("{key}={}", flow(value))).collect();
        let mut row = row(kind, item, zones, now);
        row.extend(
            is_wide.then(|| if labels.is_empty() { "-".to_owned() } else { labels.join(",") }),
        );
        row
    });
    output::table(&header, &rows.collect::<Vec<_>>())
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
