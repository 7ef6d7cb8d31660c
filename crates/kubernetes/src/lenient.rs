//! Lenient decoding of the objects that tenants write, from JSON.
//!
//! The API server stores JSON that serde_json rejects: it allows 10,000 levels of nesting, and does not
//! normalize `managedFields`. One such object would fail every list and watch of its type, in all namespaces.

use std::cell::Cell;
use std::fmt;

use kube::api::{DynamicObject, ObjectMeta, TypeMeta};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Deeper values are read as null. A valid resource has at most 16 levels.
const MAX_DEPTH: usize = 64;

/// Limits the parsed size of an object without its metadata to about 32 MB. The largest valid ones weigh less.
const MAX_WEIGHT: usize = 450_000;
/// What a list or an object weighs, compared with a string or a number.
const CONTAINER_WEIGHT: usize = 3;
/// Replaces a top-level field that exceeds [`MAX_WEIGHT`]. A part of a permission could allow more than the whole.
pub(crate) const TOO_LARGE: &str = "too many values";

/// An object without its `managedFields`, and without what is nested too deeply or is [`TOO_LARGE`].
#[derive(Debug, Clone)]
pub(crate) struct Lenient {
    /// A parsed object can take sixty times as much memory, which is too much for a whole page of a list.
    json: String,
}

impl Lenient {
    pub(crate) fn into_object(self) -> DynamicObject {
        let mut parser = serde_json::Deserializer::from_str(&self.json);
        read_object(&mut parser).expect("invariant: it is a serialized object")
    }
}

impl<'de> Deserialize<'de> for Lenient {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = read_object(deserializer)?;
        Ok(Self { json: serde_json::to_string(&object).expect("invariant: all keys are strings") })
    }
}

/// `DynamicObject`'s own implementation would hold a second copy of all values.
fn read_object<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DynamicObject, D::Error> {
    let weight = Cell::new(0);
    let root = Pruned { depth: 0, is_metadata: false, weight: Some(&weight) };
    let Value::Object(mut fields) = root.deserialize(deserializer)? else {
        return Err(D::Error::custom("expected an object"));
    };

    let metadata = fields.shift_remove("metadata").map(ObjectMeta::deserialize);
    let metadata = metadata.transpose().map_err(D::Error::custom)?.unwrap_or_default();
    let types = match (fields.shift_remove("apiVersion"), fields.shift_remove("kind")) {
        (Some(Value::String(api_version)), Some(Value::String(kind))) => {
            Some(TypeMeta { api_version, kind })
        }
        _ => None,
    };
    Ok(DynamicObject { types, metadata, data: fields.into() })
}

/// A position in an object. serde_json skips an ignored value without recursion or conversion.
#[derive(Clone, Copy)]
struct Pruned<'a> {
    depth: usize,
    /// Templates within an object have metadata too.
    is_metadata: bool,
    /// What has been kept so far. `None` within the object's own metadata, which the API server checks.
    weight: Option<&'a Cell<usize>>,
}

impl Pruned<'_> {
    fn child(self) -> Self {
        Self { depth: self.depth + 1, is_metadata: false, ..self }
    }

    fn add_weight(self, amount: usize) {
        if let Some(weight) = self.weight {
            weight.set(weight.get() + amount);
        }
    }

    fn is_full(self) -> bool {
        self.weight.is_some_and(|weight| weight.get() > MAX_WEIGHT)
    }

    /// Reads the value of the field `key` of this object.
    fn read_field<'de, A: MapAccess<'de>>(
        self,
        key: &str,
        input: &mut A,
    ) -> Result<Value, A::Error> {
        let child = Self { is_metadata: key == "metadata", ..self.child() };
        let Some(weight) = self.weight.filter(|_| self.depth == 0) else {
            return input.next_value_seed(child);
        };
        if child.is_metadata {
            return input.next_value_seed(Self { weight: None, ..child });
        }

        let before = weight.get();
        let value = input.next_value_seed(child)?;
        if !self.is_full() {
            return Ok(value);
        }
        weight.set(before);
        Ok(TOO_LARGE.into())
    }
}

impl<'de> DeserializeSeed<'de> for Pruned<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.add_weight(1);
        if self.depth > MAX_DEPTH || self.is_full() {
            IgnoredAny::deserialize(deserializer)?;
            return Ok(Value::Null);
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Pruned<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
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
        // serde_json rounds, so it might not read the largest numbers back.
        Ok(value.clamp(f64::MIN / 2.0, f64::MAX / 2.0).into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        self.add_weight(CONTAINER_WEIGHT - 1);
        let mut items = Vec::new();
        while let Some(item) = input.next_element_seed(self.child())? {
            if !self.is_full() {
                items.push(item);
            }
        }
        items.shrink_to_fit();
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        self.add_weight(CONTAINER_WEIGHT - 1);
        let mut entries = Vec::new();
        while let Some(key) = input.next_key::<String>()? {
            if self.is_metadata && key == "managedFields" {
                input.next_value::<IgnoredAny>()?;
                continue;
            }

            let value = self.read_field(&key, &mut input)?;
            if !self.is_full() {
                entries.push((key, value));
            }
        }
        // Collecting allocates no more than the entries need.
        Ok(Map::from_iter(entries).into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn drops_only_the_field_with_too_many_values() {
        let read = |items: usize| {
            let object = json!({
                "apiVersion": "kuma.io/v1alpha1",
                "kind": "MeshTrafficPermission",
                "metadata": {"name": "large"},
                "spec": {"x": vec![[0]; items]},
                "status": {"conditions": []},
            });
            serde_json::from_str::<Lenient>(&object.to_string()).unwrap().into_object()
        };
        assert_eq!(
            read(MAX_WEIGHT / 5).data["spec"]["x"].as_array().unwrap().len(),
            MAX_WEIGHT / 5
        );

        let large = read(MAX_WEIGHT / 4);
        assert_eq!(large.metadata.name.unwrap(), "large");
        assert_eq!(large.data, json!({"spec": TOO_LARGE, "status": {"conditions": []}}));
    }
}
