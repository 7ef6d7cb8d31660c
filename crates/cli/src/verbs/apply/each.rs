//! One PUT for each document, in order.

use std::collections::BTreeSet;

use higuma_model::Kind;
use reqwest::Method;
use serde_json::{Value, json};

use super::{Batch, explain, line, progress, warn, warn_before};
use crate::args::ApplyArgs;
use crate::client::{CallError, Request};
use crate::failure::{Exit, Failure};
use crate::manifest::Loaded;
use crate::output::{self, Format, print};
use crate::verbs::Session;

/// Returns the newest version at which one was applied.
pub(super) async fn apply(
    session: &Session,
    args: &ApplyArgs,
    documents: &[Loaded],
) -> Result<Option<u64>, Failure> {
    let mut newest = None;
    let bar = progress(documents.len());
    let mut results = Vec::new();
    let mut refused = Vec::new();
    let mut lost_meshes = BTreeSet::new();
    for (done, document) in documents.iter().enumerate() {
        bar.inc(1);
        if lost_meshes.contains(document.key.mesh()) {
            refused.push(format!("{}: not sent, since its mesh was refused", document.shown()));
            continue;
        }
        let warned = warn_before(session, args, &Batch(std::slice::from_ref(document)), &bar).await;
        let request = put(document, args).reason(args.why.reason.clone()).once()?;
        match send(session, document, &request, &warned).await {
            Ok((result, version)) => {
                newest = newest.max(version);
                match args.output {
                    Format::Table => {
                        bar.suspend(|| print(line(result, &document.key, version)))?;
                    }
                    Format::Yaml | Format::Json => results.push(shown(document, result, version)),
                }
            }
            Err(CallError::Refused(why)) => {
                if document.key.kind() == Kind::Mesh {
                    lost_meshes.insert(document.key.name());
                }
                refused.push(explain(document, &why));
            }
            Err(error) => {
                let left = documents.len() - done - 1;
                let mut failure = Failure::from(error);
                if left > 0 {
                    failure.message += &format!("\n{left} more documents were not sent.");
                }
                refused.push(failure.message);
                bar.finish_and_clear();
                return Err(Failure::new(failure.exit, refused.join("\n\n")));
            }
        }
    }
    bar.finish_and_clear();
    if args.output != Format::Table {
        print(output::value(&json!({ "operations": results }), args.output)?)?;
    }
    if refused.is_empty() {
        return Ok(newest);
    }
    Err(Failure::new(Exit::Refused, refused.join("\n\n")))
}

fn put(document: &Loaded, args: &ApplyArgs) -> Request {
    let request = Request::one(Method::PUT, &document.key).body(document.body.clone());
    let request = request.query("strict", (!args.lenient).to_string());
    if args.disable_mtls { request.query("disable-mtls", "true") } else { request }
}

/// Sends one document; says what became of it, and at which version.
async fn send(
    session: &Session,
    document: &Loaded,
    request: &Request,
    warned: &[String],
) -> Result<(&'static str, Option<u64>), CallError> {
    let key = &document.key;
    // What one node has is enough to recognise a write that changed nothing: versions only grow.
    // An error here is the next call's to tell.
    let before = Request::one(Method::GET, key).query("consistency", "stale");
    let before = session.client.send(&before).await.ok().and_then(|answer| answer.modified_at);
    let mut answer = session.client.send(request).await?;
    if let Some(Value::Array(warnings)) = answer.body.get_mut("warnings") {
        warnings.retain(|one| {
            one.as_str().is_some_and(|text| !warned.iter().any(|line| line.ends_with(text)))
        });
    }
    warn(document, answer.body.get("warnings"));
    let result = if answer.created {
        "created"
    } else if answer.modified_at.is_some() && answer.modified_at == before {
        "unchanged"
    } else {
        "updated"
    };
    Ok((result, answer.version))
}

fn shown(document: &Loaded, result: &str, version: Option<u64>) -> Value {
    let key = &document.key;
    let mut shown = json!({"result": result, "type": key.kind().name()});
    if !key.mesh().is_empty() {
        shown["mesh"] = key.mesh().into();
    }
    shown["name"] = key.name().into();
    shown["version"] = json!(version);
    shown
}
