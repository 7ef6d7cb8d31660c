//! Source locations and error snippets.

use std::sync::Arc;

/// A span within one line. Lines and columns are 1-based; columns count characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) line: usize,
    pub(crate) column: usize,
    /// Width in characters, at least one.
    pub(crate) width: usize,
}

/// A file and its text.
#[derive(Debug)]
pub(crate) struct Source {
    /// The name as specified by the user.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// A message about a place in a document.
#[derive(Debug)]
pub(crate) struct Diagnostic {
    pub(crate) source: Arc<Source>,
    pub(crate) location: Location,
    /// The type and name of the document, if it declares them.
    pub(crate) resource: Option<String>,
    /// The field path, or empty for the whole document.
    pub(crate) field: String,
    pub(crate) reason: String,
}

impl Diagnostic {
    pub(super) fn new(source: Arc<Source>, location: Location, reason: String) -> Self {
        Self { source, location, resource: None, field: String::new(), reason }
    }

    /// Returns `field: reason`.
    pub(crate) fn message(&self) -> String {
        match &*self.field {
            "" => self.reason.clone(),
            field => format!("{field}: {}", self.reason),
        }
    }

    /// Formats the position and the message.
    pub(super) fn summary(&self) -> String {
        format!("{}: {}", self.source.position(self.location), self.message())
    }

    /// Formats the position, the message and the source line.
    pub(super) fn snippet(&self) -> String {
        self.source.snippet(self.location, &self.message())
    }
}

/// Maximum characters displayed per line. Minified JSON would otherwise fill the screen.
const MAX_LINE_CHARS: usize = 100;
/// Characters kept before the location when a line is truncated.
const CONTEXT_CHARS: usize = 40;

impl Source {
    /// Formats a location as `file:line:column`.
    pub(crate) fn position(&self, location: Location) -> String {
        format!("{}:{}:{}", self.name, location.line, location.column)
    }

    /// Formats a message with the source line and carets under the location.
    pub(crate) fn snippet(&self, location: Location, text: &str) -> String {
        let head = format!("{}: {text}", self.position(location));
        let Some(line) = self.text.lines().nth(location.line - 1) else { return head };
        let chars: Vec<char> = line.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        let column = location.column - 1;
        let skipped =
            if chars.len() > MAX_LINE_CHARS { column.saturating_sub(CONTEXT_CHARS) } else { 0 };
        let visible: String = chars.iter().skip(skipped).take(MAX_LINE_CHARS).collect();
        let lead = if skipped > 0 { "…" } else { "" };
        let trail = if chars.len() > skipped + MAX_LINE_CHARS { "…" } else { "" };
        let indent = " ".repeat(column - skipped + lead.chars().count());
        let max_width =
            (chars.len() - column.min(chars.len())).min(skipped + MAX_LINE_CHARS - column).max(1);
        let carets = "^".repeat(location.width.clamp(1, max_width));
        let number = location.line.to_string();
        let gutter = " ".repeat(number.len());
        format!(
            "{head}\n {gutter} |\n {number} | {lead}{}{trail}\n {gutter} | {indent}{carets}",
            visible.trim_end()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snippet(text: &str, line: usize, column: usize, width: usize) -> String {
        let source = Source { name: "m.yaml".to_owned(), text: text.to_owned() };
        source.snippet(Location { line, column, width }, "name: is wrong")
    }

    #[test]
    fn carets_underline_location() {
        assert_eq!(
            snippet("type: Mesh\nname: a b\n", 2, 7, 3),
            "m.yaml:2:7: name: is wrong\n   |\n 2 | name: a b\n   |       ^^^"
        );
        // Carets stop at the end of the line, but there is at least one. Control characters are one
        // column wide.
        assert_eq!(
            snippet("x:\ty", 1, 4, 99),
            "m.yaml:1:4: name: is wrong\n   |\n 1 | x: y\n   |    ^"
        );
        assert!(snippet("ab", 1, 3, 1).ends_with("|   ^"));
        assert!(snippet("", 1, 1, 1).ends_with("m.yaml:1:1: name: is wrong"));
    }

    #[test]
    fn truncates_long_line_around_location() {
        let line = format!("{}HERE{}", "a".repeat(300), "b".repeat(300));
        let text = snippet(&line, 1, 301, 4);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[2], format!(" 1 | …{}HERE{}…", "a".repeat(40), "b".repeat(56)));
        assert_eq!(
            lines[3].chars().position(|c| c == '^'),
            lines[2].chars().position(|c| c == 'H')
        );
        assert!(lines[3].ends_with("^^^^"));
    }
}
