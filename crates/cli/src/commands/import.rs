//! `higuma import`: copies meshes from a Kuma export or REST API.
//!
//! ```text
//! documents ──plan──► entries ──server dry run──► outcomes ──one transaction per mesh──► results
//! ```

mod ca;
mod entry;
mod generated;
mod plan;
mod policies;
mod prune;
mod source;
#[cfg(test)]
mod tests;
mod tokens;

use std::io::{IsTerminal as _, stdin};

use higuma_model::{MAX_BULK_OPERATIONS, MAX_OPERATIONS, MAX_TRANSACTION_BYTES};
use serde_json::{Value, json};

use super::{Session, at_version};
use crate::args::ImportArgs;
use crate::client::{CallError, Request};
use crate::failure::Failure;
use crate::output::{self, Format, confirm, note, print};
pub(super) use entry::{Entry, IMPORTED_ZONE, Outcome};
use plan::withhold;
pub(super) use plan::{Options, Plan};
pub(super) use policies::ZonePolicies;
pub(super) use prune::is_imported;
pub(super) use source::Source;

pub(crate) async fn import(args: &ImportArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let mut plan = read(args).await?;
    prune::find_stale(&session, &mut plan, args.prune).await?;
    let keys = tokens::prepare(&session, &mut plan, args.keep_tokens).await?;
    for entries in plan.meshes.values_mut() {
        let preview = send(&session, entries, |request| Ok(request.dry_run())).await?;
        let operations = preview.iter().filter_map(|body| body["operations"].as_array()).flatten();
        let warnings =
            preview.iter().map(|body| &body["advice"]).chain(operations.map(|it| &it["warnings"]));
        let warnings = warnings.filter_map(Value::as_array).flatten();
        plan.warnings.extend(warnings.filter_map(Value::as_str).map(str::to_owned));
    }
    plan.warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    let count = plan.entries().filter(|entry| entry.is_sent()).count();
    let wait = args.waiting.before_write(&session).await;
    let mut version = None;
    if !args.dry_run && count > 0 {
        if !args.yes && stdin().is_terminal() {
            note(table(&plan));
            if !confirm(
                &format!("\nApply these {count} changes?"),
                "Run the command again with --yes",
            )? {
                return Err(Failure::error("nothing was changed"));
            }
        }
        for (mesh, entries) in &mut plan.meshes {
            let prepare = |request: Request| request.reason(args.audit.reason.clone()).idempotent();
            let Some(response) = send(&session, entries, prepare).await? else { continue };
            version = response["version"].as_u64();
            let scope = if mesh.is_empty() { "zones" } else { &format!("mesh {mesh}") };
            note(format!("imported {scope}{}", at_version(version)));
            if let Some(keys) = keys.get(mesh) {
                version = tokens::send(&session, mesh, keys).await?;
            }
        }
    }
    let printed = show(&plan, args);
    let written = plan.entries().filter(|entry| entry.is_written());
    let changed: Vec<_> = written.filter_map(|entry| super::key_of(&entry.body)).collect();
    let propagated = wait.until_propagated(version, &changed).await;
    match (plan.check_complete(), propagated) {
        (Err(incomplete), Err(wait_error)) => {
            Err(Failure::error(format!("{incomplete}\n{wait_error}")))
        }
        (result, propagated) => result.and(propagated).and(printed),
    }
}

async fn read(args: &ImportArgs) -> Result<Plan<'_>, Failure> {
    let Source { documents, is_export } = Source::read(&args.from, &args.kuma).await?;
    let zones = match &args.zone {
        Some(zone) => ZonePolicies::Only(zone),
        None if args.skip_zone_policies => ZonePolicies::Skip,
        None => ZonePolicies::Merge,
    };
    let check_export = is_export && !args.assume_complete;
    let plan = Plan::new(documents, Options { zones, check_export, new_ca: args.new_ca });
    // An export in the Kubernetes format names no zones.
    let is_checkable = args.prune || !plan.source_zones.is_empty();
    if let Some(zone) =
        args.zone.as_ref().filter(|it| is_checkable && !plan.source_zones.contains(*it))
    {
        return Err(Failure::error(format!(
            "the source does not have zone {zone}: import from Kuma's global control plane, or from \
             that zone. Nothing was imported."
        )));
    }
    Ok(plan)
}

/// Sends one mesh as one transaction and returns the response. Returns `None` if there is nothing
/// to write or the server rejects it; the reason is recorded in the entries.
async fn send(
    session: &Session,
    entries: &mut [Entry],
    prepare: impl Fn(Request) -> Result<Request, Failure>,
) -> Result<Option<Value>, Failure> {
    let operations: Vec<_> =
        entries.iter().filter(|it| it.is_sent()).map(Entry::operation).collect();
    let (count, body) = (operations.len(), json!({ "operations": operations }));
    if count == 0 {
        return Ok(None);
    }
    if count > MAX_BULK_OPERATIONS || body.to_string().len() > MAX_TRANSACTION_BYTES {
        let cause = format!(
            "the mesh exceeds one transaction ({MAX_BULK_OPERATIONS} resources, \
             {MAX_TRANSACTION_BYTES} bytes): import it in parts, before any proxy joins"
        );
        withhold(entries, &cause);
        return Ok(None);
    }
    let request = Request::post(&["_transactions"], body).query("strict", "true");
    let request = if count > MAX_OPERATIONS { request.query("bulk", "true") } else { request };
    let rejection = match session.client.send(&prepare(request)?).await {
        Ok(response) => return Ok(Some(response.body)),
        Err(CallError::Rejected(rejection)) => rejection,
        Err(error) => return Err(error.into()),
    };
    let mut cause = rejection.detail;
    for (index, entry) in entries.iter_mut().filter(|entry| entry.is_sent()).enumerate() {
        let prefix =
            format!("operations[{index}].{}", if entry.is_written() { "put" } else { "delete" });
        for (field, reason) in &rejection.fields {
            let Some(field) = field.strip_prefix(&prefix) else {
                continue;
            };
            let field = field.strip_prefix('.').map(|field| format!("{field}: "));
            entry.mark(Outcome::Rejected, field.unwrap_or_default() + reason);
            cause = format!("{entry} was rejected");
        }
    }
    withhold(entries, &cause);
    Ok(None)
}

fn row(entry: &Entry) -> [String; 5] {
    let reason = entry.reasons.join("; ");
    [entry.outcome.name(), entry.kind(), entry.text("mesh"), entry.name(), &reason]
        .map(str::to_owned)
}

fn table(plan: &Plan<'_>) -> String {
    let rows: Vec<_> = plan.entries().map(|entry| row(entry).to_vec()).collect();
    output::table(&["RESULT", "TYPE", "MESH", "NAME", "REASON"], &rows)
}

fn show(plan: &Plan<'_>, args: &ImportArgs) -> Result<(), Failure> {
    if args.output == Format::Table {
        print(table(plan))?;
    } else {
        let items = plan.entries().map(row).map(|[result, kind, mesh, name, reason]| {
            json!({"result": result, "type": kind, "mesh": mesh, "name": name, "why": reason})
        });
        let report = json!({"resources": Vec::from_iter(items), "warnings": plan.warnings});
        print(output::value(&report, args.output)?)?;
    }
    let counts = Outcome::ALL.map(|outcome| format!("{} {}", plan.count(outcome), outcome.name()));
    let suffix = if args.dry_run { " (dry run: nothing was written)" } else { "" };
    note(format!("\n{}{suffix}", counts.join(", ")));
    Ok(())
}
