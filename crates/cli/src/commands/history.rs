//! `higuma history` and `higuma diff`: query the change history.

use higuma_model::{Key, Kind, Scope};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::{Session, changes, describe_key};
use crate::args::{DiffArgs, HistoryArgs};
use crate::client::{CallError, Request};
use crate::failure::Failure;
use crate::output::{self, Format, note, print};

const PAGE_SIZE: u32 = 500;

pub(crate) async fn history(args: &HistoryArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let mesh = args.mesh.as_deref().unwrap_or(&session.mesh);
    let request = match (args.kind, &args.name) {
        (Some(kind), Some(name)) => {
            let mesh = if kind.scope() == Scope::Mesh { mesh } else { "" };
            let request =
                Request::resource(Method::GET, &Key::new(kind, mesh, name)).segment("_history");
            request.query("type", kind.name())
        }
        (Some(kind), None) if kind.scope() == Scope::Global => {
            Request::get(&["_history"]).query("type", kind.name())
        }
        (Some(kind), None) => {
            Request::get(&["meshes", mesh, "_history"]).query("type", kind.name())
        }
        (None, _) => Request::get(&["meshes", mesh, "_history"]),
    };
    let (items, has_more, compacted) = fetch_recent(&session, &request, args.limit).await?;
    if args.output != Format::Table {
        let result = json!({"items": items, "compacted": compacted});
        return print(output::value(&result, args.output)?);
    }
    let rows: Vec<_> = items.iter().flat_map(changes::rows).collect();
    let is_global = args.kind.is_some_and(|kind| kind.scope() == Scope::Global);
    if rows.is_empty() && is_global {
        note("no changes found");
    } else if rows.is_empty() {
        note(format!("no changes found in mesh {mesh}; select another with --mesh"));
    } else {
        print(output::table(&changes::HEADER, &rows))?;
    }
    if has_more {
        note("older changes exist; increase --limit to see them");
    } else if compacted > 0 {
        note(format!("changes up to version {compacted} have been compacted"));
    }
    Ok(())
}

/// Returns the most recent changes, whether more exist, and the last compacted version.
async fn fetch_recent(
    session: &Session,
    request: &Request,
    limit: u32,
) -> Result<(Vec<Value>, bool, u64), Failure> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut items: Vec<Value> = Vec::new();
    let mut before: Option<String> = None;
    loop {
        let remaining = limit - items.len();
        let size = remaining.min(PAGE_SIZE as usize);
        let mut page = request.clone().query("size", size.to_string());
        if let Some(before) = &before {
            page = page.query("before", before.clone());
        }
        let mut response = session.client.send(&page).await?.body;
        let Value::Array(found) = response["items"].take() else {
            let endpoint = request.summary();
            return Err(Failure::error(format!(
                "{endpoint}: invalid response: expected a change history"
            )));
        };
        items.extend(found);
        let compacted = response["compacted"].as_u64().unwrap_or(0);
        let next = response["next"].as_str().and_then(|next| reqwest::Url::parse(next).ok());
        let next = next.and_then(|next| {
            let found = next.query_pairs().find(|(key, _)| key == "before");
            found.map(|(_, value)| value.into_owned())
        });
        if next.is_none() || items.len() >= limit {
            return Ok((items, next.is_some(), compacted));
        }
        before = next;
    }
}

pub(crate) async fn diff(args: &DiffArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let Some((from, to)) = args.from.as_ref().zip(args.to.as_ref()) else {
        return super::apply::diff_manifests(&session, args).await;
    };
    let mut request = Request::get(&["_diff"]).query("from", from).query("to", to);
    if let Some(kind) = args.kind {
        request = request.query("type", kind.name());
    }
    if let Some(name) = &args.name {
        request = request.query("name", &**name);
    }
    let needs_mesh =
        args.name.is_some() && args.kind.is_some_and(|kind| kind.scope() == Scope::Mesh);
    match &args.mesh {
        Some(mesh) => request = request.query("mesh", &**mesh),
        None if needs_mesh => request = request.query("mesh", &*session.mesh),
        None => {}
    }
    let body = session.client.send(&request).await?.body;
    let (changes, from, to) = (body["changes"].as_array(), &body["from"], &body["to"]);
    let changes = changes.map_or(&[][..], Vec::as_slice);
    if changes.is_empty()
        && let Some(key) = diff_target(args, &session)
    {
        let when = format!("at version {from} or {to}");
        check_existed(&session, &key, to, &when).await?;
    }
    match args.output {
        Format::Table if changes.is_empty() => {
            note(format!("no differences between versions {from} and {to}"));
            Ok(())
        }
        Format::Table => print(changes::format_diff(changes)?),
        format => print(output::value(&body, format)?),
    }
}

/// Returns the resource or Mesh that the diff is restricted to.
fn diff_target(args: &DiffArgs, session: &Session) -> Option<Key> {
    let mesh = args.mesh.as_deref();
    match (args.kind, &args.name) {
        (Some(kind), Some(name)) if kind.scope() == Scope::Global => Some(Key::new(kind, "", name)),
        (Some(kind), Some(name)) => Some(Key::new(kind, mesh.unwrap_or(&session.mesh), name)),
        _ => Some(Key::new(Kind::Mesh, "", mesh?)),
    }
}

/// Fails if the resource did not exist at `version`. An empty diff then indicates a mistyped name.
pub(super) async fn check_existed(
    session: &Session,
    key: &Key,
    version: &Value,
    when: &str,
) -> Result<(), Failure> {
    let request = Request::resource(Method::GET, key).query("at", version.to_string());
    match session.client.send(&request).await {
        Err(CallError::Rejected(rejection)) if rejection.status == StatusCode::NOT_FOUND => {
            Err(Failure::error(format!("{} not found {when}", describe_key(key))))
        }
        // This check is best effort, so ignore other errors.
        _ => Ok(()),
    }
}
