//! `higuma delete`.

use std::io::{IsTerminal as _, stdin};

use higuma_model::{Author, Key, Kind, Scope};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::get::{display_name, list};
use super::{Session, advice, at_version, changes, shown, zone};
use crate::args::DeleteArgs;
use crate::client::{CallError, Refused, Request};
use crate::failure::Failure;
use crate::output::{ask, note, print};

/// Resources that go with another and are named; of more their number is said.
const MAX_NAMED: usize = 20;

pub(crate) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mesh = match args.kind.scope() {
        Scope::Global => "",
        Scope::Mesh => args.mesh.as_deref().unwrap_or(&session.mesh),
    };
    let key = Key::new(args.kind, mesh, &args.name);
    // What an offline zone owns goes with it, once that was shown.
    let owned = match key.kind() {
        Kind::Zone => zone::takes_along(&session.client, key.name()).await?,
        _ => None,
    };
    if key.kind().scope() == Scope::Mesh {
        let named = json!({"type": key.kind().name(), "mesh": mesh, "name": key.name()});
        advice::warn_before(&session, &[json!({"delete": named})]).await;
    }
    let is_asked = !args.yes && (takes_others(key.kind()) || stdin().is_terminal());
    if args.dry_run || is_asked {
        let goes = match &owned {
            Some(owned) => owned.clone(),
            None => preview(&session, &key).await?,
        };
        if args.dry_run {
            return print(format!("{goes}\nnothing was changed"));
        }
        note(goes);
        let otherwise = "Look at what goes with --dry-run; then give the same command with --yes";
        if !ask("Delete it?", otherwise)? {
            return Err(Failure::refused("nothing was changed"));
        }
    }
    let mut request = Request::one(Method::DELETE, &key).reason(args.why.reason.clone());
    if owned.is_some() {
        request = request.query("cascade", "true");
    }
    match session.client.send(&request.once()?).await {
        Ok(answer) => {
            let with_it = match key.kind() {
                Kind::Mesh => went_along(&session, &key, answer.version).await,
                _ => String::new(),
            };
            print(format!("deleted {}{with_it}{}", shown(&key), at_version(answer.version)))?;
            args.waiting.until_arrived(&session, answer.version, key.kind() == Kind::Zone).await
        }
        Err(CallError::Refused(why)) if why.status == StatusCode::NOT_FOUND && why.repeated => {
            // The attempt whose fate was unknown has done it, or it never was there.
            print(format!("deleted {} (it is gone)", shown(&key)))?;
            args.waiting.until_current(&session.client).await
        }
        Err(error) => Err(failure(&key, error)),
    }
}

/// Whether more goes than is named: then a script has to say that it is meant.
fn takes_others(kind: Kind) -> bool {
    matches!(kind, Kind::Mesh | Kind::Zone)
}

/// What would be deleted; nothing is.
async fn preview(session: &Session, key: &Key) -> Result<String, Failure> {
    let mut named = json!({"type": key.kind().name(), "name": key.name()});
    if key.kind().scope() == Scope::Mesh {
        named["mesh"] = key.mesh().into();
    }
    let request = Request::post(&["_transactions"], json!({"operations": [{"delete": named}]}));
    let sent = session.client.send(&request.query("dry-run", "true")).await;
    let body = sent.map_err(|error| failure(key, error))?.body;
    let all = body["alsoDeleted"].as_u64().unwrap_or(0);
    let mut with_it = Vec::new();
    if key.kind() == Kind::Mesh {
        for kind in Kind::ALL {
            if kind.scope() == Scope::Mesh && kind.info().author == Author::Operator {
                with_it.extend(list(&session.client, &Request::all(kind, Some(key.name()))).await?);
            }
        }
    }
    Ok(lines(key, &with_it, all))
}

/// What goes: `all` counts what goes with it, of which `named` are what operators know.
fn lines(key: &Key, named: &[Value], all: u64) -> String {
    let mut lines = vec![format!("to be deleted: {}", shown(key))];
    lines.extend(
        named.iter().take(MAX_NAMED).map(|item| {
            format!("  {} {}", item["type"].as_str().unwrap_or("-"), display_name(item))
        }),
    );
    let named = named.len().min(MAX_NAMED) as u64;
    match (all.saturating_sub(named), named) {
        (0, _) => {}
        (more, 0) => lines.push(format!("  and {more} resources that belong to it")),
        (more, _) => {
            lines.push(format!("  and {more} more, its CA's keys among them if it has mTLS"))
        }
    }
    lines.join("\n")
}

fn failure(key: &Key, error: CallError) -> Failure {
    match error {
        CallError::Refused(Refused { status: StatusCode::NOT_FOUND, .. }) => {
            Failure::refused(format!("there is no {}", shown(key)))
        }
        error => error.into(),
    }
}

/// What the history has of what was in a Mesh and went with it; nothing where it can't tell: the Mesh is
/// deleted whatever it says.
async fn went_along(session: &Session, mesh: &Key, version: Option<u64>) -> String {
    let Some(version) = version else { return String::new() };
    let request = Request::get(&["meshes", mesh.name(), "_history"]).query("size", "1");
    let request = request.query("before", (version + 1).to_string());
    let answer = session.client.send(&request).await.ok();
    let newest = answer.map(|answer| answer.body["items"][0].clone()).unwrap_or_default();
    match newest["changes"].as_array() {
        Some(changes) if newest["version"] == version => changes::policies_with(changes),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_goes_with_a_mesh_is_named_or_counted() {
        let mesh = Key::mesh_resource("shop");
        let policy = |n: usize| json!({"type": "TrafficRoute", "name": format!("r{n}")});
        assert_eq!(lines(&mesh, &[], 0), "to be deleted: Mesh shop");
        assert_eq!(
            lines(&mesh, &[policy(0)], 3),
            "to be deleted: Mesh shop\n  TrafficRoute r0\n  and 2 more, its CA's keys among them if \
             it has mTLS"
        );
        let many: Vec<_> = (0..30).map(policy).collect();
        let text = lines(&mesh, &many, 30);
        assert!(text.lines().count() == 22 && text.contains("and 10 more"), "{text}");
    }
}
