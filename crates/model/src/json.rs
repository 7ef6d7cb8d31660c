//! JSON as it comes from outside. Of two equal keys in an object some readers take the first and
//! others the last, so what one of them checked is not what another applies: it is refused.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use crate::violation::quoted;

/// A JSON value whose objects have each key once.
#[derive(Debug, Clone, PartialEq)]
pub struct UniqueKeys(pub Value);

impl<'de> Deserialize<'de> for UniqueKeys {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(Reader).map(Self)
    }
}

struct Reader;

impl<'de> Visitor<'de> for Reader {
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

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut elements = Vec::new();
        while let Some(UniqueKeys(element)) = from.next_element()? {
            elements.push(element);
        }
        Ok(Value::Array(elements))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = from.next_key::<String>()? {
            if fields.contains_key(&key) {
                return Err(A::Error::custom(format_args!("key {:?} stands twice", quoted(&key))));
            }
            let UniqueKeys(value) = from.next_value()?;
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> Result<Value, String> {
        let read = serde_json::from_str(text).map(|UniqueKeys(value)| value);
        read.map_err(|error| error.to_string())
    }

    #[test]
    fn a_value_is_read_as_serde_json_reads_it() {
        for text in [
            "null",
            r#"{"a": [1, -2, 0.1, 1e300, 18446744073709551615, true, null, "\u00e9\n"], "b": {}}"#,
            r#"{"z": {"a": 1}, "a": {"a": 1}}"#,
        ] {
            assert_eq!(read(text), Ok(serde_json::from_str(text).unwrap()), "{text}");
        }
        assert!(read(&"[".repeat(100_000)).unwrap_err().contains("recursion limit"));
        assert!(read("{} x").unwrap_err().contains("trailing characters"));
    }

    #[test]
    fn two_equal_keys_are_refused_by_name() {
        assert_eq!(read(r#"{"a": 1, "b": 2}"#), Ok(json!({"a": 1, "b": 2})));
        for (text, key) in [
            (r#"{"mtls": {"on": 1}, "mtls": {}}"#, "mtls"),
            (r#"[{"a": {"x": 1, "y": 2, "x": 1}}]"#, "x"),
            // One key in two spellings.
            (r#"{"x": 1, "\u0078": 2}"#, "x"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.starts_with(&format!("key {key:?} stands twice at line 1")), "{error}");
        }
    }
}
