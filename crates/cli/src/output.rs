//! Writing to the terminal: results to stdout, remarks to stderr, tables without borders.
//!
//! Much of what is shown was written by others: proxies, other users, servers. None of it steers the
//! terminal.

use std::io::{self, ErrorKind, IsTerminal as _, Write as _};

use comfy_table::{ContentArrangement, Table, presets};
use higuma_model::{is_unprintable, printable, printable_lines};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::failure::{Exit, Failure};

/// The form of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Table,
    Yaml,
    Json,
}

/// The form of resources that can be applied again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DocumentFormat {
    Table,
    Yaml,
    Json,
    /// YAML of Kuma's resources on Kubernetes
    Kubernetes,
}

/// Writes a line (or lines) of the result.
///
/// # Errors
/// [`Exit::Closed`] when the reader of a pipe is gone, so that the command ends quietly.
pub(crate) fn print(text: impl AsRef<str>) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let text = printable_lines(text.as_ref().trim_end_matches('\n'));
    writeln!(stdout, "{text}").and_then(|()| stdout.flush()).map_err(unwritten)
}

/// Writes bytes of a result that is no text.
///
/// # Errors
/// As [`print()`].
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(unwritten)
}

fn unwritten(error: io::Error) -> Failure {
    match error.kind() {
        ErrorKind::BrokenPipe => Failure::new(Exit::Closed, ""),
        _ => Failure::refused(format!("cannot write the result: {error}")),
    }
}

/// Writes a remark that is no part of the result.
pub(crate) fn note(text: impl AsRef<str>) {
    // Nobody is left to be told that stderr is gone.
    let text = printable_lines(text.as_ref().trim_end_matches('\n'));
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Whether JSON has to escape a character, so that it steers no terminal.
fn is_escaped(c: char) -> bool {
    c != '\n' && is_unprintable(c)
}

/// JSON that steers no terminal and stays the same value: such characters stand in strings alone.
fn harmless_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for c in json.chars() {
        match is_escaped(c) {
            true => {
                let mut units = [0; 2];
                shown
                    .extend(c.encode_utf16(&mut units).iter().map(|unit| format!("\\u{unit:04x}")));
            }
            false => shown.push(c),
        }
    }
    shown
}

/// Asks whoever sits at the terminal; anything but yes is no.
///
/// # Errors
/// Refused with `otherwise` where nobody sits there: what to do instead.
pub(crate) fn ask(question: &str, otherwise: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        let text = format!("nothing was changed: there is no terminal to ask. {otherwise}");
        return Err(Failure::refused(text));
    }
    note(format!("{question} [y/N]"));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(|error| Failure::refused(error.to_string()))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// One value as YAML or JSON.
pub(crate) fn value(value: &Value, format: Format) -> Result<String, Failure> {
    let failed = |error: String| Failure::refused(format!("cannot write the answer: {error}"));
    if format == Format::Yaml {
        let text = serde_saphyr::to_string(value).map_err(|error| failed(error.to_string()))?;
        if !text.contains(is_escaped) {
            return Ok(text);
        }
        // JSON is YAML, and has a way to write them all.
    }
    let text = serde_json::to_string_pretty(value).map_err(|error| failed(error.to_string()))?;
    Ok(harmless_json(&text))
}

/// A value as one line of JSON.
pub(crate) fn json_line(value: &Value) -> String {
    harmless_json(&value.to_string())
}

/// Rows under a heading, aligned by spaces.
pub(crate) fn table(heading: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    // A pipe has no width, and wrapped cells cannot be cut by columns.
    table.set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(heading.iter().copied());
    for row in rows {
        // A cell is one line: no text by others looks like a row.
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 3));
    }
    let text = table.to_string();
    text.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// How long ago an RFC 3339 time was, in the largest unit: `42s`, `5m`, `3h`, `2d`.
pub(crate) fn age(at: &str, now: OffsetDateTime) -> String {
    let Ok(at) = OffsetDateTime::parse(at, &Rfc3339) else { return "-".to_owned() };
    if at.year() <= 1 {
        return "-".to_owned();
    }
    match (now - at).whole_seconds().max(0) {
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

    /// A title, the clipboard, a C1 control, a turned text, a false row.
    const HOSTILE: &str = "\u{1b}]0;x\u{7}\u{1b}]52;c;eA==\u{7}\u{9b}2J\u{202e}\nweb-1   Online";

    fn is_printable_lines(text: &str) -> bool {
        let steers = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
        !text.contains(steers) && !text.contains("\nweb-1")
    }

    #[test]
    fn text_by_others_steers_no_terminal() {
        let cells = table(&["REASON"], &[vec![HOSTILE.to_owned()]]);
        assert!(is_printable_lines(&cells) && cells.lines().count() == 2, "{cells:?}");
        let shown = printable_lines(HOSTILE);
        assert!(
            is_printable_lines(&shown.replace('\n', " ")) && shown.lines().count() == 2,
            "{shown:?}"
        );
        assert_eq!(printable_lines("größer\n→ 日本"), "größer\n→ 日本");

        let document = serde_json::json!({"reason": HOSTILE, HOSTILE: ["\u{e0041}"]});
        for format in [Format::Yaml, Format::Json] {
            let text = value(&document, format).expect("text");
            assert!(is_printable_lines(&text), "{text:?}");
            let read: Value = serde_saphyr::from_str(&text).expect("YAML");
            assert_eq!(read["reason"], HOSTILE, "{text}");
        }
        let line = json_line(&document);
        assert!(is_printable_lines(&line) && line.lines().count() == 1, "{line:?}");
        assert_eq!(serde_json::from_str::<Value>(&line).expect("JSON"), document);
    }

    #[test]
    fn ages_are_in_the_largest_unit() {
        let now = datetime!(2026-01-03 00:00:00 UTC);
        for (at, expected) in [
            ("2026-01-02T23:59:18.5Z", "41s"),
            ("2026-01-02T23:55:00Z", "5m"),
            ("2026-01-02T20:00:00Z", "4h"),
            ("2026-01-01T00:00:00Z", "2d"),
            ("2027-01-01T00:00:00Z", "0s"),
            ("0001-01-01T00:00:00Z", "-"),
            ("yesterday", "-"),
        ] {
            assert_eq!(age(at, now), expected, "{at}");
        }
    }
}
