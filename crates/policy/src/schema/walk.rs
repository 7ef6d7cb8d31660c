//! Traversal of a spec against its schema. It collects every violation and builds the canonical
//! form: fields in schema order, map keys sorted, defaults omitted.

use serde::Deserialize as _;
use serde_json::{Map, Value};

use super::node::{Children, Node, Property};
use super::{formats, zero_value};
use crate::kind::SpecSource;
use crate::tags::{self, TagContext, Tags};
use crate::violation::{MAX_VIOLATIONS, Path, Violation, Violations, excerpt, path};

/// Limits for lists, maps and strings whose schema has none.
const MAX_ITEMS: u64 = 16_384;
const MAX_TEXT_BYTES: u64 = 65_536;

pub(crate) struct Walker {
    source: SpecSource,
    /// Whether to accept what proto3 JSON does: `snake_case` names and quoted integers.
    is_proto: bool,
    pub(crate) violations: Violations,
    pub(crate) unknown: Vec<String>,
    /// The paths of values that were dropped or replaced by a placeholder.
    invalid: Vec<String>,
}

impl Walker {
    pub(crate) fn new(source: SpecSource, is_proto: bool) -> Self {
        let (violations, unknown, invalid) = Default::default();
        Self { source, is_proto, violations, unknown, invalid }
    }

    /// Returns the canonical form of `value`. An invalid value becomes a placeholder, so the result
    /// always deserializes and the rest of the spec can be validated.
    pub(crate) fn walk(&mut self, schema: &Node, value: &Value, at: &Path<'_>) -> Value {
        self.value(schema, value, at).unwrap_or_else(|| placeholder(schema.json))
    }

    /// Adds the violations of a later pass, except those that a dropped value may have caused.
    pub(crate) fn add_independent(&mut self, later: Violations) {
        for Violation { field, reason } in later.into_vec() {
            let is_related = |invalid: &String| {
                field.is_empty()
                    || invalid.is_empty()
                    || path::is_within(&field, invalid)
                    || path::is_within(invalid, &field)
            };
            if !self.invalid.iter().any(is_related) {
                self.violations.add(field, reason);
            }
        }
    }

    fn reject(&mut self, at: &Path<'_>, reason: impl Into<String>) -> Option<Value> {
        self.violations.add(at.to_string(), reason);
        self.mark_invalid(at);
        None
    }

    fn mark_invalid(&mut self, at: &Path<'_>) {
        if self.invalid.len() < MAX_VIOLATIONS {
            self.invalid.push(at.to_string());
        }
    }

    fn value(&mut self, schema: &Node, value: &Value, at: &Path<'_>) -> Option<Value> {
        if let Some(reason) = schema.unsupported {
            let is_unset = *value == false || value.as_array().is_some_and(Vec::is_empty);
            if is_unset {
                return None;
            }
            return self.reject(at, unsupported(reason));
        }

        match (&schema.children, value) {
            (Children::Properties(properties), Value::Object(fields)) => {
                self.object(schema, properties, fields, at)
            }
            (Children::Entries(entry_schema), Value::Object(entries)) => {
                self.map(schema, entry_schema, entries, at)
            }
            (Children::Items(item_schema), Value::Array(items)) => {
                self.list(schema, item_schema, items, at)
            }
            _ => match self.scalar(schema, value) {
                Ok(canonical) => Some(canonical),
                Err(reason) => self.reject(at, reason),
            },
        }
    }

    /// Returns the canonical form of a value without subschemas, or why it is invalid.
    fn scalar(&self, schema: &Node, value: &Value) -> Result<Value, String> {
        match schema.format {
            Some("percent") => return formats::percent(value),
            Some("decimal") => return formats::decimal(value),
            Some("port-or-name") => return formats::port_or_name(value),
            _ => {}
        }

        match (schema.type_name, value) {
            (None, _) | (Some("boolean"), Value::Bool(_)) => Ok(value.clone()),
            (Some("number"), _) => formats::number(schema.json, value),
            (Some("string"), Value::String(text)) => self.text(schema, text),
            (Some("integer"), Value::Number(number)) => integer(schema, number.as_u64()),
            (Some("integer"), Value::String(text)) if self.is_proto => {
                integer(schema, text.parse().ok())
            }
            (Some(expected), _) => Err(wrong_type(schema, expected, value)),
        }
    }

    fn object(
        &mut self,
        schema: &Node,
        properties: &[Property],
        fields: &Map<String, Value>,
        at: &Path<'_>,
    ) -> Option<Value> {
        let is_empty = fields.values().all(Value::is_null);
        if is_empty && self.source == SpecSource::User && schema.json["minProperties"] == 1 {
            return self.reject(at, "must have at least one field");
        }

        let mut canonical = Map::new();
        for property in properties {
            if let Some(value) = self.property(property, fields, at)
                && value != *property.default
            {
                canonical.insert(property.name.to_owned(), value);
            }
        }

        for name in fields.keys() {
            if self.unknown.len() < MAX_VIOLATIONS && !self.is_known(properties, name) {
                self.unknown.push(path::field(&at.to_string(), name));
            }
        }
        Some(Value::Object(canonical))
    }

    /// Returns the canonical value of one field of the object at `parent`. A required field always has one.
    fn property(
        &mut self,
        property: &Property,
        fields: &Map<String, Value>,
        parent: &Path<'_>,
    ) -> Option<Value> {
        let at = parent.field(property.name);
        let mut given = fields.get(property.name);
        if let Some(alias) = self.alias(property)
            && let Some(value) = fields.get(alias)
        {
            if given.is_some() {
                self.reject(&at, format!("is specified twice, also as {alias}"));
            }
            given = Some(value);
        }

        let value = match given.filter(|value| !value.is_null()) {
            Some(value) => self.value(&property.schema, value, &at),
            None if property.is_required => self.reject(&at, "must be defined"),
            None => None,
        };
        if value.is_some() || !property.is_required {
            return value;
        }

        if property.schema.allowed_values.is_some() {
            // The other fields of a union depend on this one.
            self.mark_invalid(parent);
        }
        Some(placeholder(property.schema.json))
    }

    /// Returns the other name under which a field is accepted.
    fn alias<'a>(&self, property: &'a Property) -> Option<&'a str> {
        if self.is_proto { property.proto_name.as_deref() } else { None }
    }

    fn is_known(&self, properties: &[Property], name: &str) -> bool {
        properties
            .iter()
            .any(|property| property.name == name || self.alias(property) == Some(name))
    }

    fn map(
        &mut self,
        schema: &Node,
        entry_schema: &Node,
        entries: &Map<String, Value>,
        at: &Path<'_>,
    ) -> Option<Value> {
        if entries.len() as u64 > schema.json["maxProperties"].as_u64().unwrap_or(MAX_ITEMS) {
            return self.reject(at, format!("has too many entries ({})", entries.len()));
        }

        let mut canonical = Map::new();
        for (key, value) in entries {
            if let Some(value) = self.value(entry_schema, value, &at.key(key)) {
                canonical.insert(key.clone(), value);
            }
        }
        canonical.sort_keys();
        let canonical = Value::Object(canonical);

        let context = match schema.format.filter(|_| self.source == SpecSource::User) {
            Some("tags") => TagContext::Proxy,
            Some("selector") => TagContext::Selector,
            _ => return Some(canonical),
        };
        let tags = Tags::deserialize(&canonical).unwrap_or_default();
        tags::check(&tags, context, &at.to_string(), &mut self.violations);
        Some(canonical)
    }

    fn list(
        &mut self,
        schema: &Node,
        item_schema: &Node,
        items: &[Value],
        at: &Path<'_>,
    ) -> Option<Value> {
        let len = items.len() as u64;
        let max = schema.json["maxItems"].as_u64().unwrap_or(MAX_ITEMS);
        if len > max {
            return self.reject(at, format!("has {len} items; at most {max} are allowed"));
        }
        if len < schema.json["minItems"].as_u64().unwrap_or(0) {
            return self.reject(at, "must have at least one element");
        }

        let mut canonical = Vec::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            canonical.push(self.walk(item_schema, item, &at.index(index)));
        }
        Some(Value::Array(canonical))
    }

    fn text(&self, schema: &Node, text: &str) -> Result<Value, String> {
        let len = text.len() as u64;
        let max = schema.max_length.unwrap_or(MAX_TEXT_BYTES);
        if len > max {
            return Err(format!("has {len} bytes; at most {max} are allowed"));
        }
        if len < schema.min_length.unwrap_or(0) {
            return Err("cannot be empty".to_owned());
        }

        let Some(values) = schema.allowed_values else {
            return formats::check(schema.json, text, self.source).map(Value::from);
        };
        if let Some(reason) = schema.json["x-unsupported-values"][text].as_str() {
            return Err(format!("{text} {}", unsupported(reason)));
        }
        let text = schema.json["x-aliases"][text].as_str().unwrap_or(text);
        let found = values.iter().find(|value| *value == text).cloned();
        found.ok_or_else(|| format!("{}, not {:?}", one_of(values), excerpt(text)))
    }
}

/// Turns the sentence in an `x-unsupported` keyword into a violation.
fn unsupported(reason: &str) -> String {
    format!("is not supported. {}", reason.trim_end_matches('.'))
}

fn one_of(values: &[Value]) -> String {
    let name = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    format!("must be one of {}", values.iter().map(name).collect::<Vec<_>>().join(", "))
}

fn integer(schema: &Node, number: Option<u64>) -> Result<Value, String> {
    if let Some(values) = schema.allowed_values {
        return number
            .map(Value::from)
            .filter(|n| values.contains(n))
            .ok_or_else(|| one_of(values));
    }
    let min = schema.json["minimum"].as_u64().unwrap_or(0);
    let max = schema.json["maximum"].as_u64().unwrap_or(u64::MAX);
    let number = number.filter(|number| (min..=max).contains(number));
    number.map(Value::from).ok_or_else(|| format!("must be an integer from {min} to {max}"))
}

fn wrong_type(schema: &Node, expected: &str, value: &Value) -> String {
    let expected = match expected {
        "string" if schema.format == Some("duration") => "a duration such as 30s",
        "string" => "a string",
        "integer" => "an integer",
        "boolean" => "true or false",
        "array" => "a list",
        _ => "an object",
    };
    let actual = match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    };
    format!("must be {expected}, not {actual}")
}

/// Returns a value that deserializes as the schema's type.
fn placeholder(schema: &Value) -> Value {
    let Some(required) = schema["required"].as_array() else {
        return schema["examples"].get(0).cloned().unwrap_or_else(|| zero_value(schema));
    };
    let names = required.iter().filter_map(Value::as_str);
    names.map(|name| (name, placeholder(&schema["properties"][name]))).collect()
}
