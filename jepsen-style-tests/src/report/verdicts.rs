//! Checker results, with a chart and table of the shortest failing history for each violation.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use serde_json::Value;

use super::data::{OutcomeKind, Run};
use super::format::{brief, span, timestamp, truncate};
use super::scale::{self, LEFT, RIGHT};
use super::{tables, timeline};
use crate::history::{Micros, Operation, Outcome};
use crate::verdict::{CheckResult, Verdict};

/// Limits on the operations shown for one violation.
const MAX_DRAWN: usize = 24;
const MAX_LISTED: usize = 200;
const LANE_HEIGHT: f64 = 40.0;
const TOP: f64 = 22.0;

pub(super) fn render(run: &Run) -> Markup {
    let by_id: BTreeMap<u64, &Operation> =
        run.operations.iter().map(|operation| (operation.id, operation)).collect();
    let mut verdicts: Vec<&Verdict> = run.verdicts.iter().collect();
    verdicts.sort_by_key(|verdict| match verdict.result {
        CheckResult::Violated { .. } => 0,
        CheckResult::Undecided { .. } => 1,
        CheckResult::Held => 2,
    });
    html! {
        @if verdicts.is_empty() { p.none { "No checkers ran, so the run is inconclusive." } }
        @for verdict in verdicts { (card(run, &by_id, verdict)) }
    }
}

fn card(run: &Run, by_id: &BTreeMap<u64, &Operation>, verdict: &Verdict) -> Markup {
    let (label, reason) = match &verdict.result {
        CheckResult::Held => ("held", None),
        CheckResult::Violated { reason, .. } => ("violated", Some(reason)),
        CheckResult::Undecided { reason } => ("undecided", Some(reason)),
    };
    html! {
        article.checker.(label) {
            h3 { b { (label) } " " (verdict.checker) }
            @if let Some(reason) = reason { p.reason { (reason) } }
            @if !verdict.stats.is_empty() {
                dl.stats {
                    @for (name, value) in &verdict.stats { div { dt { (name) } dd { (value) } } }
                }
            }
            @if let CheckResult::Violated { operations, .. } = &verdict.result {
                (history(run, by_id, operations))
            }
        }
    }
}

/// Renders the operations that demonstrate a violation.
fn history(run: &Run, by_id: &BTreeMap<u64, &Operation>, ids: &[u64]) -> Markup {
    let ids: BTreeSet<u64> = ids.iter().copied().collect();
    let absent: Vec<String> =
        ids.iter().filter(|id| !by_id.contains_key(id)).map(|id| format!("#{id}")).collect();
    let mut operations: Vec<&Operation> =
        ids.iter().filter_map(|id| by_id.get(id).copied()).collect();
    operations.sort_by_key(|operation| (operation.start, operation.id));
    let total = operations.len();
    html! {
        @if total > 0 {
            (draw(run, &operations[..total.min(MAX_DRAWN)]))
            (list(&operations[..total.min(MAX_LISTED)]))
        }
        p.note {
            @if ids.is_empty() { "The checker flagged no operations." }
            @if total > MAX_DRAWN { "The first " (MAX_DRAWN) " of " (total) " are drawn. " }
            @if total > MAX_LISTED {
                "The first " (MAX_LISTED) " are listed; see history.jsonl for the rest. "
            }
            @if !absent.is_empty() {
                "Flagged but missing from the history: " (absent.join(", ")) "."
            }
        }
    }
}

/// A scale that spaces start and end events evenly. It preserves order and concurrency, but not
/// durations.
struct OrdinalScale {
    events: Vec<Micros>,
    step: f64,
}

impl OrdinalScale {
    #[expect(clippy::cast_precision_loss, reason = "few events")]
    fn new(operations: &[&Operation]) -> Self {
        let times = operations.iter().flat_map(|operation| [operation.start, operation.end]);
        let events: Vec<Micros> = times.collect::<BTreeSet<_>>().into_iter().collect();
        let step = (RIGHT - LEFT) / (events.len() as f64 + 1.0);
        Self { events, step }
    }

    /// Returns the x coordinate of a time, interpolating between events.
    #[expect(clippy::cast_precision_loss, reason = "few events")]
    fn x(&self, at: Micros) -> f64 {
        let after = self.events.partition_point(|event| *event < at);
        let position = match (
            after.checked_sub(1).map(|before| self.events[before]),
            self.events.get(after),
        ) {
            (_, Some(event)) if *event == at => after as f64 + 1.0,
            (Some(before), Some(next)) => {
                after as f64 + (at - before) as f64 / (next - before) as f64
            }
            (None, _) => 0.35,
            (Some(_), None) => after as f64 + 0.65,
        };
        LEFT + self.step * position
    }
}

fn draw(run: &Run, operations: &[&Operation]) -> Markup {
    let clients: BTreeSet<&str> = operations.iter().map(|o| o.client.as_str()).collect();
    let clients: Vec<&str> = clients.into_iter().collect();
    let order = OrdinalScale::new(operations);
    #[expect(clippy::cast_precision_loss, reason = "few lanes")]
    let lane = |index: usize| TOP + index as f64 * LANE_HEIGHT;
    let bottom = lane(clients.len());
    html! {
        (scale::chart("the shortest failing history", bottom + 22.0, &html! {
            (faults(run, &order, bottom))
            (ticks(&order, bottom))
            @for (index, client) in clients.iter().enumerate() {
                (scale::lane_name(client, lane(index) + 28.0))
                (scale::grid_line(lane(index) + LANE_HEIGHT - 0.5))
                @for operation in operations.iter().filter(|op| op.client == **client) {
                    g { (bar(&order, operation, lane(index))) }
                }
            }
        }))
        p.note {
            "The shortest failing history. Events are in order but not to scale; "
            "overlapping bars were concurrent."
        }
    }
}

/// Draws the faults that overlap the history as background bands.
fn faults(run: &Run, order: &OrdinalScale, bottom: f64) -> Markup {
    let (Some(first), Some(last)) = (order.events.first(), order.events.last()) else {
        return html! {};
    };
    let overlapping = run.faults.iter().filter(|event| {
        event.installed.is_some()
            && event.installing <= *last
            && scale::fault_end(event, run.end) >= *first
    });
    html! {
        @for (event, y) in overlapping.zip([10.0, 21.0, 32.0, 43.0]) {
            @let x = order.x(event.installing);
            @let width = (order.x(scale::fault_end(event, run.end)) - x).max(2.0);
            (scale::rect("shade strong", [x, 0.0, width, bottom], ""))
            (scale::text("label", (x + 3.0, y), "start", &truncate(&event.fault.to_string(), 60)))
        }
    }
}

/// Draws time ticks, skipping labels that would overlap.
fn ticks(order: &OrdinalScale, bottom: f64) -> Markup {
    let mut labeled = order.events.clone();
    labeled.dedup_by(|next, previous| order.x(*next) < order.x(*previous) + 62.0);
    html! {
        @for at in &order.events { (scale::vertical_line("grid", order.x(*at), TOP, bottom)) }
        @for at in labeled {
            (scale::text("tick", (order.x(at), bottom + 13.0), "middle", &timestamp(at)))
        }
    }
}

fn bar(order: &OrdinalScale, operation: &Operation, y: f64) -> Markup {
    let (from, to) = (order.x(operation.start), order.x(operation.end));
    let text =
        format!("#{} {} → {}", operation.id, brief(&operation.call), outcome(&operation.outcome));
    // The client's next call starts at least one step after this one ends.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a few characters")]
    let max_chars = ((to - from + order.step) / 6.6).max(8.0) as usize;
    let class = OutcomeKind::from_outcome(&operation.outcome).name();
    html! {
        title { (timeline::operation_tooltip(operation)) }
        (scale::text("call", (from, y + 15.0), "start", &truncate(&text, max_chars)))
        (scale::rect(class, [from, y + 19.0, (to - from).max(3.0), 14.0], ""))
    }
}

fn list(operations: &[&Operation]) -> Markup {
    let rows = html! {
        @for op in operations {
            tr {
                td.n { (op.id) } td { (op.client) } td { (op.node) }
                td { code { (truncate(&brief(&op.call), 2000)) } }
                td {
                    i.dot.(OutcomeKind::from_outcome(&op.outcome).name()) {}
                    code { (truncate(&outcome(&op.outcome), 2000)) }
                }
                td.n { (timestamp(op.start)) } td.n { (timestamp(op.end)) }
                td.n { (span(op.end.saturating_sub(op.start))) }
            }
        }
    };
    tables::table(&["#", "client", "node", "call", "outcome", "start", "end", "duration"], &rows)
}

/// Formats an outcome on one line.
pub(super) fn outcome(outcome: &Outcome<Value>) -> String {
    match outcome {
        Outcome::Done { response: Value::Null } => "done".to_owned(),
        Outcome::Done { response } => brief(response),
        Outcome::Rejected { reason } => format!("rejected: {reason}"),
        Outcome::Unknown { reason } => format!("unknown: {reason}"),
    }
}
