//! Splitting of a file into documents, so that one syntax error does not hide the others.

use std::ops::Range;

use serde_json::Deserializer;
use serde_json::de::IoRead;

use super::Source;

/// One document of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    /// Byte range in the file.
    pub(super) range: Range<usize>,
    pub(super) json: bool,
}

/// Splits a file. JSON documents are concatenated. YAML documents are separated by `---`, which is
/// unambiguous at the start of a line (YAML 1.2.2, section 9.1.4).
pub(super) fn documents(source: &Source) -> Vec<Part> {
    let text = &source.text;
    let require_json = source.name.ends_with(".json");
    if (require_json || text.trim_start().starts_with('{'))
        && let Some(parts) = json(text, require_json)
    {
        return parts;
    }
    yaml(text)
}

/// Splits concatenated JSON. Returns `None` for invalid JSON unless `require_json` is set.
fn json(text: &str, require_json: bool) -> Option<Vec<Part>> {
    let mut parts = Vec::new();
    let mut stream =
        Deserializer::new(IoRead::new(text.as_bytes())).into_iter::<serde::de::IgnoredAny>();
    loop {
        let start = stream.byte_offset();
        let next = stream.next();
        let part = |end| Part { range: start..end, json: true };
        match next {
            None => return Some(parts),
            Some(Ok(_)) => parts.push(part(stream.byte_offset())),
            Some(Err(_)) if require_json => {
                // Return the rest as one part; parsing it reports the error.
                parts.push(part(text.len()));
                return Some(parts);
            }
            Some(Err(_)) => return None,
        }
    }
}

fn yaml(text: &str) -> Vec<Part> {
    let mut parts = Vec::new();
    let (mut start, mut offset, mut content) = (0, 0, false);
    let mut push = |range: Range<usize>| parts.push(Part { range, json: false });
    for line in text.split_inclusive('\n') {
        let marker = |mark: &str| {
            line.strip_prefix(mark)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
        };
        let after = offset + line.len();
        if marker("---") {
            if content {
                push(start..offset);
                start = offset;
            }
            content = true;
        } else if marker("...") {
            if content {
                push(start..after);
            }
            (start, content) = (after, false);
        } else if !line.trim().is_empty() && !line.starts_with(['#', '%']) {
            content = true;
        }
        offset = after;
    }
    if content {
        push(start..text.len());
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(name: &str, text: &str) -> Vec<String> {
        let source = Source { name: name.to_owned(), text: text.to_owned() };
        documents(&source).into_iter().map(|part| text[part.range].to_owned()).collect()
    }

    #[test]
    fn splits_yaml_at_document_markers() {
        for (text, expected) in [
            ("a: 1\n", vec!["a: 1\n"]),
            ("a: 1\n---\nb: 2", vec!["a: 1\n", "---\nb: 2"]),
            ("---\na: 1\n--- # x\nb: 2\n", vec!["---\na: 1\n", "--- # x\nb: 2\n"]),
            ("# c\n%YAML 1.2\n---\na: 1\n", vec!["# c\n%YAML 1.2\n---\na: 1\n"]),
            ("a: 1\n...\n# c\n---\nb: 2\n", vec!["a: 1\n...\n", "# c\n---\nb: 2\n"]),
            ("a: |\n  ---\n  x\n", vec!["a: |\n  ---\n  x\n"]),
            ("a: ---x\n---y\n", vec!["a: ---x\n---y\n"]),
            ("\n# only a comment\n", vec![]),
            ("a: 1\r\n---\r\nb: 2\r\n", vec!["a: 1\r\n", "---\r\nb: 2\r\n"]),
        ] {
            assert_eq!(split("f.yaml", text), expected, "{text:?}");
        }
    }

    #[test]
    fn splits_concatenated_json() {
        assert_eq!(split("f.json", "{\"a\":1}\n {\"b\":2}\n"), ["{\"a\":1}", "\n {\"b\":2}"]);
        assert_eq!(split("-", "{\"a\":1}{\"b\":2}").len(), 2);
        // Flow style is valid YAML but not JSON.
        assert_eq!(split("f.yaml", "{a: 1}\n"), ["{a: 1}\n"]);
        assert_eq!(split("f.json", "{\"a\":1}\n{\"b\"\n"), ["{\"a\":1}", "\n{\"b\"\n"]);
    }
}
