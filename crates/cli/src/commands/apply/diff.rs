//! Field-level diff of two versions of a resource.

use serde_json::{Map, Value};

/// Maximum number of characters displayed per value.
const MAX_VALUE_CHARS: usize = 80;

/// Fields that the control plane writes.
const TIMESTAMP_FIELDS: [&str; 2] = ["creationTime", "modificationTime"];

/// Returns one line per changed field: `~ path: old → new`, `+ path: new` or `- path: old`.
pub(super) fn between(before: &Value, after: &Value) -> Vec<String> {
    let strip_timestamps = |value: &Value| {
        let mut value = value.clone();
        if let Value::Object(fields) = &mut value {
            TIMESTAMP_FIELDS.iter().for_each(|field| drop(fields.shift_remove(*field)));
        }
        value
    };
    let mut lines = Vec::new();
    compare("", Some(&strip_timestamps(before)), Some(&strip_timestamps(after)), &mut lines);
    lines
}

fn compare(path: &str, before: Option<&Value>, after: Option<&Value>, lines: &mut Vec<String>) {
    match (before, after) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            compare_objects(path, old, new, lines)
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            for index in 0..old.len().max(new.len()) {
                compare(&format!("{path}[{index}]"), old.get(index), new.get(index), lines);
            }
        }
        (Some(old), Some(new)) if old != new => {
            lines.push(format!("~ {path}: {} → {}", format_value(old), format_value(new)));
        }
        (None, Some(new)) => lines.push(format!("+ {path}: {}", format_value(new))),
        (Some(old), None) => lines.push(format!("- {path}: {}", format_value(old))),
        _ => {}
    }
}

fn compare_objects(
    path: &str,
    old: &Map<String, Value>,
    new: &Map<String, Value>,
    lines: &mut Vec<String>,
) {
    let added = new.keys().filter(|key| !old.contains_key(*key));
    for key in old.keys().chain(added) {
        let is_identifier = key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
        let child_path = match (is_identifier, path) {
            (true, "") => key.clone(),
            (true, path) => format!("{path}.{key}"),
            (false, path) => format!("{path}[\"{key}\"]"),
        };
        compare(&child_path, old.get(key), new.get(key), lines);
    }
}

fn format_value(value: &Value) -> String {
    let text = value.to_string();
    if text.chars().count() <= MAX_VALUE_CHARS {
        return text;
    }
    text.chars().take(MAX_VALUE_CHARS).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn prints_one_line_per_changed_field() {
        let before = json!({
            "type": "Mesh", "modificationTime": "1", "gone": {"a": 1},
            "sources": [{"match": {"kuma.io/service": "web"}}, {"match": {}}],
            "weight": 10, "same": [1, 2],
        });
        let after = json!({
            "type": "Mesh", "modificationTime": "2", "weight": 90, "same": [1, 2],
            "sources": [{"match": {"kuma.io/service": "x".repeat(100)}}], "new": [true],
        });
        let long = format!("\"{}…", "x".repeat(79));
        assert_eq!(
            between(&before, &after),
            [
                "- gone: {\"a\":1}".to_owned(),
                format!("~ sources[0].match[\"kuma.io/service\"]: \"web\" → {long}"),
                "- sources[1]: {\"match\":{}}".to_owned(),
                "~ weight: 10 → 90".to_owned(),
                "+ new: [true]".to_owned(),
            ]
        );
        assert!(between(&before, &before).is_empty());
    }
}
