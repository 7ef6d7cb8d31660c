//! Report header: the verdict, the run parameters and the replay command.

use maud::{Markup, html};

use super::data::{OutcomeKind, Run};
use super::format::{count, timestamp};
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

pub(super) fn render(run: &Run) -> Markup {
    let (record, status) = (&run.record, run.status());
    let sections = ["checkers", "timeline", "latency", "availability", "faults", "counts", "logs"];
    let is_omitted = |id| run.operations.is_empty() && matches!(id, "latency" | "availability");
    html! {
        header class=(style(status)) {
            p.verdict { (status_label(status)) }
            div {
                h1 { (record.test) " " span { "under" } " " (record.nemesis) }
                p { (description(status)) }
            }
        }
        div.totals { (totals(run)) }
        dl.stats.parameters { (parameters(run)) }
        div.replay { code #replay { (record.replay) } button #copy type="button" { "Copy" } }
        (list("harness", "Harness failures", &run.harness_failures))
        (list("missing", "Missing data", &run.warnings))
        nav { @for id in sections { @if !is_omitted(id) { a href={ "#" (id) } { (id) } " " } } }
    }
}

/// Renders separate totals for operation outcomes, harness failures and verdicts.
fn totals(run: &Run) -> Markup {
    let outcomes = |wanted: OutcomeKind| {
        run.operations.iter().filter(|o| OutcomeKind::from_outcome(&o.outcome) == wanted).count()
    };
    let verdicts = |wanted: fn(&CheckResult) -> bool| {
        run.verdicts.iter().filter(|verdict| wanted(&verdict.result)).count()
    };
    html! {
        div {
            h2 { "Operation outcomes" }
            p { @for kind in OutcomeKind::ALL { (stat(outcomes(kind), kind.name())) } }
        }
        div { h2 { "Harness failures" } p { (stat(run.harness_failures.len(), "failed")) } }
        div {
            h2 { "Verdicts" }
            p {
                (stat(verdicts(|r| matches!(r, CheckResult::Held)), "held"))
                (stat(verdicts(|r| matches!(r, CheckResult::Violated { .. })), "violated"))
                (stat(verdicts(|r| matches!(r, CheckResult::Undecided { .. })), "undecided"))
            }
        }
    }
}

fn stat(number: usize, name: &str) -> Markup {
    let style = if number == 0 { "none" } else { name };
    html! { span.stat.(style) { b { (count(number)) } " " (name) } }
}

fn parameters(run: &Run) -> Markup {
    let RunRecord { id, database, seed, seconds, mutant, version, started_at, .. } = &run.record;
    let ended_at = run.record.ended.map_or_else(|| "not recorded".to_owned(), timestamp);
    let healed = run.record.healed.map_or_else(|| "never".to_owned(), timestamp);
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
    html! {
        @for (name, value) in rows {
            div.mutant[name == "mutant" && mutant.is_some()] { dt { (name) } dd { (value) } }
        }
    }
}

fn list(style: &str, title: &str, items: &[String]) -> Markup {
    html! {
        @if !items.is_empty() {
            div.list.(style) { h2 { (title) } ul { @for item in items { li { (item) } } } }
        }
    }
}
