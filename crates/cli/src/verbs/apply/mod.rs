//! `higuma apply`: every document read and checked, then all of them as one transaction; or, where
//! it is asked for, as several, or one by one.

mod diff;
mod each;
pub(super) mod transaction;

use std::io::{IsTerminal as _, stdin};

use higuma_model::{Key, Kind};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::batch::{broke_off, progress};
use super::{Session, at_version, inspect, shown};
use crate::args::ApplyArgs;
use crate::client::Refused;
use crate::failure::Failure;
use crate::manifest::{self, Loaded, Manifests, Reading};
use crate::output::{self, Format, ask, note, print};
use transaction::{Batch, Preview};

pub(crate) async fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let reading = Reading {
        mesh_flag: args.mesh.as_deref(),
        default_mesh: &session.mesh,
        strict: !args.lenient,
    };
    let unread = |wrong: Vec<String>| {
        let found = wrong.join("\n\n");
        Failure::refused(format!("{found}\n\nNothing was sent."))
    };
    let inputs = manifest::inputs(&args.file).await.map_err(unread)?;
    let Manifests { mut documents, skipped } = manifest::load(inputs, reading).map_err(unread)?;
    skipped.iter().for_each(note);
    // Stable: otherwise the order is that of the files.
    documents.sort_by_key(|document| document.key.kind() != Kind::Mesh);
    for (key, warning) in documents.iter().flat_map(|d| d.warnings.iter().map(|w| (&d.key, w))) {
        note(format!("warning: {}: {warning}", shown(key)));
    }
    let batches = transaction::batches(&documents);
    let version = match &batches[..] {
        _ if args.each => each::apply(&session, args, &documents).await?,
        [whole] => one(&session, args, whole).await?,
        _ if args.batch => several(&session, args, &batches).await?,
        _ => return Err(Failure::refused(transaction::too_large(&documents))),
    };
    let wrote_zone = documents.iter().any(|document| document.key.kind() == Kind::Zone);
    args.waiting.until_arrived(&session, version, wrote_zone).await
}

/// All documents at one version, or none. Returns the version, if anything was sent.
async fn one(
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
    let mut agreed = None;
    if changes > 0 && !args.yes && stdin().is_terminal() {
        note(preview.lines(""));
        if !agreed_to(changes)? {
            return Err(Failure::refused("nothing was changed"));
        }
        agreed = Some(&preview);
    }
    let done = match changes {
        0 => preview.as_done(),
        _ => batch.send(session, &args.into(), agreed).await?,
    };
    match args.output {
        Format::Table if agreed.is_some() => print(transaction::lines(&done, None))?,
        Format::Table => print(transaction::lines(&done, Some(&preview)))?,
        format => print(output::value(&done, format)?)?,
    }
    Ok(done["version"].as_u64())
}

/// As many transactions as it takes; the first that is refused ends it. Returns the version of the last.
async fn several(
    session: &Session,
    args: &ApplyArgs,
    batches: &[Batch<'_>],
) -> Result<Option<u64>, Failure> {
    let total: usize = batches.iter().map(Batch::len).sum();
    let bar = progress(total);
    let mut all = Vec::new();
    let (mut done, mut version) = (0, None);
    for batch in batches {
        warn_before(session, args, batch, &bar).await;
        let sent = batch.send(session, &args.into(), None).await.map_err(|failure| {
            bar.finish_and_clear();
            broke_off(failure, done, batch.len(), total)
        })?;
        done += batch.len();
        version = sent["version"].as_u64();
        bar.inc(batch.len() as u64);
        match args.output {
            Format::Table => bar.suspend(|| print(transaction::lines(&sent, None)))?,
            Format::Yaml | Format::Json => all.push(sent),
        }
    }
    bar.finish_and_clear();
    if args.output != Format::Table {
        print(output::value(&json!({ "transactions": all }), args.output)?)?;
    }
    Ok(version)
}

/// The lines to print before a change is applied.
async fn warnings(session: &Session, preview: &Preview) -> Vec<String> {
    let mut warnings = preview.warnings();
    if let Some(mesh) = preview.changes_ca() {
        // Who may not see zones is not told of them.
        for zone in inspect::zones_behind(&session.client).await.unwrap_or_default() {
            warnings.push(format!(
                "warning: zone {zone} has not followed all changes: its proxies may not trust the CA that mesh \
                 {mesh} changes over to. Wait until `higuma inspect zones` shows it as current"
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

fn agreed_to(changes: usize) -> Result<bool, Failure> {
    let what = if changes == 1 { "this change".to_owned() } else { format!("{changes} changes") };
    ask(&format!("\nApply {what}?"), "Give the same command with --yes")
}

/// `created Mesh default (version 12)`.
fn line(result: &str, key: &Key, version: Option<u64>) -> String {
    format!("{result} {}{}", shown(key), at_version(version))
}

/// A refusal of one document with the lines that it is about.
fn explain(document: &Loaded, why: &Refused) -> String {
    if why.fields.is_empty() {
        let text = format!("{}: {}: {}", shown(&document.key), why.title, why.detail);
        return document.finding("", &text);
    }
    let each = |(field, reason): &(String, String)| document.finding(field, reason);
    why.fields.iter().map(each).collect::<Vec<_>>().join("\n\n")
}

/// What the server warns of and this program has not said already.
fn warn(document: &Loaded, said: Option<&Value>) {
    let said = said.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
    for warning in said.filter(|warning| !document.warnings.iter().any(|own| own == warning)) {
        note(format!("warning: {}: {warning}", shown(&document.key)));
    }
}
