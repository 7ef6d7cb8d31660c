//! Availability chart: outcomes per second for each class, and gaps without a success.

use std::fmt::Write as _;

use maud::{Markup, html};

use super::data::{OutcomeKind, Run};
use super::format::{count, counted, span, timestamp};
use super::latency::{MIN_OPERATIONS, classes, omitted_note};
use super::scale::{self, LEFT, RIGHT, TimeScale};
use super::tables::table;
use crate::history::{Micros, Operation};

const SECOND: Micros = 1_000_000;
/// Maximum bars per panel. Longer runs use bars wider than one second.
const MAX_BARS: Micros = 360;
/// A gap must also span [`GAP_FACTOR`] times the median interval between successes, because some
/// classes are infrequent by design.
const MIN_GAP: Micros = SECOND;
const GAP_FACTOR: Micros = 10;
const PANEL_HEIGHT: f64 = 64.0;
const PANEL_SPACING: f64 = 16.0;

pub(super) fn render(run: &Run) -> Markup {
    let (mut classes, omitted) = classes(run);
    classes.retain(|(_, operations)| operations.len() >= MIN_OPERATIONS);
    if classes.is_empty() {
        return html! {};
    }
    #[expect(clippy::cast_precision_loss, reason = "few panels")]
    let top = |index: usize| 10.0 + index as f64 * (PANEL_HEIGHT + PANEL_SPACING);
    let bottom = top(classes.len()) - PANEL_SPACING;
    html! {
        section #availability {
            h2 { "Availability" }
            p.legend {
                span { i.done {} "done per second" }
                span { i.rejected {} "rejected" }
                span { i.unknown {} "unknown" }
                span { i.gap {} "nothing succeeded" }
                span { i.shade {} "fault active" }
            }
            (scale::chart("operations per second", bottom + 20.0, &html! {
                (scale::time_axis(TimeScale::new(run), 10.0, bottom))
                @for (index, (class, operations)) in classes.iter().enumerate() {
                    (panel(run, class, operations, top(index)))
                }
            }))
            p.note {
                "Each bar covers " (span(bar_micros(run.end))) ". A gap lasts at least "
                (span(MIN_GAP)) " and " (GAP_FACTOR)
                " times the median interval between successes in its class." (omitted_note(omitted))
            }
            (table(&["class", "gaps", "total", "longest", "from"], &html! {
                @for (class, operations) in &classes { (gap_row(class, &gaps(operations))) }
            }))
        }
    }
}

fn bar_micros(end: Micros) -> Micros {
    scale::nice_step(end / MAX_BARS).max(SECOND)
}

/// Returns the spans without a success between the first start and the last end.
fn gaps(operations: &[&Operation]) -> Vec<(Micros, Micros)> {
    let mut successes: Vec<Micros> = operations
        .iter()
        .filter(|operation| OutcomeKind::from_outcome(&operation.outcome) == OutcomeKind::Done)
        .map(|operation| operation.end)
        .collect();
    successes.sort_unstable();
    let mut intervals: Vec<Micros> = successes.windows(2).map(|pair| pair[1] - pair[0]).collect();
    intervals.sort_unstable();
    let median = intervals.get(intervals.len() / 2).copied().unwrap_or(0);
    let threshold = MIN_GAP.max(median * GAP_FACTOR);
    let start = operations.iter().map(|operation| operation.start).min();
    let end = operations.iter().map(|operation| operation.end).max();
    let edges: Vec<Micros> = start.into_iter().chain(successes).chain(end).collect();
    edges.windows(2).filter(|pair| pair[1] - pair[0] >= threshold).map(|p| (p[0], p[1])).collect()
}

fn panel(run: &Run, class: &str, operations: &[&Operation], top: f64) -> Markup {
    let time = TimeScale::new(run);
    let bin_width = bar_micros(run.end);
    let bins = bins(operations, run.end, bin_width);
    let max = bins.iter().map(|bin| bin.iter().sum::<usize>()).max().unwrap_or(1).max(1);
    #[expect(clippy::cast_precision_loss, reason = "display only")]
    let rate = max as f64 / (bin_width as f64 / 1e6);
    let bars = |kind| {
        let mut path = String::new();
        for (bin, counts) in (0..).zip(&bins) {
            bar(&mut path, time, (bin * bin_width, bin_width), (counts, kind, max, top));
        }
        path
    };
    let label = format!("max {} / s", rate_text(rate));
    html! {
        (scale::backdrop(run, top, top + PANEL_HEIGHT))
        (scale::lane_name(class, top + 11.0))
        (scale::rect("frame", [LEFT, top, RIGHT - LEFT, PANEL_HEIGHT], ""))
        (scale::text("tick", (LEFT - 6.0, top + 25.0), "end", &label))
        @for (from, to) in gaps(operations) {
            @let area = [time.x(from), top - 5.0, time.x(to) - time.x(from), PANEL_HEIGHT + 5.0];
            @let (length, start) = (span(to - from), timestamp(from));
            (scale::rect("gap", area, &format!("no {class} succeeded for {length}, from {start}")))
        }
        @for kind in OutcomeKind::ALL { path class=(kind.name()) d=(bars(kind)) {} }
    }
}

fn rate_text(rate: f64) -> String {
    if rate < 10.0 {
        return format!("{rate:.1}");
    }
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "display only")]
    count(rate.round() as usize)
}

/// Counts completed operations per bin and outcome.
fn bins(operations: &[&Operation], end: Micros, bin_width: Micros) -> Vec<[usize; 3]> {
    let index = |at: Micros| usize::try_from(at.min(end) / bin_width).unwrap_or(0);
    let mut bins = vec![[0; 3]; index(end) + 1];
    for operation in operations {
        bins[index(operation.end)][OutcomeKind::from_outcome(&operation.outcome) as usize] += 1;
    }
    bins
}

/// Draws one segment of a stacked bar.
#[expect(clippy::cast_precision_loss, reason = "chart coordinate")]
fn bar(
    path: &mut String,
    time: TimeScale,
    (from, bin_width): (Micros, Micros),
    (counts, kind, max, top): (&[usize; 3], OutcomeKind, usize, f64),
) {
    let value = counts[kind as usize];
    if value == 0 {
        return;
    }
    let below: usize = counts[..kind as usize].iter().sum();
    let to_height = |number: usize| PANEL_HEIGHT * number as f64 / max as f64;
    let (x, to) = (time.x(from), time.x(from + bin_width));
    // Keep rare outcomes visible.
    let height = to_height(value).max(1.5);
    let y = top + PANEL_HEIGHT - to_height(below);
    write!(path, "M{x:.1} {y:.1}V{:.1}H{:.1}V{y:.1}z", y - height, (to - 0.6).max(x + 0.6))
        .expect("invariant: writing to a String cannot fail");
}

fn gap_row(class: &str, gaps: &[(Micros, Micros)]) -> Markup {
    let total = gaps.iter().map(|(from, to)| to - from).sum();
    let cells = match gaps.iter().max_by_key(|(from, to)| to - from) {
        Some(&(from, to)) => {
            [counted(gaps.len(), "gap"), span(total), span(to - from), timestamp(from)]
        }
        None => ["none", "–", "–", "–"].map(String::from),
    };
    html! { tr { td { (class) } @for cell in cells { td.n { (cell) } } } }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Outcome;
    use serde_json::Value;

    fn operation_at(end: Micros, outcome: Outcome) -> Operation {
        let (client, node, class) = (String::new(), String::new(), String::new());
        let (id, start, call) = (0, end - 1, Value::Null);
        Operation { id, client, node, class, start, end, call, outcome }
    }

    #[test]
    fn finds_long_spans_without_success() {
        let done = |end| operation_at(end, Outcome::Done { response: Value::Null });
        let mut operations: Vec<Operation> = (1..=10).map(|n| done(n * 50_000)).collect();
        operations.push(operation_at(1_000_000, Outcome::Unknown { reason: String::new() }));
        operations.push(done(1_600_000));
        operations.push(operation_at(3_000_000, Outcome::Rejected { reason: String::new() }));
        let operations: Vec<&Operation> = operations.iter().collect();
        let sparse: Vec<Operation> = (1..9).map(|n| done(n * 2_000_000)).collect();
        assert_eq!(gaps(&operations), [(500_000, 1_600_000), (1_600_000, 3_000_000)]);
        assert_eq!(gaps(&operations[..11]), []);
        assert_eq!(gaps(&sparse.iter().collect::<Vec<_>>()), [], "infrequent by design");
    }
}
