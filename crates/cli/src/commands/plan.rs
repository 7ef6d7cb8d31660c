//! `higuma plan`.

use higuma_api::insight::Rates;
use higuma_api::plan::{CallChange, Plan, SettingChange};
use higuma_model::printable;
use serde_json::{Value, json};

use super::apply::transaction::{self, Batch};
use super::{Session, delete};
use crate::args::PlanArgs;
use crate::client::Request;
use crate::failure::{Exit, Failure};
use crate::output::{count, flow, indent, report, table};

/// Maximum number of proxies and of table rows to print.
const MAX_PROXIES: usize = 20;
const MAX_ROWS: usize = 50;

pub(crate) async fn plan(args: &PlanArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let load = async |files: &[String], strict| match files {
        [] => Ok(Vec::new()),
        _ => session.load(files, args.mesh.as_deref(), strict).await,
    };
    let (mut documents, deleted) =
        (load(&args.file, true).await?, load(&args.delete, false).await?);
    let mut operations: Vec<_> = documents.iter().map(|it| json!({"put": it.body})).collect();
    operations.extend(deleted.iter().rev().map(|it| delete::operation(&it.key)));
    documents.extend(deleted.into_iter().rev());
    let mut request =
        Request::post(&["_plan"], json!({"operations": operations})).query("strict", "true");
    if args.shadow {
        request = request.query("shadow", session.mesh(args.mesh.as_ref()));
    }
    let response = session.client.send(&request.inspection()).await;
    let body = response.map_err(|error| Batch(&documents).failure(error))?.body;
    let plan: Plan = serde_json::from_value(body).map_err(anyhow::Error::from)?;
    report(&plan, args.output, render)?;
    match args.fail_on_denied_traffic {
        true if plan.calls.iter().any(is_outage) => {
            Err(Failure::error("the change denies or breaks calls that have traffic"))
        }
        true if !plan.unchecked.is_empty() => Err(Failure::new(
            Exit::Unconfirmed,
            "the change may deny calls that have traffic; see what was not checked",
        )),
        _ => Ok(()),
    }
}

fn is_outage(call: &CallChange) -> bool {
    !call.allowed && call.traffic.is_some()
}

fn render(plan: &Plan) -> String {
    let operations = plan.operations.iter().map(|it| json!(it)).collect::<Value>();
    let mut blocks = Vec::new();
    let mut block = |title: String, body: String| {
        blocks.extend((!body.is_empty()).then(|| format!("{title}:\n{}", indent(&body))));
    };
    let lines =
        |items: &[String]| items.iter().map(|it| printable(it)).collect::<Vec<_>>().join("\n");
    block("Resources".to_owned(), transaction::lines(&json!({"operations": operations}), None));
    let shadow: Vec<_> = plan.shadow.iter().map(ToString::to_string).collect();
    block("Shadow policies, previewed as enforced".to_owned(), lines(&shadow));
    let mut proxies: Vec<_> = plan
        .proxies
        .iter()
        .take(MAX_PROXIES)
        .map(|it| format!("{} ({})", it.name, it.zone))
        .collect();
    proxies.extend(
        (plan.total_proxies > proxies.len())
            .then(|| format!("and {} more", plan.total_proxies - proxies.len())),
    );
    block(format!("Proxies ({})", plan.total_proxies), lines(&[proxies.join(", ")]));
    let header = ["MESH", "TRAFFIC", "SCOPE", "SETTING", "BEFORE", "AFTER", "POLICY", "PROXIES"];
    block(
        format!("Settings ({})", plan.total_settings),
        rows(&header, plan.settings.iter().map(setting), plan.total_settings),
    );
    let total = plan.total_denied + plan.total_allowed;
    let header = ["MESH", "FROM", "TO", "BECOMES", "TRAFFIC NOW"];
    block(format!("Calls ({total})"), rows(&header, plan.calls.iter().map(call), total));
    let warnings = plan.operations.iter().flat_map(|it| {
        it.warnings
            .iter()
            .map(|warning| format!("{} {}: {warning}", it.resource.r#type, it.resource.name))
    });
    block("Warnings".to_owned(), lines(&warnings.chain(plan.warnings.clone()).collect::<Vec<_>>()));
    block("Not checked".to_owned(), lines(&plan.unchecked));
    blocks.push(format!(
        "Plan: {} reconfigured, {} denied or broken ({} with traffic), {} allowed. Nothing was changed.",
        count(plan.total_proxies, "proxy", "proxies"),
        count(plan.total_denied, "call", "calls"),
        plan.calls.iter().filter(|call| is_outage(call)).count(),
        plan.total_allowed
    ));
    blocks.join("\n\n")
}

/// Formats the first of `total` rows, or nothing if there are none.
fn rows(header: &[&str], rows: impl Iterator<Item = Vec<String>>, total: usize) -> String {
    let rows: Vec<_> = rows.take(MAX_ROWS).collect();
    match total.saturating_sub(rows.len()) {
        _ if rows.is_empty() => String::new(),
        0 => table(header, &rows),
        more => format!("{}\nand {more} more; use -o yaml to see more", table(header, &rows)),
    }
}

fn setting(change: &SettingChange) -> Vec<String> {
    let value = |value: &Value| if value.is_null() { "(default)".to_owned() } else { flow(value) };
    let place = [&change.mesh, &change.traffic, &change.scope, &change.field].map(String::clone);
    let effect = [
        value(&change.before),
        value(&change.after),
        change.policy.name.clone(),
        change.proxies.to_string(),
    ];
    [place, effect].concat()
}

fn call(change: &CallChange) -> Vec<String> {
    let traffic = match change.traffic {
        None => "-".to_owned(),
        Some(Rates { requests, .. }) if requests > 0.0 => format!("{requests:.1} requests/s"),
        Some(Rates { connections, open, .. }) => {
            format!("{connections:.1} connections/s, {open:.0} open")
        }
    };
    let result = match (&change.reason, change.allowed) {
        (Some(reason), _) => format!("BROKEN: {reason}"),
        (None, allowed) => if allowed { "allowed" } else { "DENIED" }.to_owned(),
    };
    vec![change.mesh.clone(), change.from.clone(), change.to.clone(), result, traffic]
}
