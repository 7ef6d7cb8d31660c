//! Timeline of the run's phases, faults and operations, with one lane per client.

use maud::{Markup, html};

use super::data::{OutcomeKind, Run};
use super::format::{brief, count, counted, span, timestamp, truncate};
use super::scale::{self, LEFT, RIGHT, TimeScale};
use crate::history::{Micros, Operation};
use crate::run::FaultEvent;

/// More lanes would be too thin to see.
const MAX_LANES: usize = 64;
const PHASES_HEIGHT: f64 = 22.0;
const FAULT_HEIGHT: f64 = 17.0;
const LANE_HEIGHT: f64 = 15.0;
const MAX_LABEL_CHARS: usize = 46;
const CHAR_WIDTH: f64 = 5.6;

pub(super) fn render(run: &Run) -> Markup {
    if run.operations.is_empty() && run.faults.is_empty() {
        return html! { p.none { "Nothing was recorded." } };
    }
    let flagged = run.flagged();
    let (lanes, omitted) = lanes(run, &flagged);
    let rows = fault_rows(&run.faults, run.end);
    let row_count = rows.iter().max().map_or(0, |row| row + 1);
    let (faults_top, lanes_top) =
        (PHASES_HEIGHT + 4.0, PHASES_HEIGHT + 12.0 + height(row_count, FAULT_HEIGHT));
    let bottom = lanes_top + height(lanes.len(), LANE_HEIGHT) + 2.0;
    let time = TimeScale::new(run);
    let bars: Vec<_> = lanes.iter().map(|(_, operations)| bars(time, operations)).collect();
    html! {
        p.legend {
            span { i.done {} "done" }
            span { i.rejected {} "rejected: no effect" }
            span { i.unknown {} "unknown: may have taken effect" }
            span { i.band {} "fault in effect" }
            span { i.healing {} "being healed" }
            span { i.healed {} "all healed" }
            span { b.flagged { "▼" } "flagged by a checker" }
        }
        (scale::chart("operations and faults over time", bottom + 20.0, &html! {
            (phases(run, bottom))
            (scale::time_axis(time, PHASES_HEIGHT, bottom))
            (scale::backdrop(run, lanes_top - 4.0, bottom))
            @if row_count > 0 { (scale::lane_name("faults", faults_top + 12.0)) }
            @for (event, row) in run.faults.iter().zip(rows) {
                g.fault { (fault(run, event, faults_top + height(row, FAULT_HEIGHT))) }
            }
            @for (index, (client, operations)) in lanes.iter().enumerate() {
                @let y = lanes_top + height(index, LANE_HEIGHT);
                (scale::lane_name(client, y + LANE_HEIGHT - 4.0))
                (scale::grid_line(y + LANE_HEIGHT - 0.5))
                @for bar in &bars[index] { (draw_bar(time, bar, y)) }
                @for op in operations.iter().filter(|op| flagged.binary_search(&op.id).is_ok()) {
                    @let arrow = format!("M{:.1} {:.1}h8l-4 6z", time.x(op.start) - 4.0, y - 2.0);
                    path.flagged d=(arrow) { title { (operation_tooltip(op)) } }
                }
            }
        }))
        p.note {
            (counted(lanes.iter().map(|(_, operations)| operations.len()).sum(), "operation"))
            " drawn as " (counted(bars.iter().map(Vec::len).sum(), "bar"))
            "; each column covers " (span(time.column_micros())) ". Operations in one column are "
            "merged and colored by the worst outcome. Hover for details."
            @if omitted > 0 { " " (count(omitted)) " more clients are omitted." }
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "few rows")]
fn height(rows: usize, row_height: f64) -> f64 {
    rows as f64 * row_height
}

type Lane<'a> = (&'a str, Vec<&'a Operation>);

/// Returns the lanes to draw and the number omitted. Lanes with flagged operations take priority.
fn lanes<'a>(run: &'a Run, flagged: &[u64]) -> (Vec<Lane<'a>>, usize) {
    let mut lanes = run.group_by(|operation| &operation.client);
    let total = lanes.len();
    if total > MAX_LANES {
        let is_flagged = |operation: &&Operation| flagged.binary_search(&operation.id).is_ok();
        lanes.sort_by_key(|(_, operations)| !operations.iter().any(is_flagged));
        lanes.truncate(MAX_LANES);
    }
    let omitted = total - lanes.len();
    (lanes, omitted)
}

/// Assigns each fault to the first row that is free at its start.
pub(super) fn fault_rows(faults: &[FaultEvent], end: Micros) -> Vec<usize> {
    let mut order: Vec<usize> = (0..faults.len()).collect();
    order.sort_by_key(|index| faults[*index].installing);
    let mut rows = vec![0; faults.len()];
    let mut free_from: Vec<Micros> = Vec::new();
    for index in order {
        let event = &faults[index];
        let row = free_from.iter().position(|free| *free <= event.installing);
        let row = row.unwrap_or_else(|| {
            free_from.push(0);
            free_from.len() - 1
        });
        // Reserve space for the label even if the fault is short.
        free_from[row] =
            scale::fault_end(event, end).max(event.installing + label_micros(event, end));
        rows[index] = row;
    }
    rows
}

/// Returns the time span that a fault's label covers.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "chart coordinate"
)]
fn label_micros(event: &FaultEvent, end: Micros) -> Micros {
    let chars = event.fault.to_string().chars().count().min(MAX_LABEL_CHARS) + 2;
    (chars as f64 * CHAR_WIDTH / (RIGHT - LEFT) * end as f64) as Micros
}

fn phases(run: &Run, bottom: f64) -> Markup {
    let time = TimeScale::new(run);
    let parts = match run.record.healed {
        Some(healed) => vec![("run", 0, healed), ("healed: recovery and finish", healed, run.end)],
        None => vec![("run (some faults were not healed)", 0, run.end)],
    };
    html! {
        @for (index, (name, from, to)) in parts.into_iter().enumerate() {
            @let x = time.x(from);
            @let tooltip = format!("{name}: {} to {}", timestamp(from), timestamp(to));
            (scale::rect(&format!("phase p{index}"), [x, 2.0, time.x(to) - x, 16.0], &tooltip))
            (label("phase", x, 14.0, name))
            @if index > 0 { (scale::vertical_line("healed", x, 2.0, bottom)) }
        }
    }
}

/// Draws text to the right of `x`, or to the left if `x` is near the edge.
fn label(class: &str, x: f64, y: f64, text: &str) -> Markup {
    let (x, anchor) = if x < RIGHT - 200.0 { (x + 4.0, "start") } else { (x - 4.0, "end") };
    scale::text(class, (x, y), anchor, text)
}

/// Draws a fault's band: a ramp while installing, solid while active, hatched while healing.
fn fault(run: &Run, event: &FaultEvent, y: f64) -> Markup {
    let time = TimeScale::new(run);
    let name = truncate(&event.fault.to_string(), MAX_LABEL_CHARS);
    let (start, healing) = (time.x(event.installing), time.x(event.healing.unwrap_or(run.end)));
    let end = time.x(scale::fault_end(event, run.end)).max(start + 2.0);
    let low = y + FAULT_HEIGHT - 3.0;
    html! {
        title { (fault_tooltip(event)) }
        @if let Some(full) = event.installed.map(|at| time.x(at)) {
            @let right = healing.max(full + 1.0);
            path.band d=(format!("M{start:.1} {low:.1}L{full:.1} {y:.1}H{right:.1}V{low:.1}Z")) {}
            @if event.healing.is_some() && end > healing {
                (scale::rect("healing", [healing, y, end - healing, low - y], ""))
            }
            @for x in [full, end] { (scale::vertical_line("edge", x, y, low)) }
        }
        @if event.failure.is_some() {
            (label("label failed", start, y + 11.0, &format!("✖ {name}")))
        } @else {
            (label("label", start, y + 11.0, &name))
        }
    }
}

fn fault_tooltip(event: &FaultEvent) -> String {
    let at = |time: Option<Micros>| time.map_or_else(|| "never".to_owned(), timestamp);
    let mut text = format!(
        "{}\ninstalling {}, in effect {}, healing {}, healed {}",
        event.fault,
        timestamp(event.installing),
        at(event.installed),
        at(event.healing),
        at(event.healed)
    );
    if let Some(failure) = &event.failure {
        text.push_str("\nfailed: ");
        text.push_str(failure);
    }
    text
}

/// Adjacent operations in a lane with the same outcome, merged into one bar.
struct Bar<'a> {
    columns: (usize, usize),
    kind: OutcomeKind,
    /// Operations that start within the bar, including those hidden by a worse outcome.
    operations: Vec<&'a Operation>,
}

/// Merges operations into bars. The worst outcome in each column wins.
fn bars<'a>(time: TimeScale, operations: &[&'a Operation]) -> Vec<Bar<'a>> {
    let mut columns: Vec<Option<OutcomeKind>> = vec![None; time.columns()];
    let mut starts: Vec<Vec<&Operation>> = vec![Vec::new(); time.columns()];
    for operation in operations {
        let kind = OutcomeKind::from_outcome(&operation.outcome);
        let (from, to) = (time.column(operation.start), time.column(operation.end));
        starts[from].push(operation);
        for column in &mut columns[from..=to.max(from)] {
            *column = (*column).max(Some(kind));
        }
    }
    let mut bars: Vec<Bar<'_>> = Vec::new();
    for (column, (kind, starting)) in columns.into_iter().zip(starts).enumerate() {
        let Some(kind) = kind else { continue };
        match bars.last_mut() {
            Some(bar) if bar.kind == kind && bar.columns.1 + 1 == column => {
                bar.columns.1 = column;
                bar.operations.extend(starting);
            }
            _ => bars.push(Bar { columns: (column, column), kind, operations: starting }),
        }
    }
    bars
}

fn draw_bar(time: TimeScale, bar: &Bar<'_>, y: f64) -> Markup {
    let [mut x, mut to] = [bar.columns.0, bar.columns.1 + 1].map(|at| LEFT + height(at, 1.0));
    if let [only] = bar.operations[..] {
        (x, to) = (time.x(only.start).max(x), time.x(only.end).min(to));
    }
    let area = [x, y + 2.0, (to - x).max(1.2), LANE_HEIGHT - 4.0];
    scale::rect(bar.kind.name(), area, &bar_tooltip(bar))
}

fn bar_tooltip(bar: &Bar<'_>) -> String {
    match &bar.operations[..] {
        [] => bar.kind.name().to_owned(),
        [only] => operation_tooltip(only),
        [first, .., last] => format!(
            "{} (#{} to #{}), {} to {}; worst outcome: {}",
            counted(bar.operations.len(), "operation"),
            first.id,
            last.id,
            timestamp(first.start),
            timestamp(last.end),
            bar.kind.name(),
        ),
    }
}

/// Formats the tooltip for one operation.
pub(super) fn operation_tooltip(operation: &Operation) -> String {
    format!(
        "#{} {} at {}: {} → {}\n{} to {} ({})",
        operation.id,
        operation.client,
        operation.node,
        truncate(&brief(&operation.call), 200),
        truncate(&super::verdicts::outcome(&operation.outcome), 200),
        timestamp(operation.start),
        timestamp(operation.end),
        span(operation.end.saturating_sub(operation.start)),
    )
}
