//! Tables of faults, operation counts and latencies.

use maud::{Markup, html};

use super::data::{OutcomeKind, Run};
use super::format::{count, counted, span, timestamp};
use crate::history::{Micros, Operation};
use crate::run::FaultEvent;

/// Wraps `rows` in a table that scrolls horizontally.
pub(super) fn table(columns: &[&str], rows: &Markup) -> Markup {
    let header = html! { tr { @for column in columns { th { (column) } } } };
    html! { div.wide { table { thead { (header) } tbody { (rows) } } } }
}

pub(super) fn faults(run: &Run) -> Markup {
    if run.faults.is_empty() {
        return html! { p.none { "No faults were injected." } };
    }
    let failed = run.faults.iter().filter(|event| event.failure.is_some()).count();
    let columns = [
        "fault",
        "started",
        "time to install",
        "in effect for",
        "healing started",
        "time to heal",
        "",
    ];
    html! {
        p {
            (counted(run.faults.len(), "fault"))
            @if failed > 0 { ", of which " (count(failed)) " failed" } "."
        }
        (table(&columns, &html! { @for event in &run.faults { (fault_row(run, event)) } }))
    }
}

fn fault_row(run: &Run, event: &FaultEvent) -> Markup {
    let between = |from: Option<Micros>, to: Option<Micros>| {
        let duration = from.zip(to).map(|(from, to)| to.saturating_sub(from));
        duration.map_or_else(|| "–".to_owned(), span)
    };
    let status = match (&event.failure, event.installed, event.healed) {
        (Some(failure), ..) => format!("failed: {failure}"),
        (None, None, _) => "not installed".to_owned(),
        (None, Some(_), None) => "not healed".to_owned(),
        (None, Some(_), Some(_)) => String::new(),
    };
    let in_effect = event.installed.map(|_| event.healing.unwrap_or(run.end));
    html! {
        tr.failed[!status.is_empty()] {
            td { (event.fault) }
            td.n { (timestamp(event.installing)) }
            td.n { (between(Some(event.installing), event.installed)) }
            td.n { (between(event.installed, in_effect)) }
            td.n { (event.healing.map_or_else(|| "–".to_owned(), timestamp)) }
            td.n { (between(event.healing, event.healed)) }
            td { (status) }
        }
    }
}

pub(super) fn counts(run: &Run) -> Markup {
    if run.operations.is_empty() {
        return html! { p.none { "No operations were recorded." } };
    }
    let rows = html! {
        @for (class, operations) in run.group_by(|operation| &operation.class) {
            @for kind in OutcomeKind::ALL { (count_row(class, kind, &operations)) }
        }
    };
    table(&["class", "outcome", "operations", "p50", "p90", "p99", "max"], &rows)
}

fn count_row(class: &str, kind: OutcomeKind, operations: &[&Operation]) -> Markup {
    let matching = operations.iter().filter(|op| OutcomeKind::from_outcome(&op.outcome) == kind);
    let mut latencies: Vec<_> = matching.map(|op| op.end.saturating_sub(op.start)).collect();
    latencies.sort_unstable();
    html! {
        @if !latencies.is_empty() {
            tr {
                td { (class) }
                td { i.dot.(kind.name()) {} (kind.name()) }
                td.n { (count(latencies.len())) }
                @for rank in [50, 90, 99, 100] { td.n { (span(percentile(&latencies, rank))) } }
            }
        }
    }
}

/// Returns the nearest-rank percentile. `sorted` must not be empty.
fn percentile(sorted: &[Micros], percent: usize) -> Micros {
    sorted[(sorted.len() * percent).div_ceil(100).max(1) - 1]
}
