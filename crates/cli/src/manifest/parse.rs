//! Conversion of one document to JSON, with syntax error reporting.

use higuma_model::UniqueKeys;
use serde_json::Value;

use super::split::Part;
use super::tree::Node;
use super::{Location, Source};

/// A value with its own and its fields' locations, or `None` for an empty document.
type ParsedDocument = Option<(Value, Location, Option<Node>)>;

/// The location and description of a syntax error.
type SyntaxError = (Location, String);

/// Parses one document that starts after `lines` lines of its file.
pub(super) fn document(
    source: &Source,
    part: Part,
    lines: usize,
) -> Result<ParsedDocument, SyntaxError> {
    let (before, text) = (&source.text[..part.range.start], &source.text[part.range]);
    let offset = Offset { before: lines, column: column_after(before) };
    let value = if part.json { json(text, offset)? } else { yaml(source, text, offset)? };
    if value.is_null() {
        return Ok(None);
    }
    let tree = Node::read(text, offset.before).map(|tree| offset.shifted(tree));
    let start = tree.as_ref().map_or_else(|| offset.first(text), |tree| tree.location);
    Ok(Some((value, start, tree)))
}

/// The position of a document in its file.
#[derive(Clone, Copy)]
struct Offset {
    before: usize,
    /// Number of characters that precede the document on its first line.
    column: usize,
}

fn column_after(before: &str) -> usize {
    before.rsplit('\n').next().unwrap_or_default().chars().count()
}

impl Offset {
    fn location(self, line: usize, column: usize, width: usize) -> Location {
        let shift = if line == 1 { self.column } else { 0 };
        Location { line: line.max(1) + self.before, column: column.max(1) + shift, width }
    }

    /// Returns the location of the first non-whitespace character.
    fn first(self, text: &str) -> Location {
        let blank = &text[..text.len() - text.trim_start().len()];
        let (lines, column) = (blank.matches('\n').count(), column_after(blank));
        self.location(lines + 1, column + 1, 1)
    }

    /// Adjusts the columns on the first line of a document that starts mid-line.
    fn shifted(self, mut node: Node) -> Node {
        fn shift(node: &mut Node, line: usize, by: usize) {
            let shift_location = |location: &mut Location| {
                if location.line == line {
                    location.column += by;
                }
            };
            shift_location(&mut node.location);
            match &mut node.content {
                super::tree::Content::Leaf => {}
                super::tree::Content::List(items) => {
                    items.iter_mut().for_each(|item| shift(item, line, by));
                }
                super::tree::Content::Map(entries) => {
                    for (_, location, child) in entries {
                        shift_location(location);
                        shift(child, line, by);
                    }
                }
            }
        }
        if self.column > 0 {
            shift(&mut node, self.before + 1, self.column);
        }
        node
    }
}

fn json(text: &str, offset: Offset) -> Result<Value, SyntaxError> {
    let parsed = serde_json::from_str(text).map(|UniqueKeys(value)| value);
    parsed.map_err(|error| {
        let location = offset.location(error.line(), error.column(), 1);
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or(&message).to_owned();
        (location, format!("invalid JSON: {message}"))
    })
}

fn yaml(source: &Source, text: &str, offset: Offset) -> Result<Value, SyntaxError> {
    // YAML 1.2: only `true` and `false` are booleans, so that `zone: no` is Norway.
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let location = match error.location() {
            Some(location) => {
                let number = |n: u64| usize::try_from(n).unwrap_or(1);
                offset.location(number(location.line()), number(location.column()), 1)
            }
            None => offset.first(text),
        };
        let line = source.text.lines().nth(location.line - 1).unwrap_or_default();
        if line.contains("{{") {
            let reason =
                "template variables are only supported by `higuma dp run`; use a literal value";
            return (location, reason.to_owned());
        }
        let message = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
        (location, format!("invalid YAML: {}", strip_location(&message)))
    })
}

/// Removes the location from a parser message, since the snippet already shows it.
fn strip_location(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    let line = line.strip_prefix("error: ").unwrap_or(line);
    let end = [" at line ", " (line "].iter().filter_map(|mark| line.find(mark)).min();
    line[..end.unwrap_or(line.len())].trim().to_owned()
}
