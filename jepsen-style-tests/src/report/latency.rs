//! Latency chart: one panel per operation class, on a shared logarithmic scale.

use std::collections::HashSet;

use maud::{Markup, html};

use super::data::{OutcomeKind, Run};
use super::format::{counted, span};
use super::scale::{self, LEFT, RIGHT, TimeScale};
use crate::history::{Micros, Operation};

/// Maximum panels in the latency and availability charts. The busiest classes take priority.
const MAX_CLASSES: usize = 16;
/// Classes with fewer operations are too sparse to plot.
pub(super) const MIN_OPERATIONS: usize = 5;
const PANEL_HEIGHT: f64 = 104.0;
const PANEL_SPACING: f64 = 12.0;

/// Bounds of the latency axis as powers of ten: 100 µs to 1000 s.
const MIN_EXPONENT: u32 = 2;
const MAX_EXPONENT: u32 = 9;

pub(super) fn render(run: &Run) -> Markup {
    if run.operations.is_empty() {
        return html! {};
    }
    let ((classes, omitted), powers, time) = (classes(run), powers(run), TimeScale::new(run));
    #[expect(clippy::cast_precision_loss, reason = "few panels")]
    let top = |index: usize| 6.0 + index as f64 * (PANEL_HEIGHT + PANEL_SPACING);
    let bottom = top(classes.len()) - PANEL_SPACING;
    let total = classes.iter().map(|(_, operations)| operations.len()).sum();
    let mut drawn = 0;
    let panels = html! {
        (scale::time_axis(time, 6.0, bottom))
        @for (index, (class, operations)) in classes.iter().enumerate() {
            @let panel = Panel { top: top(index), powers, time };
            (scale::backdrop(run, panel.top, panel.top + PANEL_HEIGHT))
            (panel.frame(class))
            @for kind in OutcomeKind::ALL {
                (marks(kind, panel.points(kind, operations).inspect(|_| drawn += 1)))
            }
        }
    };
    html! {
        section #latency {
            h2 { "Latency" }
            p.legend {
                @for kind in OutcomeKind::ALL {
                    span { svg viewBox="0 0 10 10" { (marks(kind, [(5.0, 5.0)])) } (kind.name()) }
                }
                span { i.shade {} "fault active" }
            }
            (scale::chart("latency over time", bottom + 20.0, &panels))
            p.note {
                (counted(drawn, "mark")) " for " (counted(total, "operation"))
                ", plotted by completion time. Overlapping marks are drawn once."
                (omitted_note(omitted))
            }
        }
    }
}

/// Returns the classes to plot and the number omitted.
pub(super) fn classes(run: &Run) -> (Vec<(&str, Vec<&Operation>)>, usize) {
    let mut classes = run.group_by(|operation| &operation.class);
    let total = classes.len();
    if classes.iter().any(|(_, operations)| operations.len() >= MIN_OPERATIONS) {
        classes.retain(|(_, operations)| operations.len() >= MIN_OPERATIONS);
    }
    if classes.len() > MAX_CLASSES {
        classes.sort_by_key(|(_, operations)| std::cmp::Reverse(operations.len()));
        classes.truncate(MAX_CLASSES);
    }
    let omitted = total - classes.len();
    (classes, omitted)
}

pub(super) fn omitted_note(omitted: usize) -> String {
    match omitted {
        0 => String::new(),
        _ => format!(
            " Omitted: {} with few operations; see the table.",
            if omitted == 1 { "1 class".to_owned() } else { format!("{omitted} classes") }
        ),
    }
}

fn latency(operation: &Operation) -> Micros {
    operation.end.saturating_sub(operation.start)
}

/// Returns the powers of ten that bound all latencies in the run.
fn powers(run: &Run) -> (u32, u32) {
    let power = |micros: Micros| micros.max(1).ilog10();
    let min = run.operations.iter().map(latency).min().unwrap_or(1);
    let max = run.operations.iter().map(latency).max().unwrap_or(1);
    let low = power(min).clamp(MIN_EXPONENT, MAX_EXPONENT - 2);
    (low, (power(max) + 1).clamp(low + 2, MAX_EXPONENT))
}

struct Panel {
    top: f64,
    powers: (u32, u32),
    time: TimeScale,
}

impl Panel {
    #[expect(clippy::cast_precision_loss, reason = "chart coordinate")]
    fn y(&self, micros: Micros) -> f64 {
        let (low, high) = (f64::from(self.powers.0), f64::from(self.powers.1));
        let fraction = (((micros.max(1)) as f64).log10() - low) / (high - low);
        self.top + PANEL_HEIGHT * (1.0 - fraction.clamp(0.0, 1.0))
    }

    fn frame(&self, class: &str) -> Markup {
        let (low, high) = self.powers;
        html! {
            (scale::lane_name(class, self.top + 11.0))
            (scale::rect("frame", [LEFT, self.top, RIGHT - LEFT, PANEL_HEIGHT], ""))
            // The class name replaces the top tick label.
            @for power in (low..high).step_by(if high - low > 5 { 2 } else { 1 }) {
                @let micros = 10_u64.pow(power);
                @let label = span(micros).replace(".00", "");
                (scale::text("tick", (LEFT - 6.0, self.y(micros) + 3.0), "end", &label))
                (scale::grid_line(self.y(micros)))
            }
        }
    }

    /// Returns the positions of the operations with outcome `kind`, omitting overlapping ones.
    #[expect(clippy::cast_possible_truncation, reason = "chart coordinate")]
    fn points(&self, kind: OutcomeKind, ops: &[&Operation]) -> impl Iterator<Item = (f64, f64)> {
        let mut seen = HashSet::new();
        ops.iter()
            .filter(move |op| OutcomeKind::from_outcome(&op.outcome) == kind)
            .map(|op| (self.time.x(op.end), self.y(latency(op))))
            .filter(move |(x, y)| seen.insert(((x / 1.5) as i32, (y / 1.5) as i32)))
    }
}

/// Draws a dot, triangle or cross at each point.
fn marks(kind: OutcomeKind, points: impl IntoIterator<Item = (f64, f64)>) -> Markup {
    let shapes = points.into_iter().map(|(x, y)| match kind {
        OutcomeKind::Done => format!("M{x:.1} {y:.1}h.01"),
        OutcomeKind::Rejected => format!("M{:.1} {:.1}h6l-3 -5.4z", x - 3.0, y + 2.0),
        OutcomeKind::Unknown => format!("M{:.1} {:.1}l5 5m0 -5l-5 5", x - 2.5, y - 2.5),
    });
    html! { path.mark.(kind.name()) d=(shapes.collect::<String>()) {} }
}
