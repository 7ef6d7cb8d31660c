//! Parser for the configuration file. Values are kept as literal text.

use std::ffi::OsString;
use std::path::Path;

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Span, StrInput};

/// Maximum file size. Far above any valid file; guards against a wrong path.
pub(super) const MAX_BYTES: u64 = 1 << 20;

/// A key and its values.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: String,
    /// `FILE:LINE`.
    pub(super) location: String,
    pub(super) line: usize,
    pub(super) values: Vec<String>,
}

/// An entry converted to command-line arguments.
#[derive(Debug)]
pub(super) struct FileArg {
    pub(super) key: String,
    pub(super) line: usize,
    pub(super) args: Vec<OsString>,
}

/// Reads and parses a file.
///
/// # Errors
/// Returns a message that includes the location of the problem.
pub(super) fn file(path: &Path) -> Result<Vec<Entry>, String> {
    let name = path.display().to_string();
    let read_error = |reason: String| format!("failed to read --config file {name}: {reason}");
    let text = higuma_files::read_text(path, MAX_BYTES);
    let text = text.map_err(|error| read_error(error.to_string()))?;
    // Write access to this file gives control over the process.
    higuma_files::check_permissions(path).map_err(|error| read_error(error.to_string()))?;
    entries(&name, &text)
}

/// Parses a YAML map whose values are scalars or lists of scalars.
pub(super) fn entries(name: &str, text: &str) -> Result<Vec<Entry>, String> {
    let mut reader = Reader { name, parser: Parser::new_from_str(text) };
    loop {
        match reader.next()? {
            (Event::StreamStart { .. } | Event::DocumentStart { .. }, _) => {}
            (Event::StreamEnd { .. }, _) => return Ok(Vec::new()),
            (Event::MappingStart { .. }, _) => break,
            // The document is empty or contains only comments.
            (Event::Scalar { value: text, style: ScalarStyle::Plain { .. }, .. }, _)
                if is_null(&text) =>
            {
                return Ok(Vec::new());
            }
            (_, span) => {
                let message = "expected a map of flags to values, such as `bind: 10.0.0.1`";
                return Err(reader.error_at(span, message));
            }
        }
    }
    let entries = reader.map()?;
    loop {
        match reader.next()? {
            (Event::StreamEnd { .. }, _) => return Ok(entries),
            (Event::DocumentStart { .. }, span) => {
                return Err(reader.error_at(span, "expected a single YAML document"));
            }
            _ => {}
        }
    }
}

struct Reader<'a> {
    name: &'a str,
    parser: Parser<'a, StrInput<'a>>,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), String> {
        let name = self.name;
        loop {
            return match self.parser.next_event() {
                Some(Ok((Event::Comment { .. }, _))) => continue,
                Some(Ok(event)) => Ok(event),
                Some(Err(error)) => {
                    Err(format!("{name}:{}: {}", error.marker().line(), error.info()))
                }
                None => Err(format!("{name}: unexpected end of file")),
            };
        }
    }

    fn error_at(&self, span: Span, message: &str) -> String {
        format!("{}:{}: {message}", self.name, span.start.line())
    }

    fn map(&mut self) -> Result<Vec<Entry>, String> {
        let mut entries: Vec<Entry> = Vec::new();
        loop {
            let (key, span) = match self.next()? {
                (Event::MappingEnd { .. }, _) => return Ok(entries),
                (Event::Scalar { value: key, .. }, span) => (key.into_owned(), span),
                (_, span) => return Err(self.error_at(span, "key must be a flag name")),
            };
            if let Some(previous) = entries.iter().find(|entry| entry.key == key) {
                let message = format!("duplicate key {key:?}, first set on line {}", previous.line);
                return Err(self.error_at(span, &message));
            }
            let values = self.values(&key)?;
            let line = span.start.line();
            entries.push(Entry { key, location: format!("{}:{line}", self.name), line, values });
        }
    }

    fn values(&mut self, key: &str) -> Result<Vec<String>, String> {
        let type_error = format!("{key} must be a value or a list of values");
        match self.next()? {
            (Event::Scalar { value: text, style, .. }, span) => {
                Ok(vec![self.value(key, &text, style, span)?])
            }
            (Event::SequenceStart { .. }, _) => {
                let mut values = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd { .. }, _) => return Ok(values),
                        (Event::Scalar { value: text, style, .. }, span) => {
                            values.push(self.value(key, &text, style, span)?);
                        }
                        (_, span) => return Err(self.error_at(span, &type_error)),
                    }
                }
            }
            (_, span) => Err(self.error_at(span, &type_error)),
        }
    }

    /// Returns the literal text of a value, so that `1.10` is not parsed as a number.
    fn value(
        &self,
        key: &str,
        text: &str,
        style: ScalarStyle,
        span: Span,
    ) -> Result<String, String> {
        if matches!(style, ScalarStyle::Plain { .. }) && is_null(text) {
            let message = format!("{key} has no value; set one or remove the key");
            return Err(self.error_at(span, &message));
        }
        Ok(text.to_owned())
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null")
}
