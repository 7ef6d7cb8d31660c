//! Latency chart: one panel per operation class, on a shared logarithmic scale.

use std::collections::HashSet;
use std::fmt::Write as _;

use super::data::{OutcomeKind, Run};
use super::markup::{Markup, counted, span};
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

pub(super) fn write(out: &mut Markup, run: &Run) {
    if run.operations.is_empty() {
        return;
    }
    let (classes, omitted) = classes(run);
    out.put(format_args!(
        "<section id=\"latency\"><h2>Latency</h2><p class=\"legend\">\
         <span><svg viewBox=\"0 0 10 10\"><path class=\"mark done\" d=\"M5 5h.01\"/></svg>done</span>\
         <span><svg viewBox=\"0 0 10 10\"><path class=\"mark rejected\" d=\"M1 8h8l-4 -7z\"/></svg>\
         rejected</span>\
         <span><svg viewBox=\"0 0 10 10\"><path class=\"mark unknown\" d=\"M2 2l6 6m0 -6l-6 6\"/></svg>\
         unknown</span>\
         <span><i class=\"shade\"></i>fault active</span></p>"
    ));
    let powers = powers(run);
    #[expect(clippy::cast_precision_loss, reason = "few panels")]
    let top = |index: usize| 6.0 + index as f64 * (PANEL_HEIGHT + PANEL_SPACING);
    let bottom = top(classes.len()) - PANEL_SPACING;
    scale::open(out, bottom + 20.0, "latency over time");
    let mut drawn = 0;
    let time = TimeScale::new(run);
    scale::time_axis(out, time, 6.0, bottom);
    for (index, (class, operations)) in classes.iter().enumerate() {
        scale::backdrop(out, run, top(index), top(index) + PANEL_HEIGHT);
        let panel = Panel { top: top(index), powers, time };
        panel.frame(out, class);
        drawn += panel.marks(out, operations);
    }
    scale::close(out);
    let total: usize = classes.iter().map(|(_, operations)| operations.len()).sum();
    out.put(format_args!(
        "<p class=\"note\">{} for {}, plotted by completion time. Overlapping marks are \
         drawn once.{}</p></section>\n",
        counted(drawn, "mark"),
        counted(total, "operation"),
        omitted_note(omitted),
    ));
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

    fn frame(&self, out: &mut Markup, class: &str) {
        scale::lane_name(out, class, self.top + 11.0);
        out.put(format_args!(
            "<rect class=\"frame\" x=\"{LEFT}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{PANEL_HEIGHT}\"/>",
            self.top,
            RIGHT - LEFT
        ));
        let step = if self.powers.1 - self.powers.0 > 5 { 2 } else { 1 };
        for power in (self.powers.0..=self.powers.1).step_by(step) {
            let micros = 10_u64.pow(power);
            let y = self.y(micros);
            let label = span(micros).replace(".00", "");
            // The class name replaces the top tick label.
            if power < self.powers.1 {
                out.put(format_args!(
                    "<text class=\"tick\" x=\"{:.0}\" y=\"{:.1}\" text-anchor=\"end\">{label}</text>",
                    LEFT - 6.0,
                    y + 3.0
                ));
            }
            out.put(format_args!("<path class=\"grid\" d=\"M{LEFT} {y:.1}H{RIGHT}\"/>"));
        }
    }

    /// Draws one path per outcome and returns the number of marks.
    fn marks(&self, out: &mut Markup, operations: &[&Operation]) -> usize {
        let mut drawn = 0;
        for kind in OutcomeKind::ALL {
            let mut seen = HashSet::new();
            let mut path = String::new();
            for operation in
                operations.iter().filter(|o| OutcomeKind::from_outcome(&o.outcome) == kind)
            {
                let (x, y) = (self.time.x(operation.end), self.y(latency(operation)));
                #[expect(clippy::cast_possible_truncation, reason = "chart coordinate")]
                let cell = ((x / 1.5) as i32, (y / 1.5) as i32);
                if seen.insert(cell) {
                    mark(&mut path, kind, (x, y));
                    drawn += 1;
                }
            }
            if !path.is_empty() {
                out.put(format_args!("<path class=\"mark {}\" d=\"{path}\"/>", kind.name()));
            }
        }
        drawn
    }
}

fn mark(path: &mut String, kind: OutcomeKind, (x, y): (f64, f64)) {
    let result = match kind {
        OutcomeKind::Done => write!(path, "M{x:.1} {y:.1}h.01"),
        OutcomeKind::Rejected => write!(path, "M{:.1} {:.1}h6l-3 -5.4z", x - 3.0, y + 2.0),
        OutcomeKind::Unknown => write!(path, "M{:.1} {:.1}l5 5m0 -5l-5 5", x - 2.5, y - 2.5),
    };
    result.expect("invariant: writing to a String cannot fail");
}
