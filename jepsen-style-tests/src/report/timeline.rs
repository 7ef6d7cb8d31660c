//! Timeline of the run's phases, faults and operations, with one lane per client.

use super::data::{OutcomeKind, Run};
use super::markup::{Markup, Text, brief, count, counted, cut, moment, span};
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

pub(super) fn write(out: &mut Markup, run: &Run) {
    out.put(format_args!("<section id=\"timeline\"><h2>Timeline</h2>"));
    if run.operations.is_empty() && run.faults.is_empty() {
        out.put(format_args!("<p class=\"none\">Nothing was recorded.</p></section>\n"));
        return;
    }
    let flagged = run.flagged();
    let (lanes, omitted) = lanes(run, &flagged);
    let rows = fault_rows(&run.faults, run.end);
    let row_count = rows.iter().max().map_or(0, |row| row + 1);
    let (faults_top, lanes_top) =
        (PHASES_HEIGHT + 4.0, PHASES_HEIGHT + 12.0 + height(row_count, FAULT_HEIGHT));
    let bottom = lanes_top + height(lanes.len(), LANE_HEIGHT) + 2.0;
    legend(out);
    scale::open(out, bottom + 20.0, "operations and faults over time");
    let time = TimeScale::new(run);
    phases(out, run, bottom);
    scale::time_axis(out, time, PHASES_HEIGHT, bottom);
    scale::backdrop(out, run, lanes_top - 4.0, bottom);
    if row_count > 0 {
        scale::lane_name(out, "faults", faults_top + 12.0);
    }
    for (event, row) in run.faults.iter().zip(rows) {
        fault(out, run, event, faults_top + height(row, FAULT_HEIGHT));
    }
    let mut drawn = 0;
    for (index, (client, operations)) in lanes.iter().enumerate() {
        drawn += lane(out, time, (client, operations), lanes_top + height(index, LANE_HEIGHT));
        marks(out, time, operations, (&flagged, lanes_top + height(index, LANE_HEIGHT)));
    }
    scale::close(out);
    let operations: usize = lanes.iter().map(|(_, operations)| operations.len()).sum();
    note(out, time, (operations, drawn), omitted);
    out.put(format_args!("</section>\n"));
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

fn phases(out: &mut Markup, run: &Run, bottom: f64) {
    let time = TimeScale::new(run);
    let parts = match run.record.healed {
        Some(healed) => vec![("run", 0, healed), ("healed: recovery and finish", healed, run.end)],
        None => vec![("run (some faults were not healed)", 0, run.end)],
    };
    for (index, (name, from, to)) in parts.into_iter().enumerate() {
        let (x, width) = (time.x(from), time.x(to) - time.x(from));
        let anchor_left = x + 5.0 < RIGHT - 170.0;
        let (at, anchor) = if anchor_left { (x + 6.0, "start") } else { (x - 5.0, "end") };
        out.put(format_args!(
            "<rect class=\"phase p{index}\" x=\"{x:.1}\" y=\"2\" width=\"{width:.1}\" \
             height=\"16\"><title>{name}: {} to {}</title></rect>\
             <text class=\"phase\" x=\"{at:.1}\" y=\"14\" text-anchor=\"{anchor}\">{name}</text>",
            moment(from),
            moment(to),
        ));
    }
    if let Some(healed) = run.record.healed {
        let x = time.x(healed);
        out.put(format_args!("<path class=\"healed\" d=\"M{x:.1} 2V{bottom:.1}\"/>"));
    }
}

/// Draws a fault's band: a ramp while installing, solid while active, hatched while healing.
fn fault(out: &mut Markup, run: &Run, event: &FaultEvent, y: f64) {
    let time = TimeScale::new(run);
    let name = cut(&event.fault.to_string(), MAX_LABEL_CHARS);
    let start = time.x(event.installing);
    out.put(format_args!("<g class=\"fault\"><title>{}</title>", Text(&fault_tooltip(event))));
    let box_height = FAULT_HEIGHT - 3.0;
    if let Some(installed) = event.installed {
        let (full, healing) = (time.x(installed), time.x(event.healing.unwrap_or(run.end)));
        let end = time.x(scale::fault_end(event, run.end)).max(start + 2.0);
        let low = y + box_height;
        out.put(format_args!(
            "<path class=\"band\" d=\"M{start:.1} {low:.1}L{full:.1} {y:.1}H{:.1}V{low:.1}Z\"/>",
            healing.max(full + 1.0),
        ));
        if event.healing.is_some() && end > healing {
            out.put(format_args!(
                "<rect class=\"healing\" x=\"{healing:.1}\" y=\"{y:.1}\" width=\"{:.1}\" \
                 height=\"{box_height}\"/>",
                end - healing
            ));
        }
        out.put(format_args!(
            "<path class=\"edge\" d=\"M{full:.1} {y:.1}V{low:.1}M{end:.1} {y:.1}V{low:.1}\"/>"
        ));
    }
    let failed = if event.failure.is_some() { "✖ " } else { "" };
    let anchor_left = start < RIGHT - 200.0;
    let (at, anchor) = if anchor_left { (start + 4.0, "start") } else { (start - 4.0, "end") };
    out.put(format_args!(
        "<text class=\"{}\" x=\"{at:.1}\" y=\"{:.1}\" text-anchor=\"{anchor}\">{failed}{}</text></g>",
        if event.failure.is_some() { "label failed" } else { "label" },
        y + 11.0,
        Text(&name),
    ));
}

fn fault_tooltip(event: &FaultEvent) -> String {
    let at = |time: Option<Micros>| time.map_or_else(|| "never".to_owned(), moment);
    let mut text = format!(
        "{}\ninstalling {}, in effect {}, healing {}, healed {}",
        event.fault,
        moment(event.installing),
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

/// Draws a lane and returns the number of bars.
fn lane(
    out: &mut Markup,
    time: TimeScale,
    (client, operations): (&str, &[&Operation]),
    y: f64,
) -> usize {
    scale::lane_name(out, client, y + LANE_HEIGHT - 4.0);
    out.put(format_args!(
        "<path class=\"grid\" d=\"M{LEFT} {:.1}H{RIGHT}\"/>",
        y + LANE_HEIGHT - 0.5
    ));
    let bars = bars(time, operations);
    for bar in &bars {
        let (mut x, mut to) =
            (LEFT + height(bar.columns.0, 1.0), LEFT + height(bar.columns.1 + 1, 1.0));
        if let [only] = bar.operations[..] {
            (x, to) = (time.x(only.start).max(x), time.x(only.end).min(to));
        }
        out.put(format_args!(
            "<rect class=\"{}\" x=\"{x:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{:.1}\">\
             <title>{}</title></rect>",
            bar.kind.name(),
            y + 2.0,
            (to - x).max(1.2),
            LANE_HEIGHT - 4.0,
            Text(&bar_tooltip(bar)),
        ));
    }
    bars.len()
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
            moment(first.start),
            moment(last.end),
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
        cut(&brief(&operation.call), 200),
        cut(&super::verdicts::outcome(&operation.outcome), 200),
        moment(operation.start),
        moment(operation.end),
        span(operation.end.saturating_sub(operation.start)),
    )
}

/// Marks the operations that a checker flagged.
fn marks(
    out: &mut Markup,
    time: TimeScale,
    operations: &[&Operation],
    (flagged, y): (&[u64], f64),
) {
    for operation in operations.iter().filter(|o| flagged.binary_search(&o.id).is_ok()) {
        let x = time.x(operation.start);
        out.put(format_args!(
            "<path class=\"named\" d=\"M{:.1} {:.1}h8l-4 6z\"><title>{}</title></path>",
            x - 4.0,
            y - 2.0,
            Text(&operation_tooltip(operation)),
        ));
    }
}

fn legend(out: &mut Markup) {
    out.put(format_args!(
        "<p class=\"legend\"><span><i class=\"done\"></i>done</span>\
         <span><i class=\"rejected\"></i>rejected: no effect</span>\
         <span><i class=\"unknown\"></i>unknown: may have taken effect</span>\
         <span><i class=\"band\"></i>fault in effect</span>\
         <span><i class=\"healing\"></i>being healed</span>\
         <span><i class=\"healed\"></i>all healed</span>\
         <span><b class=\"named\">▼</b>flagged by a checker</span></p>"
    ));
}

fn note(out: &mut Markup, time: TimeScale, (operations, bars): (usize, usize), omitted: usize) {
    out.put(format_args!(
        "<p class=\"note\">{} drawn as {}; each column covers {}. Operations in one column \
         are merged and colored by the worst outcome. Hover for details.",
        counted(operations, "operation"),
        counted(bars, "bar"),
        span(time.column_micros()),
    ));
    if omitted > 0 {
        out.put(format_args!(" {} more clients are omitted.", count(omitted)));
    }
    out.put(format_args!("</p>"));
}
