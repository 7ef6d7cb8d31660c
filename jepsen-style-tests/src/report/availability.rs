//! Availability chart: outcomes per second for each class, and gaps without a success.

use std::fmt::Write as _;

use super::data::{OutcomeKind, Run};
use super::latency::{MIN_OPERATIONS, classes, omitted_note};
use super::markup::{Markup, Text, count, counted, moment, span};
use super::scale::{self, LEFT, RIGHT, TimeScale};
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

pub(super) fn write(out: &mut Markup, run: &Run) {
    let (mut classes, omitted) = classes(run);
    classes.retain(|(_, operations)| operations.len() >= MIN_OPERATIONS);
    if classes.is_empty() {
        return;
    }
    out.put(format_args!(
        "<section id=\"availability\"><h2>Availability</h2><p class=\"legend\">\
         <span><i class=\"done\"></i>done per second</span><span><i class=\"rejected\"></i>rejected\
         </span><span><i class=\"unknown\"></i>unknown</span>\
         <span><i class=\"gap\"></i>nothing succeeded</span>\
         <span><i class=\"shade\"></i>fault active</span></p>"
    ));
    #[expect(clippy::cast_precision_loss, reason = "few panels")]
    let top = |index: usize| 10.0 + index as f64 * (PANEL_HEIGHT + PANEL_SPACING);
    let bottom = top(classes.len()) - PANEL_SPACING;
    scale::open(out, bottom + 20.0, "operations per second");
    scale::time_axis(out, TimeScale::new(run), 10.0, bottom);
    let mut gaps_by_class = Vec::new();
    for (index, (class, operations)) in classes.iter().enumerate() {
        scale::backdrop(out, run, top(index), top(index) + PANEL_HEIGHT);
        let gaps = gaps(operations);
        panel(out, run, (class, operations), (top(index), &gaps));
        gaps_by_class.push((*class, gaps));
    }
    scale::close(out);
    out.put(format_args!(
        "<p class=\"note\">Each bar covers {}. A gap lasts at least {} and {GAP_FACTOR} \
         times the median interval between successes in its class.{}</p>",
        span(bar_micros(run.end)),
        span(MIN_GAP).replace(".00", ""),
        omitted_note(omitted),
    ));
    gap_table(out, &gaps_by_class);
    out.put(format_args!("</section>\n"));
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

fn panel(
    out: &mut Markup,
    run: &Run,
    (class, operations): (&str, &[&Operation]),
    (top, gaps): (f64, &[(Micros, Micros)]),
) {
    let time = TimeScale::new(run);
    let bin_width = bar_micros(run.end);
    let bins = bins(operations, run.end, bin_width);
    let max = bins.iter().map(|bin| bin.iter().sum::<usize>()).max().unwrap_or(1).max(1);
    scale::lane_name(out, class, top + 11.0);
    #[expect(clippy::cast_precision_loss, reason = "display only")]
    let rate = max as f64 / (bin_width as f64 / 1e6);
    out.put(format_args!(
        "<rect class=\"frame\" x=\"{LEFT}\" y=\"{top:.1}\" width=\"{:.1}\" height=\"{PANEL_HEIGHT}\"/>\
         <text class=\"tick\" x=\"{:.0}\" y=\"{:.1}\" text-anchor=\"end\">max {} / s</text>",
        RIGHT - LEFT,
        LEFT - 6.0,
        top + 25.0,
        rate_text(rate),
    ));
    for (from, to) in gaps {
        let (x, width) = (time.x(*from), time.x(*to) - time.x(*from));
        out.put(format_args!(
            "<rect class=\"gap\" x=\"{x:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"{:.1}\">\
             <title>no {} succeeded for {}, from {}</title></rect>",
            top - 5.0,
            PANEL_HEIGHT + 5.0,
            Text(class),
            span(to - from),
            moment(*from),
        ));
    }
    for kind in OutcomeKind::ALL {
        let mut path = String::new();
        for (bin, counts) in bins.iter().enumerate() {
            bar(&mut path, time, (bin as Micros * bin_width, bin_width), (counts, kind, max, top));
        }
        if !path.is_empty() {
            out.put(format_args!("<path class=\"{}\" d=\"{path}\"/>", kind.name()));
        }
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

fn gap_table(out: &mut Markup, gaps_by_class: &[(&str, Vec<(Micros, Micros)>)]) {
    out.put(format_args!(
        "<div class=\"wide\"><table><thead><tr><th>class</th><th>gaps</th><th>total</th>\
         <th>longest</th><th>from</th></tr></thead><tbody>"
    ));
    for (class, gaps) in gaps_by_class {
        let total: Micros = gaps.iter().map(|(from, to)| to - from).sum();
        let longest = gaps.iter().max_by_key(|(from, to)| to - from);
        out.put(format_args!(
            "<tr><td>{}</td><td class=\"n\">{}</td><td class=\"n\">{}</td><td class=\"n\">{}</td>\
             <td class=\"n\">{}</td></tr>",
            Text(class),
            if gaps.is_empty() { "none".to_owned() } else { counted(gaps.len(), "gap") },
            if gaps.is_empty() { "–".to_owned() } else { span(total) },
            longest.map_or_else(|| "–".to_owned(), |(from, to)| span(to - from)),
            longest.map_or_else(|| "–".to_owned(), |(from, _)| moment(*from)),
        ));
    }
    out.put(format_args!("</tbody></table></div>"));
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
