//! Checker results, with a chart and table of the shortest failing history for each violation.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::data::{OutcomeKind, Run};
use super::markup::{Markup, Text, brief, cut, moment, span};
use super::scale::{self, LEFT, RIGHT};
use super::timeline;
use crate::history::{Micros, Operation, Outcome};
use crate::verdict::{CheckResult, Verdict};

/// Limits on the operations shown for one violation.
const MAX_DRAWN: usize = 24;
const MAX_LISTED: usize = 200;
const LANE_HEIGHT: f64 = 40.0;
const TOP: f64 = 22.0;

pub(super) fn write(out: &mut Markup, run: &Run) {
    out.put(format_args!("<section id=\"checkers\"><h2>Checkers</h2>"));
    if run.verdicts.is_empty() {
        out.put(format_args!("<p class=\"none\">No checkers ran, so the run is inconclusive.</p>"));
    }
    let by_id: BTreeMap<u64, &Operation> =
        run.operations.iter().map(|operation| (operation.id, operation)).collect();
    let mut verdicts: Vec<&Verdict> = run.verdicts.iter().collect();
    verdicts.sort_by_key(|verdict| match verdict.result {
        CheckResult::Violated { .. } => 0,
        CheckResult::Undecided { .. } => 1,
        CheckResult::Held => 2,
    });
    for verdict in verdicts {
        card(out, run, &by_id, verdict);
    }
    out.put(format_args!("</section>\n"));
}

fn card(out: &mut Markup, run: &Run, by_id: &BTreeMap<u64, &Operation>, verdict: &Verdict) {
    let (style, label, reason) = match &verdict.result {
        CheckResult::Held => ("held", "held", None),
        CheckResult::Violated { reason, .. } => ("violated", "violated", Some(reason)),
        CheckResult::Undecided { reason } => ("undecided", "undecided", Some(reason)),
    };
    out.put(format_args!(
        "<article class=\"checker {style}\"><h3><b>{label}</b> {}</h3>",
        Text(&verdict.checker)
    ));
    if let Some(reason) = reason {
        out.put(format_args!("<p class=\"why\">{}</p>", Text(reason)));
    }
    if !verdict.stats.is_empty() {
        out.put(format_args!("<dl class=\"figures\">"));
        for (name, value) in &verdict.stats {
            out.put(format_args!("<div><dt>{}</dt><dd>{}</dd></div>", Text(name), Text(value)));
        }
        out.put(format_args!("</dl>"));
    }
    if let CheckResult::Violated { operations, .. } = &verdict.result {
        history(out, run, by_id, operations);
    }
    out.put(format_args!("</article>\n"));
}

/// Renders the operations that demonstrate a violation.
fn history(out: &mut Markup, run: &Run, by_id: &BTreeMap<u64, &Operation>, ids: &[u64]) {
    let ids: BTreeSet<u64> = ids.iter().copied().collect();
    let absent: Vec<String> =
        ids.iter().filter(|id| !by_id.contains_key(id)).map(|id| format!("#{id}")).collect();
    let mut operations: Vec<&Operation> =
        ids.iter().filter_map(|id| by_id.get(id).copied()).collect();
    operations.sort_by_key(|operation| (operation.start, operation.id));
    if operations.is_empty() && absent.is_empty() {
        out.put(format_args!("<p class=\"note\">The checker flagged no operations.</p>"));
        return;
    }
    if !operations.is_empty() {
        draw(out, run, &operations[..operations.len().min(MAX_DRAWN)]);
        list(out, &operations[..operations.len().min(MAX_LISTED)]);
    }
    let mut notes = Vec::new();
    if operations.len() > MAX_DRAWN {
        notes.push(format!("The first {MAX_DRAWN} of {} are drawn.", operations.len()));
    }
    if operations.len() > MAX_LISTED {
        notes.push(format!("The first {MAX_LISTED} are listed; see history.jsonl for the rest."));
    }
    if !absent.is_empty() {
        notes.push(format!("Flagged but missing from the history: {}.", absent.join(", ")));
    }
    if !notes.is_empty() {
        out.put(format_args!("<p class=\"note\">{}</p>", Text(&notes.join(" "))));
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

fn draw(out: &mut Markup, run: &Run, operations: &[&Operation]) {
    let clients: BTreeSet<&str> = operations.iter().map(|o| o.client.as_str()).collect();
    let clients: Vec<&str> = clients.into_iter().collect();
    let order = OrdinalScale::new(operations);
    #[expect(clippy::cast_precision_loss, reason = "few lanes")]
    let lane = |index: usize| TOP + index as f64 * LANE_HEIGHT;
    let bottom = lane(clients.len());
    scale::open(out, bottom + 22.0, "the shortest failing history");
    faults(out, run, &order, bottom);
    ticks(out, &order, bottom);
    for (index, client) in clients.iter().enumerate() {
        scale::lane_name(out, client, lane(index) + 28.0);
        out.put(format_args!(
            "<path class=\"grid\" d=\"M{LEFT} {:.1}H{RIGHT}\"/>",
            lane(index) + LANE_HEIGHT - 0.5
        ));
        for operation in operations.iter().filter(|operation| operation.client == **client) {
            bar(out, &order, operation, lane(index));
        }
    }
    scale::close(out);
    out.put(format_args!(
        "<p class=\"note\">The shortest failing history. Events are in order but not to \
         scale; overlapping bars were concurrent.</p>"
    ));
}

/// Draws the faults that overlap the history as background bands.
fn faults(out: &mut Markup, run: &Run, order: &OrdinalScale, bottom: f64) {
    let (Some(first), Some(last)) = (order.events.first(), order.events.last()) else { return };
    let overlapping = run.faults.iter().filter(|event| {
        event.installed.is_some()
            && event.installing <= *last
            && scale::fault_end(event, run.end) >= *first
    });
    for (index, event) in overlapping.take(4).enumerate() {
        let (from, to) = (order.x(event.installing), order.x(scale::fault_end(event, run.end)));
        #[expect(clippy::cast_precision_loss, reason = "few faults")]
        let y = 10.0 + index as f64 * 11.0;
        out.put(format_args!(
            "<rect class=\"shade strong\" x=\"{from:.1}\" y=\"0\" width=\"{:.1}\" height=\"{bottom:.1}\"/>\
             <text class=\"label\" x=\"{:.1}\" y=\"{y:.1}\">{}</text>",
            (to - from).max(2.0),
            from + 3.0,
            Text(&cut(&event.fault.to_string(), 60)),
        ));
    }
}

/// Draws time ticks, skipping labels that would overlap.
fn ticks(out: &mut Markup, order: &OrdinalScale, bottom: f64) {
    let mut free_from = f64::MIN;
    for event in &order.events {
        let x = order.x(*event);
        out.put(format_args!("<path class=\"grid\" d=\"M{x:.1} {TOP}V{bottom:.1}\"/>"));
        if x >= free_from {
            out.put(format_args!(
                "<text class=\"tick\" x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
                bottom + 13.0,
                moment(*event)
            ));
            free_from = x + 62.0;
        }
    }
}

fn bar(out: &mut Markup, order: &OrdinalScale, operation: &Operation, y: f64) {
    let (from, to) = (order.x(operation.start), order.x(operation.end));
    let text =
        format!("#{} {} → {}", operation.id, brief(&operation.call), outcome(&operation.outcome));
    // The client's next call starts at least one step after this one ends.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a few characters")]
    let max_chars = ((to - from + order.step) / 6.6).max(8.0) as usize;
    out.put(format_args!(
        "<g><title>{}</title><text class=\"call\" x=\"{from:.1}\" y=\"{:.1}\">{}</text>\
         <rect class=\"{}\" x=\"{from:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"14\" rx=\"2\"/></g>",
        Text(&timeline::operation_tooltip(operation)),
        y + 15.0,
        Text(&cut(&text, max_chars)),
        OutcomeKind::from_outcome(&operation.outcome).name(),
        y + 19.0,
        (to - from).max(3.0),
    ));
}

fn list(out: &mut Markup, operations: &[&Operation]) {
    out.put(format_args!(
        "<div class=\"wide\"><table><thead><tr><th>#</th><th>client</th><th>node</th><th>call</th>\
         <th>outcome</th><th>start</th><th>end</th><th>duration</th></tr></thead><tbody>"
    ));
    for operation in operations {
        let Operation { id, client, node, start, end, call, outcome: result, .. } = operation;
        out.put(format_args!(
            "<tr><td class=\"n\">{id}</td><td>{}</td><td>{}</td><td><code>{}</code></td>\
             <td><i class=\"dot {}\"></i><code>{}</code></td><td class=\"n\">{}</td>\
             <td class=\"n\">{}</td><td class=\"n\">{}</td></tr>",
            Text(client),
            Text(node),
            Text(&cut(&brief(call), 2000)),
            OutcomeKind::from_outcome(result).name(),
            Text(&cut(&outcome(result), 2000)),
            moment(*start),
            moment(*end),
            span(end.saturating_sub(*start)),
        ));
    }
    out.put(format_args!("</tbody></table></div>"));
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
