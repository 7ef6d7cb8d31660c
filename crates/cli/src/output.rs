//! Terminal output: results on stdout, diagnostics on stderr, and borderless tables.
//!
//! Much of the output comes from proxies, servers or other users, so terminal control characters
//! are always escaped.

use std::io::{self, ErrorKind, IsTerminal as _, Write as _};

use comfy_table::{ContentArrangement, Table, presets};
use higuma_model::{is_unprintable, printable, printable_lines};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::failure::{Exit, Failure};

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Table,
    Yaml,
    Json,
}

/// Output format for resources that can be reapplied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DocumentFormat {
    Table,
    /// A table with labels
    Wide,
    /// TYPE/NAME of each resource
    Name,
    Yaml,
    Json,
    /// YAML in Kuma's Kubernetes format
    Kubernetes,
}

/// Prints text and a newline to stdout.
///
/// # Errors
/// Returns [`Exit::BrokenPipe`] if the reader closed the pipe, so that the command exits quietly.
pub(crate) fn print(text: impl AsRef<str>) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let text = printable_lines(text.as_ref().trim_end_matches('\n'));
    writeln!(stdout, "{text}").and_then(|()| stdout.flush()).map_err(write_failure)
}

/// Writes binary output to stdout.
///
/// # Errors
/// Same as [`print()`].
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(write_failure)
}

fn write_failure(error: io::Error) -> Failure {
    match error.kind() {
        ErrorKind::BrokenPipe => Failure::new(Exit::BrokenPipe, ""),
        _ => Failure::error(format!("failed to write output: {error}")),
    }
}

/// Prints a diagnostic message to stderr.
pub(crate) fn note(text: impl AsRef<str>) {
    // A failure to write to stderr cannot be reported anywhere.
    let text = printable_lines(text.as_ref().trim_end_matches('\n'));
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Returns whether a character must be escaped in JSON that is printed to a terminal.
fn needs_escape(c: char) -> bool {
    c != '\n' && is_unprintable(c)
}

/// Escapes the control characters of valid JSON, without changing its value.
pub(crate) fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if matches!(c, '\t' | '\r') {
            // These can only stand between values, where an escape is not allowed.
            escaped.push(' ');
        } else if needs_escape(c) {
            for unit in c.encode_utf16(&mut [0; 2]) {
                escaped.push_str(&format!("\\u{unit:04x}"));
            }
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Prompts for confirmation. Any input other than yes declines.
///
/// # Errors
/// Fails with `hint` if standard input is not a terminal.
pub(crate) fn confirm(question: &str, hint: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        let text = format!(
            "confirmation required, but stdin is not a terminal; nothing was changed. {hint}"
        );
        return Err(Failure::error(text));
    }
    note(format!("{question} [y/N]"));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(|error| Failure::error(error.to_string()))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Serializes a value as YAML or JSON.
pub(crate) fn value(value: &Value, format: Format) -> Result<String, Failure> {
    let to_failure = |error: String| Failure::error(format!("failed to serialize output: {error}"));
    if format == Format::Yaml {
        let text = serde_saphyr::to_string(value).map_err(|error| to_failure(error.to_string()))?;
        if !text.contains(needs_escape) {
            return Ok(text);
        }
        // Fall back to JSON, which is valid YAML and can escape any character.
    }
    let text =
        serde_json::to_string_pretty(value).map_err(|error| to_failure(error.to_string()))?;
    Ok(escape_json(&text))
}

/// Prints a report as YAML or JSON, or else as the text that `render` returns.
pub(crate) fn report<T: serde::Serialize>(
    report: &T,
    format: Format,
    render: impl FnOnce(&T) -> String,
) -> Result<(), Failure> {
    match format {
        Format::Table => print(render(report)),
        format => print(value(&serde_json::json!(report), format)?),
    }
}

/// Formats a value on one line, like YAML's flow style without quotes.
pub(crate) fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => printable(text).to_string(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", "))
        }
        Value::Object(fields) => {
            let field = |(key, value): (&String, _)| format!("{}: {}", printable(key), flow(value));
            format!("{{{}}}", fields.iter().map(field).collect::<Vec<_>>().join(", "))
        }
        other => other.to_string(),
    }
}

/// Formats `1 proxy` or `2 proxies`.
pub(crate) fn count(number: usize, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Indents each line by two spaces.
pub(crate) fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

/// Serializes a value as one line of JSON.
pub(crate) fn json_line(value: &Value) -> String {
    escape_json(&value.to_string())
}

/// Formats a table with space-aligned columns.
pub(crate) fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    // Never wrap cells: pipes have no width, and wrapping breaks column-based tools.
    table.set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().copied());
    for row in rows {
        // Keep each cell on one line so that untrusted text cannot forge a row.
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 3));
    }
    let text = table.to_string();
    text.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Formats the age of an RFC 3339 timestamp in a single unit: `42s`, `5m`, `3h`, `2d`.
pub(crate) fn age(timestamp: &str, now: OffsetDateTime) -> String {
    let Ok(timestamp) = OffsetDateTime::parse(timestamp, &Rfc3339) else { return "-".to_owned() };
    if timestamp.year() <= 1 {
        return "-".to_owned();
    }
    match (now - timestamp).whole_seconds().max(0) {
        seconds @ 0..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn tables_have_no_borders_and_no_trailing_space() {
        let rows = [vec!["1".to_owned(), "leader".to_owned()], vec!["22".into(), "x".into()]];
        assert_eq!(table(&["NODE", "ROLE"], &rows), "NODE   ROLE\n1      leader\n22     x");
    }

    /// Title and clipboard escapes, a C1 control, a bidi override and a forged row.
    const HOSTILE: &str = "\u{1b}]0;x\u{7}\u{1b}]52;c;eA==\u{7}\u{9b}2J\u{202e}\nweb-1   Online";

    fn is_printable_lines(text: &str) -> bool {
        let is_control = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
        !text.contains(is_control) && !text.contains("\nweb-1")
    }

    #[test]
    fn json_with_any_whitespace_stays_valid() {
        assert_eq!(escape_json("{\r\n\t\"a\": \"\u{9b}\"}"), "{ \n \"a\": \"\\u009b\"}");
    }

    #[test]
    fn escapes_untrusted_text() {
        let cells = table(&["REASON"], &[vec![HOSTILE.to_owned()]]);
        assert!(is_printable_lines(&cells) && cells.lines().count() == 2, "{cells:?}");
        let escaped = printable_lines(HOSTILE);
        assert!(
            is_printable_lines(&escaped.replace('\n', " ")) && escaped.lines().count() == 2,
            "{escaped:?}"
        );
        assert_eq!(printable_lines("größer\n→ 日本"), "größer\n→ 日本");

        let document = serde_json::json!({"reason": HOSTILE, HOSTILE: ["\u{e0041}"]});
        for format in [Format::Yaml, Format::Json] {
            let text = value(&document, format).expect("text");
            assert!(is_printable_lines(&text), "{text:?}");
            let decoded: Value = serde_saphyr::from_str(&text).expect("YAML");
            assert_eq!(decoded["reason"], HOSTILE, "{text}");
        }
        let line = json_line(&document);
        assert!(is_printable_lines(&line) && line.lines().count() == 1, "{line:?}");
        assert_eq!(serde_json::from_str::<Value>(&line).expect("JSON"), document);
    }

    #[test]
    fn formats_age_in_largest_unit() {
        let now = datetime!(2026-01-03 00:00:00 UTC);
        for (timestamp, expected) in [
            ("2026-01-02T23:59:18.5Z", "41s"),
            ("2026-01-02T23:55:00Z", "5m"),
            ("2026-01-02T20:00:00Z", "4h"),
            ("2026-01-01T00:00:00Z", "2d"),
            ("2027-01-01T00:00:00Z", "0s"),
            ("0001-01-01T00:00:00Z", "-"),
            ("yesterday", "-"),
        ] {
            assert_eq!(age(timestamp, now), expected, "{timestamp}");
        }
    }
}
