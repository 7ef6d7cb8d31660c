//! Report header: the verdict, the run parameters and the replay command.

use super::data::{OutcomeKind, Run};
use super::markup::{Markup, Text, count, moment};
use crate::run::RunRecord;
use crate::verdict::{CheckResult, RunStatus};

/// Returns a short label for the run's status.
pub(super) fn status_label(status: RunStatus) -> &'static str {
    match status {
        RunStatus::Held => "Held",
        RunStatus::Violated => "Violated",
        RunStatus::HarnessFailed => "Harness failed",
        RunStatus::Undecided => "Undecided",
    }
}

fn style(status: RunStatus) -> &'static str {
    match status {
        RunStatus::Held => "held",
        RunStatus::Violated => "violated",
        RunStatus::HarnessFailed => "harness",
        RunStatus::Undecided => "undecided",
    }
}

fn description(status: RunStatus) -> &'static str {
    match status {
        RunStatus::Held => "All checks passed.",
        RunStatus::Violated => "Higuma violated one of its guarantees.",
        RunStatus::HarnessFailed => "The harness failed, so this run is inconclusive.",
        RunStatus::Undecided => "No violation was found, but some checks were inconclusive.",
    }
}

pub(super) fn write(out: &mut Markup, run: &Run) {
    let (record, status) = (&run.record, run.status());
    out.put(format_args!(
        "<header class=\"{}\"><p class=\"verdict\">{}</p><div><h1>{} <span>under</span> {}</h1>\
         <p>{}</p></div></header>\n",
        style(status),
        status_label(status),
        Text(&record.test),
        Text(&record.nemesis),
        description(status),
    ));
    totals(out, run);
    parameters(out, run);
    out.put(format_args!(
        "<div class=\"replay\"><code id=\"replay\">{}</code>\
         <button type=\"button\" id=\"copy\">Copy</button></div>",
        Text(&record.replay)
    ));
    list(out, "harness", "Harness failures", &run.harness_failures);
    list(out, "lacks", "Missing data", &run.warnings);
    navigation(out, run);
}

/// Writes separate totals for operation outcomes, harness failures and verdicts.
fn totals(out: &mut Markup, run: &Run) {
    let outcomes = |wanted: OutcomeKind| {
        run.operations.iter().filter(|o| OutcomeKind::from_outcome(&o.outcome) == wanted).count()
    };
    let verdicts = |wanted: fn(&CheckResult) -> bool| {
        run.verdicts.iter().filter(|verdict| wanted(&verdict.result)).count()
    };
    let failures = run.harness_failures.len();
    out.put(format_args!("<div class=\"three\"><div><h2>Operation outcomes</h2><p>"));
    for kind in OutcomeKind::ALL {
        stat(out, outcomes(kind), kind.name(), kind.name());
    }
    out.put(format_args!("</p></div><div><h2>Harness failures</h2><p>"));
    stat(out, failures, if failures == 0 { "none" } else { "failed" }, "failed");
    out.put(format_args!("</p></div><div><h2>Verdicts</h2><p>"));
    stat(out, verdicts(|f| matches!(f, CheckResult::Held)), "held", "held");
    stat(out, verdicts(|f| matches!(f, CheckResult::Violated { .. })), "violated", "violated");
    stat(out, verdicts(|f| matches!(f, CheckResult::Undecided { .. })), "undecided", "undecided");
    out.put(format_args!("</p></div></div>\n"));
}

fn stat(out: &mut Markup, number: usize, style: &str, name: &str) {
    let style = if number == 0 { "none" } else { style };
    out.put(format_args!("<span class=\"figure {style}\"><b>{}</b> {name}</span>", count(number)));
}

fn parameters(out: &mut Markup, run: &Run) {
    let RunRecord { id, database, seed, seconds, mutant, version, started_at, .. } = &run.record;
    let ended_at = run.record.ended.map_or_else(|| "not recorded".to_owned(), moment);
    let healed = run.record.healed.map_or_else(|| "never".to_owned(), moment);
    let rows: [(&str, String); 9] = [
        ("database", database.clone()),
        ("seed", seed.to_string()),
        ("requested duration", format!("{seconds} s")),
        ("all healed at", healed),
        ("ended at", ended_at),
        ("version", version.clone()),
        ("mutant", mutant.clone().unwrap_or_else(|| "none".to_owned())),
        ("started", started_at.clone()),
        ("run", id.clone()),
    ];
    out.put(format_args!("<dl class=\"figures what\">"));
    for (name, value) in rows {
        let style = if name == "mutant" && mutant.is_some() { " class=\"mutant\"" } else { "" };
        out.put(format_args!("<div{style}><dt>{name}</dt><dd>{}</dd></div>", Text(&value)));
    }
    out.put(format_args!("</dl>\n"));
}

fn list(out: &mut Markup, style: &str, title: &str, items: &[String]) {
    if items.is_empty() {
        return;
    }
    out.put(format_args!("<div class=\"list {style}\"><h2>{title}</h2><ul>"));
    for item in items {
        out.put(format_args!("<li>{}</li>", Text(item)));
    }
    out.put(format_args!("</ul></div>\n"));
}

fn navigation(out: &mut Markup, run: &Run) {
    out.put(format_args!("<nav>"));
    let operations = ["latency", "availability"];
    for part in ["checkers", "timeline", "latency", "availability", "faults", "counts", "logs"] {
        if !(run.operations.is_empty() && operations.contains(&part)) {
            out.put(format_args!("<a href=\"#{part}\">{part}</a> "));
        }
    }
    out.put(format_args!("</nav>\n"));
}
