//! `higuma get`: resources, as tables or as documents that can be applied again.

use higuma_model::{Key, Kind, Scope, resource::labels};
use reqwest::{Method, StatusCode, Url};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::{Session, shown};
use crate::args::GetArgs;
use crate::client::{Answer, CallError, Client, Request};
use crate::failure::Failure;
use crate::manifest::to_kubernetes;
use crate::output::{self, DocumentFormat, Format, print};

/// Resources of one page, and pages of one list: what is read at most is what fits on no screen.
const PAGE: usize = 1_000;
const MAX_PAGES: usize = 1_000;

pub(crate) async fn get(args: &GetArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mesh = args.scope.mesh.as_deref().unwrap_or(&session.mesh);
    match &args.name {
        Some(name) => one(&session.client, args, mesh, name).await,
        None => {
            let mesh = (!args.scope.all_meshes).then_some(mesh);
            let request = with_status(Request::all(args.kind, mesh), args);
            let request = freshly(request, args.stale);
            let items = list(&session.client, &request).await?;
            show_all(args.kind, items, args.output)
        }
    }
}

async fn one(client: &Client, args: &GetArgs, mesh: &str, name: &str) -> Result<(), Failure> {
    let mesh = if args.kind.scope() == Scope::Mesh { mesh } else { "" };
    let key = Key::new(args.kind, mesh, name);
    let request = |key: &Key| {
        let request = with_status(Request::one(Method::GET, key), args);
        match &args.at {
            Some(at) => request.query("at", &**at),
            None => freshly(request, args.stale),
        }
    };
    let mut answer = client.send(&request(&key)).await;
    if let Err(CallError::Refused(why)) = &answer
        && why.status == StatusCode::NOT_FOUND
        && let Some(key) = named_by_its_zone(client, args, &key).await?
    {
        answer = client.send(&request(&key)).await;
    }
    let answer = answer.map_err(|error| match error {
        // It says which version, and whether that is there.
        CallError::Refused(why) if why.status == StatusCode::NOT_FOUND && args.at.is_some() => {
            Failure::refused(why.detail)
        }
        CallError::Refused(why) if why.status == StatusCode::NOT_FOUND => {
            let detail =
                if why.detail == "Not found" { String::new() } else { format!(": {}", why.detail) };
            Failure::refused(format!("there is no {}{detail}", shown(&key)))
        }
        error => error.into(),
    })?;
    match args.output {
        DocumentFormat::Table => {
            let version = answer.modified_at.map_or_else(|| "-".to_owned(), |v| v.to_string());
            let mut row = row(args.kind, &answer.body, OffsetDateTime::now_utc());
            row.push(version);
            let mut heading = heading(args.kind);
            heading.push("VERSION");
            print(output::table(&heading, &[row]))
        }
        DocumentFormat::Yaml => print(output::value(&answer.body, Format::Yaml)?),
        DocumentFormat::Json => print(output::value(&answer.body, Format::Json)?),
        DocumentFormat::Kubernetes => {
            print(output::value(&to_kubernetes(&answer.body), Format::Yaml)?)
        }
    }
}

/// Tables say of a zone how it is, which its overview knows.
fn with_status(request: Request, args: &GetArgs) -> Request {
    let is_table = args.output == DocumentFormat::Table;
    if args.kind == Kind::Zone && is_table && args.at.is_none() {
        return request.below("_overview");
    }
    request
}

fn freshly(request: Request, stale: bool) -> Request {
    if stale { request.query("consistency", "stale") } else { request }
}

/// The resource that tables show under this name: a copy has another one than its zone gave it.
async fn named_by_its_zone(
    client: &Client,
    args: &GetArgs,
    shown_as: &Key,
) -> Result<Option<Key>, Failure> {
    let (kind, mesh, name) = (args.kind, shown_as.mesh(), shown_as.name());
    if !comes_from_zones(kind) || args.at.is_some() {
        return Ok(None);
    }
    let request = freshly(Request::all(kind, Some(mesh)).query("name", name), args.stale);
    let items = list(client, &request).await?;
    let found: Vec<&Value> = items.iter().filter(|item| display_name(item) == name).collect();
    let own = |item: &Value| item["name"].as_str().unwrap_or_default().to_owned();
    match &found[..] {
        [] => Ok(None),
        [one] => Ok(Some(Key::new(kind, mesh, &own(one)))),
        several => {
            let each = several.iter().map(|item| format!("{} of zone {}", own(item), zone(item)));
            let each = each.collect::<Vec<_>>().join(", ");
            Err(Failure::refused(format!("several are named {name}; ask for one of {each}")))
        }
    }
}

/// All pages of a list.
pub(super) async fn list(client: &Client, request: &Request) -> Result<Vec<Value>, Failure> {
    pages(request, async |page| Ok(client.send(&page).await?)).await
}

/// As [`list`], at one server.
pub(super) async fn list_at(
    client: &Client,
    server: &Url,
    request: &Request,
) -> Result<Vec<Value>, Failure> {
    pages(request, async |page| client.ask(server, &page).await.map_err(Failure::refused)).await
}

async fn pages(
    request: &Request,
    fetch: impl AsyncFn(Request) -> Result<Answer, Failure>,
) -> Result<Vec<Value>, Failure> {
    let mut items: Vec<Value> = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = request
            .clone()
            .query("size", PAGE.to_string())
            .query("offset", items.len().to_string());
        let mut answer = fetch(page).await?;
        let Some(Value::Array(found)) = answer.body.get_mut("items").map(Value::take) else {
            let what = request.shown();
            return Err(Failure::refused(format!("{what}: the answer is no list of resources")));
        };
        let last = found.is_empty() || answer.body.get("next").is_none_or(Value::is_null);
        items.extend(found);
        if last {
            return Ok(items);
        }
    }
    Err(Failure::refused(format!("there are more than {} resources", MAX_PAGES * PAGE)))
}

fn show_all(kind: Kind, items: Vec<Value>, format: DocumentFormat) -> Result<(), Failure> {
    match format {
        DocumentFormat::Table if items.is_empty() => {
            output::note(format!("there are no {}", kind.path()));
            Ok(())
        }
        DocumentFormat::Table => {
            let now = OffsetDateTime::now_utc();
            let rows: Vec<_> = items.iter().map(|item| row(kind, item, now)).collect();
            print(output::table(&heading(kind), &rows))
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

/// Documents of one file, that `apply` takes.
pub(super) fn documents(items: &[Value]) -> Result<String, Failure> {
    let each: Result<Vec<_>, _> =
        items.iter().map(|item| output::value(item, Format::Yaml)).collect();
    Ok(each?.iter().map(|text| format!("---\n{}\n", text.trim_end())).collect())
}

fn heading(kind: Kind) -> Vec<&'static str> {
    let mut heading = match kind.scope() {
        Scope::Mesh => vec!["MESH", "NAME"],
        Scope::Global => vec!["NAME"],
    };
    if comes_from_zones(kind) {
        heading.push("ZONE");
    }
    if kind == Kind::Zone {
        heading.push("STATUS");
    }
    heading.push("AGE");
    heading
}

fn row(kind: Kind, item: &Value, now: OffsetDateTime) -> Vec<String> {
    let text = |name: &str| item.get(name).and_then(Value::as_str).unwrap_or("-").to_owned();
    let mut row = Vec::new();
    if kind.scope() == Scope::Mesh {
        row.push(text("mesh"));
    }
    row.push(display_name(item));
    if comes_from_zones(kind) {
        row.push(zone(item));
    }
    if kind == Kind::Zone {
        let status = item.pointer("/higuma/status").and_then(Value::as_str);
        row.push(status.unwrap_or("-").to_owned());
    }
    row.push(output::age(&text("creationTime"), now));
    row
}

fn comes_from_zones(kind: Kind) -> bool {
    matches!(kind, Kind::Dataplane | Kind::DataplaneInsight | Kind::ZoneIngress)
}

/// The name that its owner gave it, not the hashed one of a synced copy.
pub(super) fn display_name(item: &Value) -> String {
    label(item, labels::DISPLAY_NAME)
        .or_else(|| item.get("name")?.as_str())
        .unwrap_or("-")
        .to_owned()
}

/// The zone that it comes from.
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
    fn tables_show_what_people_named() {
        let now = datetime!(2026-01-03 00:00:00 UTC);
        let item = json!({
            "type": "Dataplane", "mesh": "default", "name": "web-1-x7f8",
            "creationTime": "2026-01-02T23:59:50Z",
            "labels": {"kuma.io/display-name": "web-1", "kuma.io/zone": "east"},
        });
        assert_eq!(heading(Kind::Dataplane), ["MESH", "NAME", "ZONE", "AGE"]);
        assert_eq!(row(Kind::Dataplane, &item, now), ["default", "web-1", "east", "10s"]);
        let item = json!({"type": "Mesh", "name": "default"});
        assert_eq!(heading(Kind::Mesh), ["NAME", "AGE"]);
        assert_eq!(row(Kind::Mesh, &item, now), ["default", "-"]);
        let item = json!({"name": "east", "higuma": {"status": "Draining"}});
        assert_eq!(heading(Kind::Zone), ["NAME", "STATUS", "AGE"]);
        assert_eq!(row(Kind::Zone, &item, now), ["east", "Draining", "-"]);
    }

    #[test]
    fn yaml_of_a_list_can_be_applied_again() {
        let text = documents(&[json!({"type": "Mesh", "name": "no"}), json!({"name": "b"})]);
        assert_eq!(text.unwrap(), "---\ntype: Mesh\nname: \"no\"\n---\nname: b\n");
    }
}
