//! `higuma apply`: validates all documents, then applies them as one transaction, in batches, or
//! one by one.

mod diff;
mod each;
pub(super) mod transaction;

use std::io::{IsTerminal as _, stdin};

use higuma_model::{Key, Kind};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::batch::{partial_failure, progress};
use super::{Session, at_version, describe_key, inspect};
use crate::args::ApplyArgs;
use crate::client::Rejection;
use crate::failure::Failure;
use crate::manifest::{self, LoadOptions, Manifest, Manifests};
use crate::output::{self, Format, confirm, note, print};
use transaction::{Batch, Preview};

pub(crate) async fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let options = LoadOptions {
        mesh_flag: args.mesh.as_deref(),
        default_mesh: &session.mesh,
        strict: !args.lenient,
    };
    let load_failure = |errors: Vec<String>| {
        let details = errors.join("\n\n");
        Failure::error(format!("{details}\n\nNothing was sent."))
    };
    let inputs = manifest::inputs(&args.file).await.map_err(load_failure)?;
    let Manifests { mut documents, skipped } =
        manifest::load(inputs, options).map_err(load_failure)?;
    skipped.iter().for_each(note);
    // Meshes go first. The stable sort keeps everything else in file order.
    documents.sort_by_key(|document| document.key.kind() != Kind::Mesh);
    for (key, warning) in documents.iter().flat_map(|d| d.warnings.iter().map(|w| (&d.key, w))) {
        note(format!("warning: {}: {warning}", describe_key(key)));
    }
    let batches = transaction::batches(&documents);
    let version = match &batches[..] {
        _ if args.each => each::apply(&session, args, &documents).await?,
        [batch] => apply_atomic(&session, args, batch).await?,
        _ if args.batch => apply_batches(&session, args, &batches).await?,
        _ => return Err(Failure::error(transaction::too_large(&documents))),
    };
    let wrote_zone = documents.iter().any(|document| document.key.kind() == Kind::Zone);
    args.waiting.until_propagated(&session, version, wrote_zone).await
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
    let result = match changes {
        0 => preview.to_result(),
        _ => batch.send(session, &args.into(), confirmed).await?,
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
