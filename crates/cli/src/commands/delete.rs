//! `higuma delete`.

use std::io::{IsTerminal as _, stdin};

use higuma_model::{Author, Key, Kind, Scope};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::get::{display_name, list};
use super::{Session, at_version, changes, describe_key, warnings, zone};
use crate::args::DeleteArgs;
use crate::client::{CallError, Rejection, Request};
use crate::failure::Failure;
use crate::output::{confirm, note, print};

/// Maximum number of dependent resources to list. The rest are counted.
const MAX_LISTED: usize = 20;

pub(crate) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mesh = match args.kind.scope() {
        Scope::Global => "",
        Scope::Mesh => args.mesh.as_deref().unwrap_or(&session.mesh),
    };
    let key = Key::new(args.kind, mesh, &args.name);
    // Deleting an offline zone also deletes the resources it owns, after a preview.
    let owned = match key.kind() {
        Kind::Zone => zone::deletion_preview(&session.client, key.name()).await?,
        _ => None,
    };
    if key.kind().scope() == Scope::Mesh {
        let target = json!({"type": key.kind().name(), "mesh": mesh, "name": key.name()});
        warnings::warn_before(&session, &[json!({"delete": target})]).await;
    }
    let must_confirm = !args.yes && (cascades(key.kind()) || stdin().is_terminal());
    if args.dry_run || must_confirm {
        let summary = match &owned {
            Some(owned) => owned.clone(),
            None => preview(&session, &key).await?,
        };
        if args.dry_run {
            return print(format!("{summary}\nnothing was changed"));
        }
        note(summary);
        let hint = "Preview the deletion with --dry-run, then run the command again with --yes";
        if !confirm("Proceed with deletion?", hint)? {
            return Err(Failure::error("nothing was changed"));
        }
    }
    let mut request = Request::resource(Method::DELETE, &key).reason(args.audit.reason.clone());
    if owned.is_some() {
        request = request.query("cascade", "true");
    }
    match session.client.send(&request.idempotent()?).await {
        Ok(response) => {
            let dependents = match key.kind() {
                Kind::Mesh => deleted_policies(&session, &key, response.version).await,
                _ => String::new(),
            };
            print(format!(
                "deleted {}{dependents}{}",
                describe_key(&key),
                at_version(response.version)
            ))?;
            args.waiting
                .until_propagated(&session, response.version, key.kind() == Kind::Zone)
                .await
        }
        Err(CallError::Rejected(rejection))
            if rejection.status == StatusCode::NOT_FOUND && rejection.retried =>
        {
            // An earlier attempt with an unknown outcome deleted it, or it never existed.
            print(format!("deleted {} (already absent on retry)", describe_key(&key)))?;
            args.waiting.until_current(&session.client).await
        }
        Err(error) => Err(failure(&key, error)),
    }
}

/// Returns whether deleting this kind also deletes other resources, which requires confirmation.
fn cascades(kind: Kind) -> bool {
    matches!(kind, Kind::Mesh | Kind::Zone)
}

/// Performs a dry run and describes the resources that would be deleted.
async fn preview(session: &Session, key: &Key) -> Result<String, Failure> {
    let mut target = json!({"type": key.kind().name(), "name": key.name()});
    if key.kind().scope() == Scope::Mesh {
        target["mesh"] = key.mesh().into();
    }
    let request = Request::post(&["_transactions"], json!({"operations": [{"delete": target}]}));
    let result = session.client.send(&request.query("dry-run", "true")).await;
    let body = result.map_err(|error| failure(key, error))?.body;
    let total = body["alsoDeleted"].as_u64().unwrap_or(0);
    let mut dependents = Vec::new();
    if key.kind() == Kind::Mesh {
        for kind in Kind::ALL {
            if kind.scope() == Scope::Mesh && kind.info().author == Author::Operator {
                dependents
                    .extend(list(&session.client, &Request::list(kind, Some(key.name()))).await?);
            }
        }
    }
    Ok(format_preview(key, &dependents, total))
}

/// Formats the preview. `total` counts all dependents; `listed` are the operator-managed ones.
fn format_preview(key: &Key, listed: &[Value], total: u64) -> String {
    let mut lines = vec![format!("to be deleted: {}", describe_key(key))];
    lines.extend(
        listed.iter().take(MAX_LISTED).map(|item| {
            format!("  {} {}", item["type"].as_str().unwrap_or("-"), display_name(item))
        }),
    );
    let listed = listed.len().min(MAX_LISTED) as u64;
    match (total.saturating_sub(listed), listed) {
        (0, _) => {}
        (more, 0) => lines.push(format!("  and {more} dependent resources")),
        (more, _) => lines.push(format!("  and {more} more, including CA keys if mTLS is enabled")),
    }
    lines.join("\n")
}

fn failure(key: &Key, error: CallError) -> Failure {
    match error {
        CallError::Rejected(Rejection { status: StatusCode::NOT_FOUND, .. }) => {
            Failure::error(format!("{} not found", describe_key(key)))
        }
        error => error.into(),
    }
}

/// Describes the policies deleted with a Mesh, based on the change history. Returns an empty string
/// on error, because the deletion has already succeeded.
async fn deleted_policies(session: &Session, mesh: &Key, version: Option<u64>) -> String {
    let Some(version) = version else { return String::new() };
    let request = Request::get(&["meshes", mesh.name(), "_history"]).query("size", "1");
    let request = request.query("before", (version + 1).to_string());
    let response = session.client.send(&request).await.ok();
    let latest = response.map(|response| response.body["items"][0].clone()).unwrap_or_default();
    match latest["changes"].as_array() {
        Some(changes) if latest["version"] == version => changes::policies_suffix(changes),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_lists_or_counts_dependents() {
        let mesh = Key::mesh_resource("shop");
        let policy = |n: usize| json!({"type": "TrafficRoute", "name": format!("r{n}")});
        assert_eq!(format_preview(&mesh, &[], 0), "to be deleted: Mesh shop");
        assert_eq!(
            format_preview(&mesh, &[policy(0)], 3),
            "to be deleted: Mesh shop\n  TrafficRoute r0\n  and 2 more, including CA keys if mTLS \
             is enabled"
        );
        let many: Vec<_> = (0..30).map(policy).collect();
        let text = format_preview(&mesh, &many, 30);
        assert!(text.lines().count() == 22 && text.contains("and 10 more"), "{text}");
    }
}
