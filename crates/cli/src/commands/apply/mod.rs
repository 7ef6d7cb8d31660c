//! `higuma apply`: validates all documents, then applies them as one transaction, in batches, or
//! one by one.

mod diff;
mod each;
mod edit;
pub(super) mod transaction;

use std::io::{IsTerminal as _, stdin};

use higuma_model::Key;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::batch::{partial_failure, progress};
use super::{Session, at_version, changes, describe_key, inspect};
use crate::args::{ApplyArgs, DiffArgs};
use crate::client::Rejection;
use crate::failure::Failure;
use crate::manifest::Manifest;
use crate::output::{self, Format, confirm, note, print};
pub(crate) use edit::edit;
use transaction::{Batch, Preview, WriteOptions};

pub(crate) async fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let documents = session.load(&args.file, args.mesh.as_deref(), !args.lenient).await?;
    let batches = transaction::batches(&documents);
    let wait = args.waiting.before_write(&session).await;
    let version = match &batches[..] {
        _ if args.each => each::apply(&session, args, &documents).await?,
        [batch] => apply_atomic(&session, args, batch).await?,
        _ if args.batch => apply_batches(&session, args, &batches).await?,
        _ => return Err(Failure::error(transaction::too_large(&documents))),
    };
    let changed: Vec<_> = documents.iter().map(|document| document.key.clone()).collect();
    wait.until_propagated(version, &changed).await
}

/// `higuma diff -f`: prints the changes that `apply` would make.
pub(super) async fn diff_manifests(session: &Session, args: &DiffArgs) -> Result<(), Failure> {
    let documents = session.load(&args.file, args.mesh.as_deref(), true).await?;
    let batches = transaction::batches(&documents);
    let mut edits = Vec::new();
    for batch in &batches {
        let preview = batch.preview(session, false).await?;
        let operations = preview.body()["operations"].as_array().into_iter().flatten();
        edits.extend(operations.filter(|it| it["result"] != "unchanged").map(|it| {
            json!({"operation": it["result"], "type": it["type"], "mesh": it["mesh"],
                "name": it["name"], "previous": it["before"], "value": it["after"]})
        }));
    }
    match args.output {
        Format::Table if edits.is_empty() => {
            note("no differences");
            Ok(())
        }
        Format::Table => print(changes::format_diff(&edits)?),
        format => print(output::value(&json!({"changes": edits}), format)?),
    }
}

/// Applies all documents atomically. Returns the version, or `None` for a dry run.
async fn apply_atomic(
    session: &Session,
    args: &ApplyArgs,
    batch: &Batch<'_>,
) -> Result<Option<u64>, Failure> {
    let preview = batch.preview(session, args.lenient).await?;
    let changes = preview.changes();
    warnings(session, &preview).await.iter().for_each(note);
    if args.dry_run {
        match args.output {
            Format::Table => print(preview.lines(" (dry run)"))?,
            format => print(output::value(preview.body(), format)?)?,
        }
        return Ok(None);
    }
    let mut confirmed = None;
    if changes > 0 && !args.yes && stdin().is_terminal() {
        note(preview.lines(""));
        if !confirm_changes(changes)? {
            return Err(Failure::error("nothing was changed"));
        }
        confirmed = Some(&preview);
    }
    let mut options = WriteOptions::from(args);
    options.disable_mtls |= confirmed.is_some();
    let result = match changes {
        0 => preview.to_result(),
        _ => batch.send(session, &options, confirmed).await?,
    };
    match args.output {
        Format::Table if confirmed.is_some() => print(transaction::lines(&result, None))?,
        Format::Table => print(transaction::lines(&result, Some(&preview)))?,
        format => print(output::value(&result, format)?)?,
    }
    Ok(result["version"].as_u64())
}

/// Applies the batches in order, stopping at the first failure. Returns the last version.
async fn apply_batches(
    session: &Session,
    args: &ApplyArgs,
    batches: &[Batch<'_>],
) -> Result<Option<u64>, Failure> {
    let total: usize = batches.iter().map(Batch::len).sum();
    let bar = progress(total);
    let mut results = Vec::new();
    let (mut applied, mut version) = (0, None);
    for batch in batches {
        warn_before(session, args, batch, &bar).await;
        let result = batch.send(session, &args.into(), None).await.map_err(|failure| {
            bar.finish_and_clear();
            partial_failure(failure, applied, batch.len(), total)
        })?;
        applied += batch.len();
        version = result["version"].as_u64();
        bar.inc(batch.len() as u64);
        match args.output {
            Format::Table => bar.suspend(|| print(transaction::lines(&result, None)))?,
            Format::Yaml | Format::Json => results.push(result),
        }
    }
    bar.finish_and_clear();
    if args.output != Format::Table {
        print(output::value(&json!({ "transactions": results }), args.output)?)?;
    }
    Ok(version)
}

/// Returns the warnings to print before a change is applied.
async fn warnings(session: &Session, preview: &Preview) -> Vec<String> {
    let mut warnings = preview.warnings();
    if let Some(mesh) = preview.changes_ca() {
        // Skip this warning if the user is not allowed to list zones.
        for zone in inspect::lagging_zones(&session.client).await.unwrap_or_default() {
            warnings.push(format!(
                "warning: zone {zone} is not fully synced, so its proxies may not trust the \
                 new CA of mesh {mesh}. Wait until `higuma inspect zones` shows it as \
                 current"
            ));
        }
    }
    warnings
}

/// Prints and returns the warnings of a dry run. If that fails, the write that follows reports why.
async fn warn_before(
    session: &Session,
    args: &ApplyArgs,
    batch: &Batch<'_>,
    bar: &ProgressBar,
) -> Vec<String> {
    let Ok(preview) = batch.preview(session, args.lenient).await else { return Vec::new() };
    let warnings = warnings(session, &preview).await;
    bar.suspend(|| warnings.iter().for_each(note));
    warnings
}

fn confirm_changes(changes: usize) -> Result<bool, Failure> {
    let subject =
        if changes == 1 { "this change".to_owned() } else { format!("{changes} changes") };
    confirm(&format!("\nApply {subject}?"), "Run the command again with --yes")
}

/// Formats a result such as `created Mesh default (version 12)`.
fn result_line(result: &str, key: &Key, version: Option<u64>) -> String {
    format!("{result} {}{}", describe_key(key), at_version(version))
}

/// Formats the rejection of a document with the offending source lines.
fn explain(document: &Manifest, rejection: &Rejection) -> String {
    if rejection.fields.is_empty() {
        let text =
            format!("{}: {}: {}", describe_key(&document.key), rejection.title, rejection.detail);
        return document.diagnostic("", &text);
    }
    let diagnostic = |(field, reason): &(String, String)| document.diagnostic(field, reason);
    rejection.fields.iter().map(diagnostic).collect::<Vec<_>>().join("\n\n")
}

/// Prints the server's warnings, except those already reported by client-side validation.
fn warn(document: &Manifest, reported: Option<&Value>) {
    let reported =
        reported.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    for warning in
        reported.filter(|warning| !document.warnings.iter().any(|local| local == warning))
    {
        note(format!("warning: {}: {warning}", describe_key(&document.key)));
    }
}
