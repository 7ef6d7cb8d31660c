//! Scales and layout shared by the time charts.

use std::time::Duration;

use maud::{Markup, html};

use super::data::Run;
use super::format::truncate;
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

/// Wraps `content` in an SVG chart.
pub(super) fn chart(name: &str, height: f64, content: &Markup) -> Markup {
    let view_box = format!("0 0 {WIDTH} {height:.0}");
    html! { svg.plot viewBox=(view_box) role="img" aria-label=(name) { (content) } }
}

fn px(coordinate: f64) -> String {
    format!("{coordinate:.1}")
}

/// Draws a rectangle, with a tooltip unless that is empty.
pub(super) fn rect(class: &str, [x, y, width, height]: [f64; 4], tooltip: &str) -> Markup {
    html! {
        rect class=(class) x=(px(x)) y=(px(y)) width=(px(width)) height=(px(height)) {
            @if !tooltip.is_empty() { title { (tooltip) } }
        }
    }
}

/// Draws text whose `anchor` (`start`, `middle` or `end`) is at the given point.
pub(super) fn text(class: &str, (x, y): (f64, f64), anchor: &str, content: &str) -> Markup {
    html! { text class=(class) x=(px(x)) y=(px(y)) text-anchor=(anchor) { (content) } }
}

/// Draws a horizontal grid line.
pub(super) fn grid_line(y: f64) -> Markup {
    html! { path.grid d=(format!("M{LEFT} {y:.1}H{RIGHT}")) {} }
}

pub(super) fn vertical_line(class: &str, x: f64, top: f64, bottom: f64) -> Markup {
    html! { path class=(class) d=(format!("M{x:.1} {top:.1}V{bottom:.1}")) {} }
}

/// Draws the time axis, with grid lines from `top` to `bottom` and labels below.
pub(super) fn time_axis(scale: TimeScale, top: f64, bottom: f64) -> Markup {
    let step = scale.step(12);
    let decimals = if step >= 1_000_000 { 0 } else { 2 };
    html! {
        @for at in (0..=scale.end / step).map(|index| index * step) {
            @let label = format!("{:.decimals$} s", Duration::from_micros(at).as_secs_f64());
            (vertical_line("grid", scale.x(at), top, bottom))
            (text("tick", (scale.x(at), bottom + 13.0), "middle", &label))
        }
    }
}

/// Draws faults as background bands, and a line at the time all were healed.
pub(super) fn backdrop(run: &Run, top: f64, bottom: f64) -> Markup {
    let scale = TimeScale::new(run);
    html! {
        @for event in run.faults.iter().filter(|event| event.installed.is_some()) {
            @let x = scale.x(event.installing);
            @let width = (scale.x(fault_end(event, run.end)) - x).max(1.0);
            (rect("shade", [x, top, width, bottom - top], &event.fault.to_string()))
        }
        @if let Some(at) = run.record.healed { (vertical_line("healed", scale.x(at), top, bottom)) }
    }
}

/// Returns when a fault was healed, or `end` if it never was.
pub(super) fn fault_end(event: &FaultEvent, end: Micros) -> Micros {
    event.healed.unwrap_or(end)
}

/// Draws the name of a lane or panel in the left margin.
pub(super) fn lane_name(name: &str, y: f64) -> Markup {
    html! { g { title { (name) } (text("lane", (LEFT - 8.0, y), "end", &truncate(name, 20))) } }
}
