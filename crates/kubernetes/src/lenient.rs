//! Lenient decoding of the objects that tenants write.
//!
//! The API server stores JSON that serde_json rejects: it allows 10,000 levels of nesting, and does not
//! normalize `managedFields`. One such object would fail every list and watch of its type, in all namespaces.

use std::borrow::Cow;
use std::fmt;

use futures::TryStreamExt as _;
use higuma_serve::axum::body::Body;
use kube::api::{ApiResource, DynamicObject, ObjectMeta};
use kube::core::DynamicResourceScope;
use kube::{Client, Resource};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Deeper values are read as null. A valid resource has at most 16 levels.
const MAX_DEPTH: usize = 64;

/// An object without its `managedFields`, and without what is nested too deeply.
#[derive(Debug, Clone)]
pub(crate) struct Lenient {
    /// Only the resource version, which a watch needs.
    metadata: ObjectMeta,
    /// A parsed object can take sixty times as much memory, which is too much for a whole page of a list.
    json: String,
}

impl Lenient {
    pub(crate) fn new(object: &DynamicObject) -> Self {
        let resource_version = object.metadata.resource_version.clone();
        Self {
            metadata: ObjectMeta { resource_version, ..ObjectMeta::default() },
            json: serde_json::to_string(object).expect("invariant: all keys are strings"),
        }
    }

    pub(crate) fn into_object(self) -> DynamicObject {
        serde_json::from_str(&self.json).expect("invariant: it is a serialized object")
    }
}

impl<'de> Deserialize<'de> for Lenient {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Pruned { depth: 0, is_metadata: false }.deserialize(deserializer)?;
        let object = serde_json::from_value(value).map_err(D::Error::custom)?;
        Ok(Self::new(&object))
    }
}

impl Resource for Lenient {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::kind(of)
    }

    fn group(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::group(of)
    }

    fn version(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::version(of)
    }

    fn plural(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::plural(of)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// A position in an object. serde_json skips an ignored value without recursion or conversion.
#[derive(Clone, Copy)]
struct Pruned {
    depth: usize,
    /// Templates within an object have metadata too.
    is_metadata: bool,
}

impl<'de> DeserializeSeed<'de> for Pruned {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.depth > MAX_DEPTH {
            IgnoredAny::deserialize(deserializer)?;
            return Ok(Value::Null);
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Pruned {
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
        let child = Self { depth: self.depth + 1, is_metadata: false };
        let mut items = Vec::new();
        while let Some(item) = input.next_element_seed(child)? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = input.next_key::<String>()? {
            if self.is_metadata && key == "managedFields" {
                input.next_value::<IgnoredAny>()?;
                continue;
            }

            let child = Self { depth: self.depth + 1, is_metadata: key == "metadata" };
            fields.insert(key, input.next_value_seed(child)?);
        }
        Ok(fields.into())
    }
}

/// Returns a client that replaces invalid UTF-8 in its responses with U+FFFD.
pub(crate) fn with_lossy_utf8(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let send = move |request| {
        let client = client.clone();
        async move {
            let response = client.send(request).await?;
            Ok::<_, kube::Error>(response.map(|body| {
                let mut decoder = LossyDecoder::default();
                let chunks = Body::new(body).into_data_stream();
                Body::from_stream(chunks.map_ok(move |chunk| decoder.decode(&chunk)))
            }))
        }
    };
    Client::new(tower::service_fn(send), namespace)
}

#[derive(Default)]
struct LossyDecoder {
    /// The end of the previous chunk, which may be the start of a character.
    pending: Vec<u8>,
}

impl LossyDecoder {
    fn decode(&mut self, chunk: &[u8]) -> String {
        let mut bytes = [&self.pending, chunk].concat();
        let incomplete = bytes.utf8_chunks().last().map_or(0, |last| last.invalid().len());
        self.pending = bytes.split_off(bytes.len() - incomplete);
        String::from_utf8_lossy(&bytes).into_owned()
    }
}
