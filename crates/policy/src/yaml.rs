//! YAML that is embedded in a field or an annotation.

use serde_json::Value;
use serde_saphyr::MergeKeyPolicy;
use serde_saphyr::granit_parser::{Event, Parser};

use crate::violation::excerpt;

/// How many bytes of scalars a byte of text can become, and how many nodes a separator.
const MAX_EXPANSION: usize = 4;
/// Allowance for the implicit nodes of a very short text.
const MIN_BUDGET: usize = 16;
/// An alias copies tags too, which the parser's budget does not count. Standard tags are shorter than this.
const MAX_TAG_BYTES: usize = 32;

/// The reason that a text cannot be parsed. It follows the name of a field.
#[derive(Debug, thiserror::Error)]
#[error("is not valid YAML: {0}")]
pub struct InvalidYaml(String);

/// Counts the characters that can start a node, which bounds the cost of [`parse_yaml`].
pub(crate) fn separators(text: &str) -> usize {
    text.bytes().filter(|byte| b",:-[{".contains(byte)).count()
}

/// Parses `text` with time and memory that are proportional to its length.
///
/// # Errors
/// Fails if the text is invalid or its aliases expand too much.
pub fn parse_yaml(text: &str) -> Result<Value, InvalidYaml> {
    check_syntax(text)?;

    let length = text.len().max(MIN_BUDGET);
    let options = serde_saphyr::options! {
        strict_booleans: true,
        // The parser would copy a merged value once for each level of its nesting.
        merge_keys: MergeKeyPolicy::AsOrdinary,
        budget: serde_saphyr::budget! {
            max_nodes: MIN_BUDGET + MAX_EXPANSION * separators(text),
            max_recorded_anchor_events: MIN_BUDGET + 2 * MAX_EXPANSION * separators(text),
            max_total_scalar_bytes: MAX_EXPANSION * length,
        },
    };

    let value = serde_saphyr::from_str_with_options(text, options);
    let mut value = value.map_err(invalid)?;
    apply_merge_keys(&mut value)?;
    Ok(value)
}

fn invalid(error: impl ToString) -> InvalidYaml {
    InvalidYaml(excerpt(&error.to_string()))
}

/// What the next node of an open collection is.
enum Position {
    Item,
    Key,
    Value,
}

/// Rejects what the parser would copy without counting it: long tags, and keys that are not scalars.
fn check_syntax(text: &str) -> Result<(), InvalidYaml> {
    let mut open = Vec::new();
    for parsed in Parser::new_from_str(text) {
        let (event, _) = parsed.map_err(invalid)?;
        if let Some(tag) = event.tag()
            && tag.original_handle().len() + tag.handle().len() + tag.suffix().len() > MAX_TAG_BYTES
        {
            return Err(InvalidYaml(format!("a tag is longer than {MAX_TAG_BYTES} bytes")));
        }

        let opened = match event {
            Event::MappingStart { .. } => Some(Position::Key),
            Event::SequenceStart { .. } => Some(Position::Item),
            Event::Scalar { .. } | Event::Alias { .. } => None,
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                open.pop();
                continue;
            }
            _ => continue,
        };

        if let Some(position) = open.last_mut() {
            *position = match position {
                Position::Item => Position::Item,
                Position::Value => Position::Key,
                Position::Key if matches!(event, Event::Scalar { .. }) => Position::Value,
                Position::Key => return Err(invalid("a key must be a scalar")),
            };
        }
        open.extend(opened);
    }
    Ok(())
}

/// Replaces each `<<` by the fields of its maps. Explicit fields take precedence, and then earlier maps.
fn apply_merge_keys(value: &mut Value) -> Result<(), InvalidYaml> {
    for item in value.as_array_mut().into_iter().flatten() {
        apply_merge_keys(item)?;
    }

    let Value::Object(fields) = value else { return Ok(()) };
    for field in fields.values_mut() {
        apply_merge_keys(field)?;
    }

    let sources = match fields.remove("<<") {
        None => return Ok(()),
        Some(Value::Array(sources)) => sources,
        Some(source) => vec![source],
    };
    for source in sources {
        let Value::Object(source) = source else {
            return Err(invalid("<< must have a map or a list of maps"));
        };
        for (name, field) in source {
            fields.entry(name).or_insert(field);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_tags() {
        assert_eq!(parse_yaml("a: !!str 1").unwrap()["a"], "1");

        let long = "x".repeat(MAX_TAG_BYTES);
        for text in [
            format!("!{long} 1"),
            format!("%TAG !a! {long}\n--- !a!b 1"),
            format!("%TAG !{long}! a\n--- !{long}!b 1"),
        ] {
            assert!(
                parse_yaml(&text).unwrap_err().to_string().contains("a tag is longer"),
                "{text}"
            );
        }
    }

    #[test]
    fn merges_maps() {
        let parsed = parse_yaml("[&x {a: 1, b: 1}, {a: 2, <<: [*x, {b: 3, c: 3}]}]").unwrap();
        assert_eq!(parsed[1], serde_json::json!({"a": 2, "b": 1, "c": 3}));
    }

    #[test]
    fn rejects_nested_lists_of_merges_and_complex_keys() {
        assert!(parse_yaml("<<: [[{a: 1}]]").is_err());
        assert!(
            parse_yaml("{a: [b], ? [c]: d}").unwrap_err().to_string().contains("must be a scalar")
        );
    }

    #[test]
    fn aliases_cannot_multiply_a_text() {
        assert_eq!(parse_yaml("{a: &x {b: c}, d: *x}").unwrap()["d"]["b"], "c");

        for (leaf, levels) in [("a".repeat(1000), 1), ("[]".to_owned(), 4)] {
            let mut lines = vec![format!("a0: &a0 {leaf}")];
            for level in 1..=levels {
                let aliases = vec![format!("*a{}", level - 1); 8].join(", ");
                lines.push(format!("a{level}: &a{level} [{aliases}]"));
            }
            assert!(parse_yaml(&lines.join("\n")).is_err(), "{levels} levels");
        }
    }
}
