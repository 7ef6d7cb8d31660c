//! `higuma rollback`: what was there at a version, written as a new one.

use higuma_model::{Key, Kind, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Scope};
use reqwest::Method;
use serde_json::{Value, json};

use super::{Session, at_version, batch, changes, history};
use crate::args::RollbackArgs;
use crate::client::Request;
use crate::failure::Failure;
use crate::output::{self, Format, ask, note, print};

pub(crate) async fn rollback(args: &RollbackArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mesh = args.mesh.as_deref().unwrap_or(&session.mesh);
    let (key, what) = match (args.kind, &args.name) {
        (Some(kind), Some(name)) => {
            let key = Key::new(kind, if kind.scope() == Scope::Mesh { mesh } else { "" }, name);
            let what = super::shown(&key);
            (key, what)
        }
        _ => (Key::new(Kind::Mesh, "", mesh), format!("mesh {mesh}")),
    };
    let mut result = difference(&session, args, &key).await?;
    let edits = result["changes"].as_array().cloned().unwrap_or_default();
    let to = result["to"].clone();
    if edits.is_empty() {
        let when = format!("neither now nor at version {to}");
        history::must_have_been(&session, &key, &to, &when).await?;
        match args.output {
            Format::Table => print(format!("{what} is as it was at version {to}: nothing to do"))?,
            format => print(output::value(&result, format)?)?,
        }
        // An earlier attempt may be stored but not delivered yet.
        return if args.dry_run {
            Ok(())
        } else {
            args.waiting.until_current(&session.client).await
        };
    }
    let operations = operations(&edits);
    let batches = batch::cut(&operations, |operation| operation.to_string().len() + 1);
    if args.output == Format::Table {
        show(&edits)?;
    }
    let loses_mtls = warn_of_mtls_loss(&edits);
    if batches.len() > 1 && !args.batch {
        return Err(Failure::refused(too_large(operations.len(), batches.len())));
    }
    for batch in &batches {
        super::advice::warn_before(&session, batch).await;
    }
    let agreed = || {
        let otherwise =
            "Look at the difference above or with --dry-run; then give the same command with --yes";
        ask(&format!("Roll {what} back to version {to}?"), otherwise)
    };
    if args.dry_run || !(args.yes || agreed()?) {
        return match args.output {
            Format::Table => print("nothing was changed"),
            format => print(output::value(&result, format)?),
        };
    }
    let reason = args.why.reason.clone().unwrap_or_else(|| format!("rollback to version {to}"));
    // Without --yes somebody has read what it turns off, and agreed.
    let disable_mtls = (args.disable_mtls || !args.yes) && loses_mtls;
    let ready = |request: Request| {
        let request = if disable_mtls { request.query("disable-mtls", "true") } else { request };
        request.reason(Some(reason.clone())).once()
    };
    let version = match &edits[..] {
        [edit] => session.client.send(&ready(single(edit))?).await?.version,
        _ => write(&session, &batches, ready).await?,
    };
    result["version"] = json!(version);
    match args.output {
        Format::Table => {
            print(format!("rolled back {what} to version {to}{}", at_version(version)))?
        }
        format => print(output::value(&result, format)?)?,
    }
    args.waiting.until_arrived(&session, version, edits.iter().any(is_zone)).await
}

/// Prints a non-empty list of edits.
fn show(edits: &[Value]) -> Result<(), Failure> {
    print(changes::difference(edits)?)?;
    // A mesh is listed before its contents.
    if is_mesh(&edits[0]) && goes(&edits[0]) {
        let with_it = changes::policies_with(edits);
        note(format!("to be deleted: {}{with_it}", changes::named(&edits[0])));
    }
    Ok(())
}

/// Warns of each edit that turns mTLS off, and returns whether there is one.
fn warn_of_mtls_loss(edits: &[Value]) -> bool {
    let lost = |edit: &Value| changes::loss_of_mtls(&edit["previous"], &edit["value"]);
    let losses: Vec<_> = edits.iter().filter_map(lost).collect();
    losses.iter().for_each(note);
    !losses.is_empty()
}

/// What leads from now to then: its values are what is to be written.
async fn difference(session: &Session, args: &RollbackArgs, key: &Key) -> Result<Value, Failure> {
    let request = Request::get(&["_diff"]).query("to", &*args.to);
    if args.kind.is_some() {
        let mut one = request.clone().query("type", key.kind().name()).query("name", key.name());
        if !key.mesh().is_empty() {
            one = one.query("mesh", key.mesh());
        }
        let found = session.client.send(&one).await?.body;
        // With a Mesh goes all that is in it.
        if key.kind() != Kind::Mesh || found["changes"][0]["operation"] != "deleted" {
            return Ok(found);
        }
    }
    Ok(session.client.send(&request.query("mesh", key.name())).await?.body)
}

fn too_large(operations: usize, batches: usize) -> String {
    format!(
        "{operations} changes take {batches} transactions: one takes {MAX_OPERATIONS} changes and \
         {MAX_TRANSACTION_BYTES} bytes. Nothing was changed.\n\
         Give --batch for several transactions in order, each of them whole."
    )
}

/// Writes each batch at once, if it is still what was shown; the version of the last.
async fn write(
    session: &Session,
    batches: &[&[Value]],
    ready: impl Fn(Request) -> Result<Request, Failure>,
) -> Result<Option<u64>, Failure> {
    let total = batches.iter().map(|batch| batch.len()).sum();
    let bar = batch::progress(total);
    let (mut done, mut version) = (0, None);
    for batch in batches {
        let request = Request::post(&["_transactions"], json!({"operations": batch}));
        let sent = session.client.send(&ready(request)?).await;
        let answer = sent.map_err(|error| {
            bar.finish_and_clear();
            match batches.len() {
                1 => error.into(),
                _ => batch::broke_off(error.into(), done, batch.len(), total),
            }
        })?;
        version = answer.version;
        done += batch.len();
        bar.inc(batch.len() as u64);
    }
    bar.finish_and_clear();
    Ok(version)
}

fn single(edit: &Value) -> Request {
    let key = key(edit);
    let (value, version) = (&edit["value"], &edit["previousVersion"]);
    let request = match value.is_null() {
        true => Request::one(Method::DELETE, &key),
        false => Request::one(Method::PUT, &key).body(changes::plain(value)),
    };
    match version.as_u64() {
        Some(version) => request.header("if-match", format!("\"{version}\"")),
        None => request.header("if-none-match", "*"),
    }
}

/// The operations of a transaction: what is in a Mesh that goes, goes with it.
fn operations(edits: &[Value]) -> Vec<Value> {
    let gone: Vec<&Value> = edits.iter().filter(|edit| is_mesh(edit) && goes(edit)).collect();
    let with_mesh = |edit: &&Value| gone.iter().any(|mesh| mesh["name"] == edit["mesh"]);
    // By kind: a Mesh comes before what is in it.
    let left = edits.iter().filter(|edit| !with_mesh(edit));
    left.map(|edit| {
        let mut operation = match goes(edit) {
            false => json!({"put": changes::plain(&edit["value"])}),
            true => {
                let mut named = json!({"type": edit["type"], "name": edit["name"]});
                if edit.get("mesh").is_some() {
                    named["mesh"] = edit["mesh"].clone();
                }
                json!({"delete": named})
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

fn is_zone(edit: &Value) -> bool {
    edit["type"] == Kind::Zone.name()
}

fn goes(edit: &Value) -> bool {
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
    fn a_mesh_that_goes_takes_what_is_in_it() {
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
        let comes = json!({"type": "Mesh", "name": "c", "previousVersion": null,
            "value": {"type": "Mesh", "name": "c", "creationTime": "2026-01-31T14:00:00.000Z"}});
        let put = super::operations(&[comes, policy("b")]);
        assert_eq!(put[0], json!({"put": {"type": "Mesh", "name": "c"}, "ifAbsent": true}));
    }
}
