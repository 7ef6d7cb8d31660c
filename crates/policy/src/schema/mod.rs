//! JSON Schemas, generated from the policy types, and the validation that they drive.
//!
//! A schema states everything that concerns a single field. Rules that relate fields to each other
//! are in `Conf::validate`. Besides the standard keywords, schemas use:
//!
//! - `format`: one of the formats in [`formats`].
//! - `x-names`: the [`FieldType`](crate::capability::FieldType) of a field that needs a capability.
//! - `x-positive`: the duration must not be zero.
//! - `x-unsupported`: Kuma has this field, and Higuma rejects it for this reason.
//! - `x-unsupported-values`: the same for values of an enum.
//! - `x-aliases`: older spellings of enum values.

pub(crate) mod formats;
pub(crate) mod log_format;
mod node;
pub(crate) mod regex;
mod walk;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use serde_json::{Map, Value, json};

pub(crate) use node::Node;
pub(crate) use walk::Walker;

/// A field that Kuma has and Higuma rejects by name. The field's doc comment is the reason.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Unsupported;

impl JsonSchema for Unsupported {
    fn schema_name() -> Cow<'static, str> {
        "Unsupported".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"x-unsupported": true})
    }
}

/// Returns the schema of `T` with all subschemas inlined.
pub(crate) fn generate<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    let mut schema = settings.into_generator().into_root_schema_for::<T>().to_value();
    normalize(&mut schema);
    schema
}

/// Returns the schema of a kind, which is generated on first use.
pub(crate) fn cached(kind: &'static str, generate: impl FnOnce() -> Value) -> &'static Node {
    static SCHEMAS: Mutex<BTreeMap<&str, &Node>> = Mutex::new(BTreeMap::new());
    let mut schemas = SCHEMAS.lock().unwrap_or_else(PoisonError::into_inner);
    schemas.entry(kind).or_insert_with(|| {
        let json = Box::leak(Box::new(generate()));
        Box::leak(Box::new(Node::new(json)))
    })
}

/// Builds the schema of an object from its fields.
pub(crate) fn object<'a>(
    fields: impl IntoIterator<Item = (&'a str, Value)>,
    required: &[&str],
) -> Value {
    let fields: Map<_, _> = fields.into_iter().map(|(name, field)| (name.into(), field)).collect();
    let mut schema = json!({"type": "object", "properties": fields, "additionalProperties": false});
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schema
}

/// Returns `schema` with another description.
pub(crate) fn describe(mut schema: Value, description: &str) -> Value {
    schema["description"] = description.into();
    schema
}

/// Rewrites what schemars generates into the subset that [`Walker`] and Kubernetes understand.
/// Returns whether the schema was that of an `Option`.
fn normalize(schema: &mut Value) -> bool {
    let Some(fields) = schema.as_object_mut() else { return false };
    let mut is_option = false;
    if let Some(Value::Array(choices)) = fields.get("anyOf")
        && let [Value::Object(inner), null] = &choices[..]
        && null["type"] == "null"
    {
        let inner = inner.clone();
        fields.shift_remove("anyOf");
        for (key, value) in inner {
            fields.entry(key).or_insert(value);
        }
        is_option = true;
    }
    if let Some(Value::Array(types)) = fields.get_mut("type") {
        is_option |= types.contains(&json!("null"));
        types.retain(|name| name != "null");
        if let [only] = &types[..] {
            fields["type"] = only.clone();
        }
    }
    if let Some(Value::Array(values)) = fields.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    for key in ["title", "default"] {
        fields.shift_remove(key);
    }
    if let Some(Value::String(text)) = fields.get_mut("description") {
        *text = text.replace('\n', " ");
    }
    if fields.contains_key("x-unsupported") {
        fields["x-unsupported"] = fields.get("description").cloned().unwrap_or_default();
    }
    if fields.get("format").is_some_and(|format| format == "uint32") {
        fields.entry("maximum").or_insert(u32::MAX.into());
    }
    fields.get_mut("items").map(normalize);
    if let Some(values) = fields.get_mut("additionalProperties") {
        normalize(values);
    } else if fields.get("type").is_some_and(|name| name == "object") {
        normalize_properties(fields);
    }
    is_option
}

/// Closes an object, and gives a `default` to each field that cannot tell it from being absent.
fn normalize_properties(object: &mut Map<String, Value>) {
    let required = object.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    let properties = object.entry("properties").or_insert_with(|| json!({}));
    for (name, field) in properties.as_object_mut().into_iter().flatten() {
        let is_option = normalize(field);
        if !is_option && !required.contains(&json!(name)) && field.get("type").is_some() {
            field["default"] = zero_value(field);
        }
    }
    object.insert("additionalProperties".to_owned(), false.into());
}

/// Returns the empty value of a schema's type, or the first value of an enum.
fn zero_value(schema: &Value) -> Value {
    match (schema["enum"].get(0), schema["type"].as_str()) {
        (Some(first), _) => first.clone(),
        (_, Some("object")) => json!({}),
        (_, Some("array")) => json!([]),
        (_, Some("string")) => json!(""),
        (_, Some("boolean")) => json!(false),
        _ => json!(0),
    }
}
