//! `higuma import`: copies the meshes of a Kuma, from its export or its REST API.
//!
//! ```text
//! documents ──plan──► entries ──dry run on the server──► verdict ──one transaction per mesh──► results
//! ```

mod ca;
mod entry;
mod generated;
mod plan;
mod policies;
#[cfg(test)]
mod tests;

use std::io::{IsTerminal as _, stdin};

use higuma_model::{MAX_BULK_OPERATIONS, MAX_OPERATIONS, MAX_TRANSACTION_BYTES};
use serde_json::{Value, json};

use super::{Session, at_version};
use crate::args::ImportArgs;
use crate::client::trust::{Token, Trust};
use crate::client::{CallError, Request};
use crate::failure::Failure;
use crate::manifest;
use crate::output::{self, Format, ask, note, print};
use entry::{Entry, Outcome};
use plan::{Plan, withhold};

/// How the output of `kumactl export` begins.
const EXPORT_HEADER: &str = "# Product: ";

pub(crate) async fn import(args: &ImportArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    let mut plan = read(args).await?;
    for entries in plan.meshes.values_mut() {
        let preview =
            send(&session, entries, |request| Ok(request.query("dry-run", "true"))).await?;
        let advice = preview.iter().filter_map(|body| body["advice"].as_array()).flatten();
        plan.warnings.extend(advice.filter_map(Value::as_str).map(str::to_owned));
    }
    plan.warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    let count = plan.entries().filter(|entry| entry.is_written()).count();
    let mut version = None;
    if !args.dry_run && count > 0 {
        if !args.yes && stdin().is_terminal() {
            note(table(&plan));
            if !ask(&format!("\nImport {count} resources?"), "Run the command again with --yes")? {
                return Err(Failure::refused("nothing was changed"));
            }
        }
        for (mesh, entries) in &mut plan.meshes {
            let once = |request: Request| request.reason(args.why.reason.clone()).once();
            let Some(done) = send(&session, entries, once).await? else { continue };
            version = done["version"].as_u64();
            let what = if mesh.is_empty() { "zones" } else { &format!("mesh {mesh}") };
            note(format!("imported {what}{}", at_version(version)));
        }
    }
    let shown = show(&plan, args);
    let wrote_zone = plan.entries().any(|entry| entry.is_written() && entry.body["type"] == "Zone");
    let arrived = args.waiting.until_arrived(&session, version, wrote_zone).await;
    match (plan.verdict(), arrived) {
        (Err(incomplete), Err(late)) => Err(Failure::refused(format!("{incomplete}\n{late}"))),
        (verdict, arrived) => verdict.and(arrived).and(shown),
    }
}

async fn read(args: &ImportArgs) -> Result<Plan, Failure> {
    let failed = |wrong: Vec<String>| {
        Failure::refused(format!("{}\nNothing was imported.", wrong.join("\n")))
    };
    let token = args.kuma_token_file.as_deref().map(Token::read).transpose();
    let trust = Trust { token: token.map_err(Failure::usage)?, ca_file: args.kuma_ca_file.clone() };
    let inputs =
        match manifest::of_kuma(&args.from, &trust).await.map_err(|why| failed(vec![why]))? {
            Some(input) => vec![input],
            None if trust != Trust::default() => {
                return Err(Failure::usage(
                    "--kuma-token-file and --kuma-ca-file require the URL of Kuma's REST API",
                ));
            }
            None => manifest::inputs(std::slice::from_ref(&args.from)).await.map_err(failed)?,
        };
    let sources = manifest::sources(inputs).map_err(failed)?;
    let is_export = sources.iter().any(|source| source.text.starts_with(EXPORT_HEADER));
    let documents = manifest::unvalidated(sources).map_err(failed)?;
    Ok(Plan::new(documents, is_export && !args.assume_complete))
}

/// Sends one mesh as one transaction, and returns the response. `None` if there is nothing to write, or if the server
/// rejects it; the entries then say why.
async fn send(
    session: &Session,
    entries: &mut [Entry],
    prepare: impl Fn(Request) -> Result<Request, Failure>,
) -> Result<Option<Value>, Failure> {
    let written = entries.iter().filter(|entry| entry.is_written());
    let operations: Vec<_> = written.map(|entry| json!({"put": entry.body})).collect();
    let (count, body) = (operations.len(), json!({ "operations": operations }));
    if count == 0 {
        return Ok(None);
    }
    if count > MAX_BULK_OPERATIONS || body.to_string().len() > MAX_TRANSACTION_BYTES {
        let why = format!(
            "the mesh exceeds one transaction ({MAX_BULK_OPERATIONS} resources, {MAX_TRANSACTION_BYTES} bytes): \
             import it in parts, before any proxy joins"
        );
        withhold(entries, &why);
        return Ok(None);
    }
    let request = Request::post(&["_transactions"], body).query("strict", "true");
    let request = if count > MAX_OPERATIONS { request.query("bulk", "true") } else { request };
    let rejection = match session.client.send(&prepare(request)?).await {
        Ok(answer) => return Ok(Some(answer.body)),
        Err(CallError::Refused(rejection)) => rejection,
        Err(error) => return Err(error.into()),
    };
    let mut why = rejection.detail;
    for (at, entry) in entries.iter_mut().filter(|entry| entry.is_written()).enumerate() {
        for (field, reason) in &rejection.fields {
            let Some(field) = field.strip_prefix(&format!("operations[{at}].put")) else {
                continue;
            };
            let field = field.strip_prefix('.').map(|field| format!("{field}: "));
            entry.mark(Outcome::Rejected, field.unwrap_or_default() + reason);
            why = format!("{entry} was rejected");
        }
    }
    withhold(entries, &why);
    Ok(None)
}

fn row(entry: &Entry) -> [String; 5] {
    let why = entry.reasons.join("; ");
    [entry.outcome.name(), entry.kind(), entry.text("mesh"), entry.name(), &why].map(str::to_owned)
}

fn table(plan: &Plan) -> String {
    let rows: Vec<_> = plan.entries().map(|entry| row(entry).to_vec()).collect();
    output::table(&["RESULT", "TYPE", "MESH", "NAME", "WHY"], &rows)
}

fn show(plan: &Plan, args: &ImportArgs) -> Result<(), Failure> {
    if args.output == Format::Table {
        print(table(plan))?;
    } else {
        let items = plan.entries().map(row).map(|[result, kind, mesh, name, why]| {
            json!({"result": result, "type": kind, "mesh": mesh, "name": name, "why": why})
        });
        let report = json!({"resources": Vec::from_iter(items), "warnings": plan.warnings});
        print(output::value(&report, args.output)?)?;
    }
    let counts = Outcome::ALL.map(|outcome| format!("{} {}", plan.count(outcome), outcome.name()));
    let suffix = if args.dry_run { " (dry run: nothing was written)" } else { "" };
    note(format!("\n{}{suffix}", counts.join(", ")));
    Ok(())
}
