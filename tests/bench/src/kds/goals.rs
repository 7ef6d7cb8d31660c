//! Figures beside what is to be reached.

use std::time::Duration;

use crate::output;

pub(crate) struct Row {
    what: &'static str,
    unit: &'static str,
    measured: f64,
    most: Option<f64>,
}

/// `most` is the goal; none: the figure is for comparison.
pub(crate) fn row(what: &'static str, unit: &'static str, measured: f64, most: Option<f64>) -> Row {
    Row { what, unit, measured, most }
}

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Prints a table that says of each goal whether it is met.
pub(crate) fn print(title: &str, rows: Vec<Row>) {
    let shown = rows.into_iter().map(|row| {
        let verdict = match row.most {
            None => "",
            Some(most) if row.measured <= most => "met",
            Some(_) => "missed",
        };
        let number =
            |number: f64| if number.is_nan() { "-".to_owned() } else { format!("{number:.1}") };
        vec![
            format!("{}{}{}", row.what, if row.unit.is_empty() { "" } else { ", " }, row.unit),
            number(row.measured),
            row.most.map(|most| format!("≤ {}", number(most))).unwrap_or_default(),
            verdict.to_owned(),
        ]
    });
    output::table(&[title, "measured", "to reach", ""], &shown.collect::<Vec<_>>());
}
