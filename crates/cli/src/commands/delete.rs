//! `higuma delete`.

use std::io::{IsTerminal as _, stdin};

use higuma_api::plan::ResourceRef;
use higuma_model::{Author, Key, Kind, Scope};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use super::apply::transaction::{self, Batch};
use super::get::{display_name, list};
use super::{Session, at_version, changes, describe_key, warnings, zone};
use crate::args::DeleteArgs;
use crate::client::{CallError, Rejection, Request};
use crate::failure::Failure;
use crate::output::{confirm, note, print};

/// Maximum number of dependent resources to list. The rest are counted.
const MAX_LISTED: usize = 20;

pub(crate) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let Some(selection) = &args.selection else { return delete_manifests(&session, args).await };
    let key = selection.key(args.name.as_ref(), session.mesh(args.mesh.as_ref()))?;
    // Deleting an offline zone also deletes the resources it owns, after a preview.
    let owned = match key.kind() {
        Kind::Zone => zone::deletion_preview(&session.client, key.name()).await?,
        _ => None,
    };
    if key.kind() == Kind::Zone {
        zone::warn_about_kuma(&session.client).await;
    }
    if key.kind().scope() == Scope::Mesh {
        warnings::warn_before(&session, &[operation(&key)]).await;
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
        confirm_deletion(&summary)?;
    }
    let mut request = Request::resource(Method::DELETE, &key).reason(args.audit.reason.clone());
    if owned.is_some() {
        request = request.query("cascade", "true");
    }
    let wait = args.waiting.before_write(&session).await;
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
            wait.until_propagated(response.version, &[key]).await
        }
        Err(error) => Err(failure(&key, error)),
    }
}

/// Deletes the resources in manifests in one transaction, meshes last.
async fn delete_manifests(session: &Session, args: &DeleteArgs) -> Result<(), Failure> {
    let mut documents = session.load(&args.file, args.mesh.as_deref(), false).await?;
    documents.reverse();
    let operations: Vec<_> = documents.iter().map(|document| operation(&document.key)).collect();
    let request = Request::post(&["_transactions"], json!({"operations": operations}));
    let send = async |request| {
        session.client.send(&request).await.map_err(|error| Batch(&documents).failure(error))
    };
    let preview = send(request.clone().dry_run()).await?.body;
    warnings::print(&preview);
    let lines = documents.iter().map(|it| format!("to be deleted: {}", describe_key(&it.key)));
    let dependents = preview["alsoDeleted"].as_u64().filter(|count| *count > 0);
    let lines = lines.chain(dependents.map(|count| format!("  and {count} dependent resources")));
    let summary = lines.collect::<Vec<_>>().join("\n");
    if args.dry_run {
        return print(format!("{summary}\nnothing was changed"));
    }
    if !args.yes && (documents.iter().any(|it| cascades(it.key.kind())) || stdin().is_terminal()) {
        confirm_deletion(&summary)?;
    }
    let wait = args.waiting.before_write(session).await;
    let response = send(request.reason(args.audit.reason.clone()).idempotent()?).await?;
    print(transaction::lines(&response.body, None))?;

    let deleted = Vec::from_iter(documents.into_iter().map(|document| document.key));
    wait.until_propagated(response.body["version"].as_u64(), &deleted).await
}

/// Returns the operation of a transaction that deletes `key`.
pub(super) fn operation(key: &Key) -> Value {
    let mesh = Some(key.mesh().to_owned()).filter(|mesh| !mesh.is_empty());
    json!({"delete": ResourceRef { r#type: key.kind().to_string(), mesh, name: key.name().to_owned() }})
}

fn confirm_deletion(summary: &str) -> Result<(), Failure> {
    note(summary);
    let hint = "Preview the deletion with --dry-run, then run the command again with --yes";
    match confirm("Proceed with deletion?", hint)? {
        true => Ok(()),
        false => Err(Failure::error("nothing was changed")),
    }
}

/// Returns whether deleting this kind also deletes other resources, which requires confirmation.
fn cascades(kind: Kind) -> bool {
    matches!(kind, Kind::Mesh | Kind::Zone)
}

/// Performs a dry run and describes the resources that would be deleted.
async fn preview(session: &Session, key: &Key) -> Result<String, Failure> {
    let request = Request::post(&["_transactions"], json!({"operations": [operation(key)]}));
    let result = session.client.send(&request.dry_run()).await;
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
