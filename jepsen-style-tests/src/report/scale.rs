//! Scales and layout shared by the time charts.

use super::data::Run;
use super::markup::{Markup, Text};
use crate::history::Micros;
use crate::run::FaultEvent;

/// All time charts use the same width and margins, so that they line up.
pub(super) const WIDTH: f64 = 1160.0;
pub(super) const LEFT: f64 = 128.0;
pub(super) const RIGHT: f64 = WIDTH - 12.0;

/// Mapping from run time to x coordinates.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeScale {
    end: Micros,
}

impl TimeScale {
    pub(super) fn new(run: &Run) -> Self {
        Self { end: run.end }
    }

    #[expect(clippy::cast_precision_loss, reason = "chart coordinate")]
    pub(super) fn x(self, at: Micros) -> f64 {
        LEFT + (RIGHT - LEFT) * (at.min(self.end) as f64 / self.end as f64)
    }

    /// Returns the zero-based pixel column.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 0 and the chart width"
    )]
    pub(super) fn column(self, at: Micros) -> usize {
        (self.x(at) - LEFT).floor() as usize
    }

    /// Returns the number of columns.
    pub(super) fn columns(self) -> usize {
        self.column(self.end) + 1
    }

    /// Returns the duration of one column.
    pub(super) fn column_micros(self) -> Micros {
        self.end / self.columns() as Micros
    }

    /// Returns a round interval that yields about `max_ticks` ticks.
    fn step(self, max_ticks: Micros) -> Micros {
        nice_step(self.end / max_ticks.max(1))
    }
}

/// Rounds up to the next of 1, 2, 5, 10, 20 and so on.
pub(super) fn nice_step(at_least: Micros) -> Micros {
    let mut power = 1;
    loop {
        for factor in [1, 2, 5] {
            if factor * power >= at_least {
                return factor * power;
            }
        }
        power *= 10;
    }
}

/// Opens an SVG chart.
pub(super) fn open(out: &mut Markup, height: f64, name: &str) {
    out.put(format_args!(
        "<svg class=\"plot\" viewBox=\"0 0 {WIDTH} {height:.0}\" role=\"img\" aria-label=\"{}\">",
        Text(name)
    ));
}

pub(super) fn close(out: &mut Markup) {
    out.put(format_args!("</svg>\n"));
}

/// Draws the time axis, with grid lines from `top` to `bottom` and labels below.
pub(super) fn time_axis(out: &mut Markup, scale: TimeScale, top: f64, bottom: f64) {
    let step = scale.step(12);
    let decimals = if step >= 1_000_000 { 0 } else { 2 };
    let mut at = 0;
    while at <= scale.end {
        let x = scale.x(at);
        #[expect(clippy::cast_precision_loss, reason = "display only")]
        let seconds = at as f64 / 1e6;
        out.put(format_args!(
            "<path class=\"grid\" d=\"M{x:.1} {top:.1}V{bottom:.1}\"/>\
             <text class=\"tick\" x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">\
             {seconds:.decimals$} s</text>",
            bottom + 13.0
        ));
        at += step;
    }
}

/// Draws faults as background bands, and a line at the time all were healed.
pub(super) fn backdrop(out: &mut Markup, run: &Run, top: f64, bottom: f64) {
    let scale = TimeScale::new(run);
    for event in run.faults.iter().filter(|event| event.installed.is_some()) {
        let (from, to) = (scale.x(event.installing), scale.x(fault_end(event, run.end)));
        out.put(format_args!(
            "<rect class=\"shade\" x=\"{from:.1}\" y=\"{top:.1}\" width=\"{:.1}\" \
             height=\"{:.1}\"><title>{}</title></rect>",
            (to - from).max(1.0),
            bottom - top,
            Text(&event.fault.to_string()),
        ));
    }
    if let Some(healed) = run.record.healed {
        let x = scale.x(healed);
        out.put(format_args!("<path class=\"healed\" d=\"M{x:.1} {top:.1}V{bottom:.1}\"/>"));
    }
}

/// Returns when a fault was healed, or `end` if it never was.
pub(super) fn fault_end(event: &FaultEvent, end: Micros) -> Micros {
    event.healed.unwrap_or(end)
}

/// Draws the name of a lane or panel in the left margin.
pub(super) fn lane_name(out: &mut Markup, name: &str, y: f64) {
    out.put(format_args!(
        "<text class=\"lane\" x=\"{:.0}\" y=\"{y:.1}\" text-anchor=\"end\">{}<title>{}</title></text>",
        LEFT - 8.0,
        Text(&super::markup::cut(name, 20)),
        Text(name),
    ));
}
