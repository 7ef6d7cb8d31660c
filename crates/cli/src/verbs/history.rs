//! `higuma history` and `higuma diff`: what was changed, by whom and why.

use higuma_model::{Key, Kind, Scope};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::{Session, changes, shown};
use crate::args::{DiffArgs, HistoryArgs};
use crate::client::{CallError, Request};
use crate::failure::Failure;
use crate::output::{self, Format, note, print};

/// Changes of one page.
const PAGE: u32 = 500;

pub(crate) async fn history(args: &HistoryArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mesh = args.mesh.as_deref().unwrap_or(&session.mesh);
    let request = match (args.kind, &args.name) {
        (Some(kind), Some(name)) => {
            let mesh = if kind.scope() == Scope::Mesh { mesh } else { "" };
            let request = Request::one(Method::GET, &Key::new(kind, mesh, name)).below("_history");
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
    let (items, more, compacted) = newest(&session, &request, args.limit).await?;
    if args.output != Format::Table {
        let shown = json!({"items": items, "compacted": compacted});
        return print(output::value(&shown, args.output)?);
    }
    let rows: Vec<_> = items.iter().flat_map(changes::rows).collect();
    if rows.is_empty() {
        note("there are no changes");
    } else {
        print(output::table(&changes::HEADING, &rows))?;
    }
    if more {
        note("there are older changes: ask for more with --limit");
    } else if compacted > 0 {
        note(format!("changes up to version {compacted} are no longer kept"));
    }
    Ok(())
}

/// The newest changes, whether there are more, and up to which version they are not kept.
async fn newest(
    session: &Session,
    request: &Request,
    limit: u32,
) -> Result<(Vec<Value>, bool, u64), Failure> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut items: Vec<Value> = Vec::new();
    let mut before: Option<String> = None;
    loop {
        let left = limit - items.len();
        let size = left.min(PAGE as usize);
        let mut page = request.clone().query("size", size.to_string());
        if let Some(before) = &before {
            page = page.query("before", before.clone());
        }
        let mut answer = session.client.send(&page).await?.body;
        let Value::Array(found) = answer["items"].take() else {
            let what = request.shown();
            return Err(Failure::refused(format!("{what}: the answer is no history")));
        };
        items.extend(found);
        let compacted = answer["compacted"].as_u64().unwrap_or(0);
        let next = answer["next"].as_str().and_then(|next| reqwest::Url::parse(next).ok());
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
    let session = Session::open(&args.connection)?;
    let mut request = Request::get(&["_diff"]);
    request = request.query("from", &*args.from).query("to", &*args.to);
    if let Some(kind) = args.kind {
        request = request.query("type", kind.name());
    }
    if let Some(name) = &args.name {
        request = request.query("name", &**name);
    }
    let named = args.name.is_some() && args.kind.is_some_and(|kind| kind.scope() == Scope::Mesh);
    match &args.mesh {
        Some(mesh) => request = request.query("mesh", &**mesh),
        None if named => request = request.query("mesh", &*session.mesh),
        None => {}
    }
    let body = session.client.send(&request).await?.body;
    let (changes, from, to) = (body["changes"].as_array(), &body["from"], &body["to"]);
    let changes = changes.map_or(&[][..], Vec::as_slice);
    if changes.is_empty()
        && let Some(key) = asked_for(args, &session)
    {
        let when = format!("neither at version {from} nor at {to}");
        must_have_been(&session, &key, to, &when).await?;
    }
    match args.output {
        Format::Table if changes.is_empty() => {
            note(format!("nothing differs between {from} and {to}"));
            Ok(())
        }
        Format::Table => print(changes::difference(changes)?),
        format => print(output::value(&body, format)?),
    }
}

/// The resource that a difference is asked of, or the Mesh of all that it is asked of.
fn asked_for(args: &DiffArgs, session: &Session) -> Option<Key> {
    let mesh = args.mesh.as_deref();
    match (args.kind, &args.name) {
        (Some(kind), Some(name)) if kind.scope() == Scope::Global => Some(Key::new(kind, "", name)),
        (Some(kind), Some(name)) => Some(Key::new(kind, mesh.unwrap_or(&session.mesh), name)),
        _ => Some(Key::new(Kind::Mesh, "", mesh?)),
    }
}

/// Refuses what was at neither end of a difference that shows nothing: its name is written wrong.
pub(super) async fn must_have_been(
    session: &Session,
    key: &Key,
    version: &Value,
    when: &str,
) -> Result<(), Failure> {
    let then = Request::one(Method::GET, key).query("at", version.to_string());
    match session.client.send(&then).await {
        Err(CallError::Refused(why)) if why.status == StatusCode::NOT_FOUND => {
            Err(Failure::refused(format!("there is no {}, {when}", shown(key))))
        }
        // What else is wrong with this question is not what was asked.
        _ => Ok(()),
    }
}
