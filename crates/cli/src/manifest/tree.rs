//! Source locations of a document's fields, built from the events of the parser that also decodes
//! it.

use serde_saphyr::granit_parser::{Event, Marker, Parser, Span};

use super::Location;

/// Maximum nesting depth. A resource has about ten levels.
const MAX_DEPTH: usize = 128;

/// A value and its location in the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) location: Location,
    pub(super) content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Content {
    /// Scalars and aliases.
    Leaf,
    List(Vec<Node>),
    /// Entries as (key, key location, value).
    Map(Vec<(String, Location, Node)>),
}

/// One segment of a Kuma field path.
#[derive(Debug, PartialEq, Eq)]
enum Segment<'a> {
    Name(&'a str),
    Index(usize),
}

impl Node {
    /// Parses one document that starts after `lines_before` lines of its file. Returns `None` on a
    /// parse error.
    pub(super) fn read(text: &str, lines_before: usize) -> Option<Self> {
        let mut events = Events { parser: Parser::new_from_str(text), lines_before };
        loop {
            match events.next()? {
                (Event::StreamStart { .. } | Event::DocumentStart { .. }, _) => {}
                (event, span) => return events.node(event, span, 0),
            }
        }
    }

    /// Returns the locations of a field's key and value. For a missing field, returns those of its
    /// nearest existing ancestor.
    pub(super) fn locate(&self, field: &str) -> (Location, Location) {
        let (mut node, mut key_location, mut location) = (self, self.location, self.location);
        for segment in segments(field) {
            let child = match (&node.content, segment) {
                (Content::Map(entries), Segment::Name(name)) => {
                    entries.iter().find(|(key, ..)| key == name).map(|(_, key, node)| (key, node))
                }
                (Content::List(items), Segment::Index(index)) => {
                    items.get(index).map(|item| (&item.location, item))
                }
                _ => None,
            };
            let Some((position, child)) = child else { break };
            (node, key_location) = (child, *position);
            // For a map or list, the key is a more useful location than the first entry.
            location = if node.content == Content::Leaf { node.location } else { *position };
        }
        (key_location, location)
    }
}

struct Events<'a> {
    parser: Parser<'a, serde_saphyr::granit_parser::StrInput<'a>>,
    lines_before: usize,
}

impl<'a> Events<'a> {
    fn next(&mut self) -> Option<(Event<'a>, Span)> {
        loop {
            match self.parser.next_event()?.ok()? {
                (Event::Comment { .. }, _) => {}
                event => return Some(event),
            }
        }
    }

    fn node(&mut self, event: Event<'a>, span: Span, depth: usize) -> Option<Node> {
        if depth > MAX_DEPTH {
            return None;
        }
        let location = self.location(span);
        let content = match event {
            Event::Scalar { .. } | Event::Alias { .. } => Content::Leaf,
            Event::SequenceStart { .. } => {
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd { .. }, _) => break,
                        (event, span) => items.push(self.node(event, span, depth + 1)?),
                    }
                }
                Content::List(items)
            }
            Event::MappingStart { .. } => {
                let mut entries = Vec::new();
                loop {
                    let (key, position) = match self.next()? {
                        (Event::MappingEnd { .. }, _) => break,
                        (Event::Scalar { value: text, .. }, span) => {
                            (text.into_owned(), self.location(span))
                        }
                        _ => return None,
                    };
                    let (event, span) = self.next()?;
                    entries.push((key, position, self.node(event, span, depth + 1)?));
                }
                Content::Map(entries)
            }
            _ => return None,
        };
        Some(Node { location, content })
    }

    fn location(&self, span: Span) -> Location {
        let (start, end): (Marker, Marker) = (span.start, span.end);
        let width = if start.line() == end.line() {
            end.col().saturating_sub(start.col()).max(1)
        } else {
            1
        };
        Location { line: start.line() + self.lines_before, column: start.col() + 1, width }
    }
}

/// Splits a path such as `mtls.backends[0].tags["a.b"]`, stopping at the first malformed segment.
fn segments(field: &str) -> Vec<Segment<'_>> {
    let mut segments = Vec::new();
    let mut rest = field;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix("[\"") {
            let Some((key, after)) = after.split_once("\"]") else { break };
            segments.push(Segment::Name(key));
            rest = after;
        } else if let Some(after) = rest.strip_prefix('[') {
            let Some((index, after)) = after.split_once(']') else { break };
            let Ok(index) = index.parse() else { break };
            segments.push(Segment::Index(index));
            rest = after;
        } else {
            let end = rest.find(['.', '[']).unwrap_or(rest.len());
            segments.push(Segment::Name(&rest[..end]));
            rest = &rest[end..];
        }
        rest = rest.strip_prefix('.').unwrap_or(rest);
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
type: Mesh
name: default
mtls:
  enabledBackend: ca-1
  backends:
  - name: ca-1
    type: builtinn
labels:
  team.io/a: x
empty:
";

    #[test]
    fn locates_fields() {
        let tree = Node::read(TEXT, 10).expect("valid YAML");
        for (field, expected) in [
            ("", (11, 1, 1)),
            ("type", (11, 7, 4)),
            ("mtls", (13, 1, 4)),
            ("mtls.backends", (15, 3, 8)),
            ("mtls.backends[0]", (16, 5, 1)),
            ("mtls.backends[0].type", (17, 11, 8)),
            // A missing field resolves to its parent.
            ("mtls.backends[0].conf.caCert", (16, 5, 1)),
            ("mtls.backends[7].type", (15, 3, 8)),
            ("labels[\"team.io/a\"]", (19, 14, 1)),
            ("routing.x", (11, 1, 1)),
            ("mtls.backends[x", (15, 3, 8)),
        ] {
            let (_, location) = tree.locate(field);
            assert_eq!((location.line, location.column, location.width), expected, "{field}");
        }
    }

    #[test]
    fn comments_do_not_shift_locations() {
        let text = "# a mesh\ntype: Mesh # its type\nmtls:\n  # none\n  enabledBackend: x\n";
        let (_, location) = Node::read(text, 0).expect("valid YAML").locate("mtls.enabledBackend");
        assert_eq!((location.line, location.column), (5, 19));
    }

    #[test]
    fn locates_keys_and_values() {
        let tree = Node::read(TEXT, 0).expect("valid YAML");
        let (key, value) = tree.locate("mtls.backends[0].type");
        assert_eq!((key.line, key.column, key.width), (7, 5, 4));
        assert_eq!((value.line, value.column, value.width), (7, 11, 8));
    }

    #[test]
    fn splits_paths_into_segments() {
        use Segment::{Index, Name};
        assert_eq!(segments("a.b[0].c"), [Name("a"), Name("b"), Index(0), Name("c")]);
        assert_eq!(segments("s[2].match[\"kuma.io/service\"].x").len(), 5);
        assert_eq!(segments("a[\"b"), [Name("a")]);
    }
}
