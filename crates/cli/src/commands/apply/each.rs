//! `higuma apply --each`: one PUT per document, in order.

use std::collections::BTreeSet;

use higuma_model::Kind;
use reqwest::Method;
use serde_json::{Value, json};

use super::{Batch, explain, progress, result_line, warn, warn_before};
use crate::args::ApplyArgs;
use crate::client::{CallError, Request};
use crate::commands::Session;
use crate::failure::{Exit, Failure};
use crate::manifest::Manifest;
use crate::output::{self, Format, print};

/// Applies each document separately and returns the latest resulting version.
pub(super) async fn apply(
    session: &Session,
    args: &ApplyArgs,
    documents: &[Manifest],
) -> Result<Option<u64>, Failure> {
    let mut latest = None;
    let bar = progress(documents.len());
    let mut results = Vec::new();
    let mut errors = Vec::new();
    let mut rejected_meshes = BTreeSet::new();
    for (index, document) in documents.iter().enumerate() {
        bar.inc(1);
        if rejected_meshes.contains(document.key.mesh()) {
            errors.push(format!("{}: skipped because its mesh was rejected", document.location()));
            continue;
        }
        let warned = warn_before(session, args, &Batch(std::slice::from_ref(document)), &bar).await;
        let request = put(document, args).reason(args.audit.reason.clone()).idempotent()?;
        match send(session, document, &request, &warned).await {
            Ok((result, version)) => {
                latest = latest.max(version);
                match args.output {
                    Format::Table => {
                        bar.suspend(|| print(result_line(result, &document.key, version)))?;
                    }
                    Format::Yaml | Format::Json => {
                        results.push(result_json(document, result, version))
                    }
                }
            }
            Err(CallError::Rejected(rejection)) => {
                if document.key.kind() == Kind::Mesh {
                    rejected_meshes.insert(document.key.name());
                }
                errors.push(explain(document, &rejection));
            }
            Err(error) => {
                let remaining = documents.len() - index - 1;
                let mut failure = Failure::from(error);
                if remaining > 0 {
                    failure.message += &format!("\n{remaining} more documents were not sent.");
                }
                errors.push(failure.message);
                bar.finish_and_clear();
                return Err(Failure::new(failure.exit, errors.join("\n\n")));
            }
        }
    }
    bar.finish_and_clear();
    if args.output != Format::Table {
        print(output::value(&json!({ "operations": results }), args.output)?)?;
    }
    if errors.is_empty() {
        return Ok(latest);
    }
    Err(Failure::new(Exit::Failed, errors.join("\n\n")))
}

fn put(document: &Manifest, args: &ApplyArgs) -> Request {
    let request = Request::resource(Method::PUT, &document.key).body(document.body.clone());
    let request = request.query("strict", (!args.lenient).to_string());
    if args.disable_mtls { request.query("disable-mtls", "true") } else { request }
}

/// Sends one document and returns the result and its version.
async fn send(
    session: &Session,
    document: &Manifest,
    request: &Request,
    warned: &[String],
) -> Result<(&'static str, Option<u64>), CallError> {
    let key = &document.key;
    // Versions only increase, so a stale read is enough to detect a no-op write. Errors are left
    // for the write to report.
    let before = Request::resource(Method::GET, key).query("consistency", "stale");
    let before = session.client.send(&before).await.ok().and_then(|response| response.modified_at);
    let mut response = session.client.send(request).await?;
    if let Some(Value::Array(warnings)) = response.body.get_mut("warnings") {
        warnings.retain(|warning| {
            warning.as_str().is_some_and(|text| !warned.iter().any(|line| line.ends_with(text)))
        });
    }
    warn(document, response.body.get("warnings"));
    let result = if response.created {
        "created"
    } else if response.modified_at.is_some() && response.modified_at == before {
        "unchanged"
    } else {
        "updated"
    };
    Ok((result, response.version))
}

fn result_json(document: &Manifest, result: &str, version: Option<u64>) -> Value {
    let key = &document.key;
    let mut entry = json!({"result": result, "type": key.kind().name()});
    if !key.mesh().is_empty() {
        entry["mesh"] = key.mesh().into();
    }
    entry["name"] = key.name().into();
    entry["version"] = json!(version);
    entry
}
