//! Parsing of untrusted JSON. Duplicate keys are rejected because parsers disagree on which one
//! wins, so one component could validate a different value than another applies.

use std::cell::Cell;
use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::violation::excerpt;

/// A parsed value takes up to 200 bytes, however short its text is. The largest valid transaction has fewer.
const MAX_VALUES: usize = 200_000;

/// A JSON value without duplicate object keys, and with at most 200,000 values in it.
#[derive(Debug, Clone, PartialEq)]
pub struct UniqueKeys(pub Value);

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let values = Cell::new(0);
        UniqueKeysVisitor { values: &values }.deserialize(deserializer).map(Self)
    }
}

#[derive(Clone, Copy)]
struct UniqueKeysVisitor<'a> {
    /// How many have been read so far.
    values: &'a Cell<usize>,
}

impl<'de> DeserializeSeed<'de> for UniqueKeysVisitor<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.values.set(self.values.get() + 1);
        if self.values.get() > MAX_VALUES {
            return Err(D::Error::custom(format_args!("more than {MAX_VALUES} values")));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for UniqueKeysVisitor<'_> {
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
        while let Some(element) = seq.next_element_seed(self)? {
            elements.push(element);
        }
        elements.shrink_to_fit();
        Ok(Value::Array(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            if fields.contains_key(&key) {
                return Err(A::Error::custom(format_args!("duplicate key {:?}", excerpt(&key))));
            }
            fields.insert(key, map.next_value_seed(self)?);
        }

        // A map that grows by itself has room for at least three entries, unlike a collected one.
        if fields.len() == 1 {
            fields = Map::from_iter(fields);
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
    fn rejects_too_many_values() {
        let list = |items: usize| json!(vec![[0]; items]).to_string();
        parse(&list(MAX_VALUES / 2 - 1)).unwrap();
        assert!(parse(&list(MAX_VALUES / 2)).unwrap_err().contains("more than 200000 values"));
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
