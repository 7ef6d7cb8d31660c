//! Tables that compare measurements with their targets.

use std::time::Duration;

use crate::output;

pub(crate) struct Row {
    label: &'static str,
    unit: &'static str,
    measured: f64,
    target: Option<f64>,
}

/// Creates a row. `target` is an upper bound; a row without one is informational.
pub(crate) fn row(
    label: &'static str,
    unit: &'static str,
    measured: f64,
    target: Option<f64>,
) -> Row {
    Row { label, unit, measured, target }
}

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Prints a table that shows whether each target is met.
pub(crate) fn print(title: &str, rows: Vec<Row>) {
    let cells = rows.into_iter().map(|row| {
        let status = match row.target {
            None => "",
            Some(target) if row.measured <= target => "met",
            Some(_) => "missed",
        };
        let number =
            |number: f64| if number.is_nan() { "-".to_owned() } else { format!("{number:.1}") };
        vec![
            format!("{}{}{}", row.label, if row.unit.is_empty() { "" } else { ", " }, row.unit),
            number(row.measured),
            row.target.map(|target| format!("≤ {}", number(target))).unwrap_or_default(),
            status.to_owned(),
        ]
    });
    output::table(&[title, "measured", "target", ""], &cells.collect::<Vec<_>>());
}
