//! `higuma diagnose`.

use higuma_api::diagnose::{Diagnosis, LastChange, Step, Verdict};
use higuma_model::printable;
use serde_json::json;

use super::Session;
use super::check::symbol;
use crate::args::DiagnoseArgs;
use crate::client::Request;
use crate::failure::{Exit, Failure};
use crate::output::{flow, report};

pub(crate) async fn diagnose(args: &DiagnoseArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let mut request = Request::get(&["meshes", session.mesh(args.mesh.as_ref()), "_diagnose"])
        .query("source", &args.from)
        .query("destination", &args.to);
    let options = [("zone", &args.zone), ("method", &args.method), ("path", &args.path)];
    let options = options.into_iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
    for (key, value) in options.chain(args.header.iter().map(|header| ("header", header))) {
        request = request.query(key, value);
    }
    let diagnosis: Diagnosis = session.client.fetch(&request.inspection()).await?;
    report(&diagnosis, args.output, render)?;
    let failed = diagnosis.steps.iter().find(|step| step.is_failure());
    match (diagnosis.verdict, failed) {
        (Verdict::Succeeds, _) => Ok(()),
        (_, Some(step)) => Err(Failure::error(format!("the call fails at hop {}", hop(step)))),
        _ => Err(Failure::new(
            Exit::Unconfirmed,
            "no problem was found, but some hops could not be checked",
        )),
    }
}

fn hop(step: &Step) -> String {
    flow(&json!(step.hop))
}

fn render(diagnosis: &Diagnosis) -> String {
    let Diagnosis { mesh, from, zone, to, verdict, steps, unchecked } = diagnosis;
    let mut lines =
        vec![format!("Call from {from} in zone {zone} to {to}, in mesh {mesh}:"), String::new()];
    for step in steps {
        lines.push(format!("{} {:<11} {}", symbol(step.status), hop(step), step.message));
        let policy = step.policy.as_ref().map(|policy| match &step.changed {
            Some(change) => format!("policy: {policy}, {}", last_change(change)),
            None => format!("policy: {policy}"),
        });
        let details = policy.into_iter().chain(step.fix.iter().map(|fix| format!("fix: {fix}")));
        lines.extend(details.map(|detail| format!("{:14}{detail}", "")));
    }
    if !unchecked.is_empty() {
        lines.extend([String::new(), "Not checked:".to_owned()]);
        lines.extend(unchecked.iter().map(|text| format!("  - {text}")));
    }
    if *verdict == Verdict::Succeeds {
        lines.extend([String::new(), "The call would succeed.".to_owned()]);
    }
    // A message may quote a proxy, which must not be able to add lines.
    lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
}

fn last_change(LastChange { version, at, who, reason }: &LastChange) -> String {
    let who = who.as_ref().map(|who| format!(" by {who}")).unwrap_or_default();
    let reason = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    format!("last changed{who} at {at} (version {version}{reason})")
}
