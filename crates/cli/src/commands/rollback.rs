//! `higuma rollback`: writes the state of an earlier version as a new version.

use higuma_model::{Key, Kind, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Scope};
use reqwest::Method;
use serde_json::{Value, json};

use super::{Session, at_version, batch, changes, history};
use crate::args::RollbackArgs;
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{self, Format, confirm, note, print};

pub(crate) async fn rollback(args: &RollbackArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let mesh = args.mesh.as_deref().unwrap_or(&session.mesh);
    let (key, target) = match (args.kind, &args.name) {
        (Some(kind), Some(name)) => {
            let key = Key::new(kind, if kind.scope() == Scope::Mesh { mesh } else { "" }, name);
            let target = super::describe_key(&key);
            (key, target)
        }
        _ => (Key::new(Kind::Mesh, "", mesh), format!("mesh {mesh}")),
    };
    let report = |result: &Value, summary: String| match args.output {
        Format::Table => print(summary),
        format => print(output::value(result, format)?),
    };
    let mut result = fetch_diff(&session, args, &key).await?;
    let edits = writable_edits(&mut result)?;
    let to = result["to"].clone();
    if edits.is_empty() {
        let when = format!("at the current version or version {to}");
        history::check_existed(&session, &key, &to, &when).await?;
        report(&result, format!("{target} already matches version {to}: nothing to do"))?;
        // An earlier attempt may be stored but not delivered yet.
        return if args.dry_run {
            Ok(())
        } else {
            args.waiting.until_current(&session.client).await
        };
    }
    let operations = operations(&edits);
    let batches = batch::split(&operations, |operation| operation.to_string().len() + 1);
    if args.output == Format::Table {
        show(&edits)?;
    }
    let loses_mtls = warn_of_mtls_loss(&edits);
    if batches.len() > 1 && !args.batch {
        return Err(Failure::error(too_large(operations.len(), batches.len())));
    }
    for batch in &batches {
        super::warnings::warn_before(&session, batch).await;
    }
    let confirmed = || {
        let hint =
            "Review the changes above or with --dry-run, then run the command again with --yes";
        confirm(&format!("Roll {target} back to version {to}?"), hint)
    };
    if args.dry_run || !(args.yes || confirmed()?) {
        return report(&result, "nothing was changed".to_owned());
    }
    let reason = args.audit.reason.clone().unwrap_or_else(|| format!("rollback to version {to}"));
    // Without --yes, the user has seen the mTLS warning and confirmed.
    let disable_mtls = (args.disable_mtls || !args.yes) && loses_mtls;
    let prepare = |request: Request| {
        let request = if disable_mtls { request.query("disable-mtls", "true") } else { request };
        request.reason(Some(reason.clone())).idempotent()
    };
    let wait = args.waiting.before_write(&session).await;
    let version = match &edits[..] {
        [edit] => session.client.send(&prepare(single_request(edit))?).await?.version,
        _ => write(&session, &batches, prepare).await?,
    };
    result["version"] = json!(version);
    report(&result, format!("rolled back {target} to version {to}{}", at_version(version)))?;
    let changed: Vec<_> = edits.iter().filter_map(super::key_of).collect();
    wait.until_propagated(version, &changed).await
}

/// Removes the edits to synced copies from a diff, and returns the rest.
///
/// # Errors
/// Fails if only synced copies differ.
fn writable_edits(diff: &mut Value) -> Result<Vec<Value>, Failure> {
    let edits = diff["changes"].as_array().cloned().unwrap_or_default();
    let (copies, edits): (Vec<_>, Vec<_>) =
        edits.into_iter().partition(|edit| edit["readOnly"] == true);
    if let Some(first) = copies.first() {
        let text = format!(
            "{} changed resource(s), such as {}, belong to another control plane: roll them back \
             there",
            copies.len(),
            changes::describe(first)
        );
        if edits.is_empty() {
            return Err(Failure::error(text));
        }
        note(format!("warning: {text}"));
        diff["changes"] = json!(edits);
    }
    Ok(edits)
}

/// Prints a non-empty list of edits.
fn show(edits: &[Value]) -> Result<(), Failure> {
    print(changes::format_diff(edits)?)?;
    // A mesh is listed before its contents.
    if is_mesh(&edits[0]) && is_deletion(&edits[0]) {
        let policies = changes::policies_suffix(edits);
        note(format!("to be deleted: {}{policies}", changes::describe(&edits[0])));
    }
    Ok(())
}

/// Warns of each edit that turns mTLS off, and returns whether there is one.
fn warn_of_mtls_loss(edits: &[Value]) -> bool {
    let warning = |edit: &Value| changes::mtls_warning(&edit["previous"], &edit["value"]);
    let losses: Vec<_> = edits.iter().filter_map(warning).collect();
    losses.iter().for_each(note);
    !losses.is_empty()
}

/// Fetches the diff from the current version to the target. Its values are the ones to write.
async fn fetch_diff(session: &Session, args: &RollbackArgs, key: &Key) -> Result<Value, Failure> {
    let request = Request::get(&["_diff"]).query("to", &*args.to);
    if args.kind.is_some() {
        let mut scoped = request.clone().query("type", key.kind().name()).query("name", key.name());
        if !key.mesh().is_empty() {
            scoped = scoped.query("mesh", key.mesh());
        }
        let diff = session.client.send(&scoped).await?.body;
        // Deleting a Mesh also deletes its resources, so that case needs the diff of the entire
        // mesh.
        if key.kind() != Kind::Mesh || diff["changes"][0]["operation"] != "deleted" {
            return Ok(diff);
        }
    }
    Ok(session.client.send(&request.query("mesh", key.name())).await?.body)
}

fn too_large(operations: usize, batches: usize) -> String {
    format!(
        "{operations} changes require {batches} transactions (limit: {MAX_OPERATIONS} \
         changes and {MAX_TRANSACTION_BYTES} bytes each). Nothing was changed.\nUse --batch \
         to apply them as several transactions."
    )
}

/// Writes each batch atomically if its resources still match the preview. Returns the last version.
async fn write(
    session: &Session,
    batches: &[&[Value]],
    prepare: impl Fn(Request) -> Result<Request, Failure>,
) -> Result<Option<u64>, Failure> {
    let total = batches.iter().map(|batch| batch.len()).sum();
    let bar = batch::progress(total);
    let (mut applied, mut version) = (0, None);
    for batch in batches {
        let request = Request::post(&["_transactions"], json!({"operations": batch}));
        let result = session.client.send(&prepare(request)?).await;
        let response = result.map_err(|error| {
            bar.finish_and_clear();
            match batches.len() {
                1 => error.into(),
                _ => batch::partial_failure(error.into(), applied, batch.len(), total),
            }
        })?;
        version = response.version;
        applied += batch.len();
        bar.inc(batch.len() as u64);
    }
    bar.finish_and_clear();
    Ok(version)
}

fn single_request(edit: &Value) -> Request {
    let key = key(edit);
    let (value, version) = (&edit["value"], &edit["previousVersion"]);
    let request = match value.is_null() {
        true => Request::resource(Method::DELETE, &key),
        false => Request::resource(Method::PUT, &key).body(changes::without_timestamps(value)),
    };
    match version.as_u64() {
        Some(version) => request.header("if-match", format!("\"{version}\"")),
        None => request.header("if-none-match", "*"),
    }
}

/// Converts edits to transaction operations, omitting resources that are deleted with their Mesh.
fn operations(edits: &[Value]) -> Vec<Value> {
    let deleted_meshes: Vec<&Value> =
        edits.iter().filter(|edit| is_mesh(edit) && is_deletion(edit)).collect();
    let in_deleted_mesh =
        |edit: &&Value| deleted_meshes.iter().any(|mesh| mesh["name"] == edit["mesh"]);
    // Edits are sorted by kind, so a Mesh precedes its resources.
    let remaining = edits.iter().filter(|edit| !in_deleted_mesh(edit));
    remaining
        .map(|edit| {
            let mut operation = match is_deletion(edit) {
                false => json!({"put": changes::without_timestamps(&edit["value"])}),
                true => {
                    let mut target = json!({"type": edit["type"], "name": edit["name"]});
                    if edit.get("mesh").is_some() {
                        target["mesh"] = edit["mesh"].clone();
                    }
                    json!({"delete": target})
                }
            };
            match edit["previousVersion"].as_u64() {
                Some(version) => operation["ifMatch"] = version.into(),
                None => operation["ifAbsent"] = true.into(),
            }
            operation
        })
        .collect()
}

fn is_mesh(edit: &Value) -> bool {
    edit["type"] == Kind::Mesh.name()
}

fn is_deletion(edit: &Value) -> bool {
    edit["value"].is_null()
}

fn key(edit: &Value) -> Key {
    let text = |name: &str| edit[name].as_str().unwrap_or_default();
    let kind = text("type").parse().unwrap_or(Kind::Mesh);
    Key::new(kind, text("mesh"), text("name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mesh_deletion_covers_its_resources() {
        let mesh = |name: &str, value: Value| json!({"type": "Mesh", "name": name, "value": value, "previousVersion": 4});
        let policy = |mesh: &str| {
            json!({"type": "TrafficRoute", "mesh": mesh, "name": "r", "value": null,
                "previousVersion": 5})
        };
        let edits = [mesh("a", Value::Null), policy("a"), policy("b")];
        let operations = operations(&edits);
        assert_eq!(operations.len(), 2);
        assert_eq!(operations[0], json!({"delete": {"type": "Mesh", "name": "a"}, "ifMatch": 4}));
        assert_eq!(operations[1]["delete"]["mesh"], "b");
        let created = json!({"type": "Mesh", "name": "c", "previousVersion": null,
            "value": {"type": "Mesh", "name": "c", "creationTime": "2026-01-31T14:00:00.000Z"}});
        let put = super::operations(&[created, policy("b")]);
        assert_eq!(put[0], json!({"put": {"type": "Mesh", "name": "c"}, "ifAbsent": true}));
    }
}
