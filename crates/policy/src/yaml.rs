//! YAML that is embedded in a field or an annotation.

use serde_json::Value;

use crate::violation::excerpt;

/// How many bytes of scalars a byte of text can become, and how many nodes a separator.
const MAX_EXPANSION: usize = 4;
/// Allowance for the implicit nodes of a very short text.
const MIN_BUDGET: usize = 16;
/// The parser copies the content of each merge key, once for each level of nesting.
const MAX_MERGE_KEYS: usize = 4;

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
    let length = text.len().max(MIN_BUDGET);
    let options = serde_saphyr::options! {
        strict_booleans: true,
        budget: serde_saphyr::budget! {
            max_nodes: MIN_BUDGET + MAX_EXPANSION * separators(text),
            max_merge_keys: MAX_MERGE_KEYS,
            max_recorded_anchor_events: MIN_BUDGET + 2 * MAX_EXPANSION * separators(text),
            max_total_scalar_bytes: MAX_EXPANSION * length,
        },
    };

    let value = serde_saphyr::from_str_with_options(text, options);
    value.map_err(|error| InvalidYaml(excerpt(&error.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_merge_keys() {
        let nested = |depth| format!("{}{{a: 1}}{}", "{<<: ".repeat(depth), "}".repeat(depth));
        assert_eq!(parse_yaml(&nested(MAX_MERGE_KEYS)).unwrap()["a"], 1);
        assert!(parse_yaml(&nested(MAX_MERGE_KEYS + 1)).is_err());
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
