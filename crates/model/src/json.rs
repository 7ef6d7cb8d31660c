//! Parsing of untrusted JSON. Duplicate keys are rejected because parsers disagree on which one
//! wins, so one component could validate a different value than another applies.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::violation::excerpt;

/// A JSON value without duplicate object keys.
#[derive(Debug, Clone, PartialEq)]
pub struct UniqueKeys(pub Value);

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UniqueKeysVisitor).map(Self)
    }
}

struct UniqueKeysVisitor;

impl<'de> Visitor<'de> for UniqueKeysVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut elements = Vec::new();
        while let Some(UniqueKeys(element)) = seq.next_element()? {
            elements.push(element);
        }
        Ok(Value::Array(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            if fields.contains_key(&key) {
                return Err(A::Error::custom(format_args!("duplicate key {:?}", excerpt(&key))));
            }
            let UniqueKeys(value) = map.next_value()?;
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(text: &str) -> Result<Value, String> {
        let result = serde_json::from_str(text).map(|UniqueKeys(value)| value);
        result.map_err(|error| error.to_string())
    }

    #[test]
    fn parses_like_serde_json() {
        for text in [
            "null",
            r#"{"a": [1, -2, 0.1, 1e300, 18446744073709551615, true, null, "\u00e9\n"], "b": {}}"#,
            r#"{"z": {"a": 1}, "a": {"a": 1}}"#,
        ] {
            assert_eq!(parse(text), Ok(serde_json::from_str(text).unwrap()), "{text}");
        }
        assert!(parse(&"[".repeat(100_000)).unwrap_err().contains("recursion limit"));
        assert!(parse("{} x").unwrap_err().contains("trailing characters"));
    }

    #[test]
    fn rejects_duplicate_keys() {
        assert_eq!(parse(r#"{"a": 1, "b": 2}"#), Ok(json!({"a": 1, "b": 2})));
        for (text, key) in [
            (r#"{"mtls": {"on": 1}, "mtls": {}}"#, "mtls"),
            (r#"[{"a": {"x": 1, "y": 2, "x": 1}}]"#, "x"),
            // The same key, once with an escape sequence.
            (r#"{"x": 1, "\u0078": 2}"#, "x"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(&format!("duplicate key {key:?} at line 1")), "{error}");
        }
    }
}
