//! Collapsible log sections, one per process.

use maud::{Markup, html};
use serde_json::{Map, Value};

use super::data::{Log, Run};
use super::format::{brief, bytes, counted};

pub(super) fn render(run: &Run) -> Markup {
    if run.logs.is_empty() {
        return html! { p.none { "No logs were recorded." } };
    }
    html! {
        p.search {
            label { "Filter lines " input #search type="search" placeholder="ERROR"; }
            " " span #found {}
        }
        @for log in &run.logs { details.log { (render_log(log)) } }
    }
}

fn render_log(log: &Log) -> Markup {
    let lines: Vec<String> = log.text.lines().map(format_line).collect();
    let errors = lines.iter().filter(|line| level(line) == Some("error")).count();
    html! {
        summary {
            (log.node) " "
            small {
                (bytes(log.size))
                @if log.skipped > 0 { ", first " (bytes(log.skipped)) " omitted" }
                @if errors > 0 { ", " (counted(errors, "error")) }
            }
        }
        @if lines.is_empty() {
            p.none { "The log is empty." }
        } @else {
            pre { @for line in &lines { span class=[level(line)] { (line) "\n" } } }
        }
    }
}

/// Converts a JSON log line to the terminal format.
fn format_line(line: &str) -> String {
    let fields = serde_json::from_str::<Map<String, Value>>(line).ok();
    let formatted = fields.and_then(|mut fields| {
        let mut take = |name: &str| fields.shift_remove(name).filter(Value::is_string);
        let (time, level, target) = (take("timestamp")?, take("level")?, take("target")?);
        let message = take("message").unwrap_or_default();
        let (time, level) = (brief(&time), brief(&level));
        let rest = if fields.is_empty() { String::new() } else { brief(&Value::Object(fields)) };
        Some(format!("{time} {level:>5} {}: {} {rest}", brief(&target), brief(&message)))
    });
    formatted.map_or_else(|| strip_ansi(line), |formatted| formatted.trim_end().to_owned())
}

/// Returns the CSS class for a line.
fn level(line: &str) -> Option<&'static str> {
    let start = &line[..line.floor_char_boundary(80)];
    let has_word = |word: &str| start.split(|c: char| !c.is_alphabetic()).any(|part| part == word);
    if has_word("ERROR") || line.contains("panicked at") || has_word("critical") {
        Some("error")
    } else if has_word("WARN") || has_word("warning") {
        Some("warn")
    } else {
        None
    }
}

/// Removes ANSI color codes.
fn strip_ansi(line: &str) -> String {
    let mut plain = String::with_capacity(line.len());
    let mut rest = line;
    while let Some((before, after)) = rest.split_once("\u{1b}[") {
        plain.push_str(before);
        let end = after.find(|c: char| c.is_ascii_alphabetic()).map_or(after.len(), |end| end + 1);
        rest = &after[end..];
    }
    plain.push_str(rest);
    plain
}
