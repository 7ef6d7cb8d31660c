//! Formatting of values for display.

use serde_json::Value;

use crate::history::Micros;

/// Truncates `text` to `max_chars` characters, including an ellipsis.
pub(super) fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    text.chars().take(max_chars.saturating_sub(1)).chain(['…']).collect()
}

/// Formats a call or response compactly, as in `write key=a value=3`.
pub(super) fn brief(value: &Value) -> String {
    match value {
        Value::Null => "–".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", join(items.iter().map(brief), ", ")),
        Value::Object(fields) => {
            // Serde encodes an enum as `{"is": "write", …}` or `{"write": {…}}`.
            if let Some(Value::String(is)) = fields.get("is") {
                let rest = fields.iter().filter(|(name, _)| *name != "is").map(field);
                return join(std::iter::once(is.clone()).chain(rest), " ");
            }
            match fields.iter().next() {
                Some((name, inner @ Value::Object(_))) if fields.len() == 1 => {
                    format!("{name} {}", brief(inner))
                }
                _ => join(fields.iter().map(field), " "),
            }
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

fn field((name, value): (&String, &Value)) -> String {
    match value {
        Value::Object(_) => format!("{name}=({})", brief(value)),
        _ => format!("{name}={}", brief(value)),
    }
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(separator)
}

/// Formats a time since the start of the run.
pub(super) fn timestamp(at: Micros) -> String {
    format!("{}.{:03} s", at / 1_000_000, at % 1_000_000 / 1000)
}

/// Formats a duration in a suitable unit.
#[expect(clippy::cast_precision_loss, reason = "shown with three digits")]
pub(super) fn span(micros: Micros) -> String {
    let value = micros as f64;
    match micros {
        0..1_000 => format!("{micros} µs"),
        1_000..10_000 => format!("{:.2} ms", value / 1e3),
        10_000..1_000_000 => format!("{:.0} ms", value / 1e3),
        1_000_000..100_000_000 => format!("{:.2} s", value / 1e6),
        _ => format!("{:.0} s", value / 1e6),
    }
}

/// Groups digits with non-breaking spaces, as in `12 345`.
pub(super) fn count(number: usize) -> String {
    let digits = number.to_string();
    let mut grouped = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped.push('\u{202f}');
        }
        grouped.push(digit);
    }
    grouped
}

/// Formats a count with its noun, as in `1 operation` or `2 operations`.
pub(super) fn counted(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Formats a size in a suitable unit.
#[expect(clippy::cast_precision_loss, reason = "shown with two digits")]
pub(super) fn bytes(number: u64) -> String {
    match number {
        0..1024 => format!("{number} B"),
        1024..1_048_576 => format!("{} KiB", number / 1024),
        _ => format!("{:.1} MiB", number as f64 / 1_048_576.0),
    }
}
