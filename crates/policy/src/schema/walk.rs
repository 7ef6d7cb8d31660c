//! Traversal of a spec against its schema. It collects every violation and builds the canonical
//! form: fields in schema order, map keys sorted, defaults omitted.

use serde::Deserialize as _;
use serde_json::{Map, Value};

use super::{formats, zero_value};
use crate::kind::SpecSource;
use crate::tags::{self, TagContext, Tags};
use crate::violation::{MAX_VIOLATIONS, Violation, Violations, excerpt, path};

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
    pub(crate) fn walk(&mut self, schema: &Value, value: &Value, at: &str) -> Value {
        self.value(schema, value, at).unwrap_or_else(|| placeholder(schema))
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

    fn reject(&mut self, at: &str, reason: impl Into<String>) -> Option<Value> {
        self.violations.add(at, reason);
        self.mark_invalid(at);
        None
    }

    fn mark_invalid(&mut self, at: &str) {
        if self.invalid.len() < MAX_VIOLATIONS {
            self.invalid.push(at.to_owned());
        }
    }

    fn value(&mut self, schema: &Value, value: &Value, at: &str) -> Option<Value> {
        if let Some(reason) = schema["x-unsupported"].as_str() {
            let is_unset = *value == false || value.as_array().is_some_and(Vec::is_empty);
            return if is_unset { None } else { self.reject(at, unsupported(reason)) };
        }
        let checked = match (schema["type"].as_str(), value) {
            _ if schema["format"] == "percent" => formats::percent(value),
            _ if schema["format"] == "decimal" => formats::decimal(value),
            (Some("number"), _) => formats::number(schema, value),
            _ if schema["format"] == "port-or-name" => formats::port_or_name(value),
            (None, _) | (Some("boolean"), Value::Bool(_)) => Ok(value.clone()),
            (Some("object"), Value::Object(fields)) if schema["properties"].is_object() => {
                let is_empty = fields.values().all(Value::is_null);
                if is_empty && schema["minProperties"] == 1 && self.source == SpecSource::User {
                    return self.reject(at, "must have at least one field");
                }
                return Some(self.object(schema, fields, at));
            }
            (Some("object"), Value::Object(entries)) => return self.map(schema, entries, at),
            (Some("array"), Value::Array(items)) => return self.list(schema, items, at),
            (Some("string"), Value::String(text)) => self.text(schema, text),
            (Some("integer"), Value::Number(number)) => integer(schema, number.as_u64()),
            (Some("integer"), Value::String(text)) if self.is_proto => {
                integer(schema, text.parse().ok())
            }
            (Some(expected), _) => Err(wrong_type(schema, expected, value)),
        };
        checked.map_or_else(|reason| self.reject(at, reason), Some)
    }

    fn object(&mut self, schema: &Value, fields: &Map<String, Value>, at: &str) -> Value {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let (mut canonical, mut known) = (Map::new(), Vec::new());
        for (name, property) in properties {
            let mut found = fields.get_key_value(name);
            let alias = self.is_proto.then(|| snake_case(name)).filter(|alias| alias != name);
            if let Some(entry) = alias.and_then(|alias| fields.get_key_value(&alias)) {
                known.push(entry.0);
                if found.replace(entry).is_some() {
                    let reason = format!("is specified twice, also as {}", entry.0);
                    self.reject(&path::field(at, name), reason);
                }
            }
            known.push(name);
            let is_required =
                schema["required"].as_array().is_some_and(|all| all.iter().any(|n| n == name));
            let value = match found.map(|(_, value)| value).filter(|value| !value.is_null()) {
                Some(value) => self.value(property, value, &path::field(at, name)),
                None if is_required => self.reject(&path::field(at, name), "must be defined"),
                None => None,
            };
            if value.is_none() && is_required && property["enum"].is_array() {
                // The other fields of a union depend on this one.
                self.mark_invalid(at);
            }
            let value = value.or_else(|| is_required.then(|| placeholder(property)));
            canonical.extend(
                value.filter(|value| *value != property["default"]).map(|v| (name.clone(), v)),
            );
        }
        let unknown = fields.keys().filter(|name| !known.contains(name));
        let room = MAX_VIOLATIONS.saturating_sub(self.unknown.len());
        self.unknown.extend(unknown.take(room).map(|name| path::field(at, name)));
        Value::Object(canonical)
    }

    fn map(&mut self, schema: &Value, entries: &Map<String, Value>, at: &str) -> Option<Value> {
        if entries.len() as u64 > schema["maxProperties"].as_u64().unwrap_or(MAX_ITEMS) {
            return self.reject(at, format!("has too many entries ({})", entries.len()));
        }
        let mut canonical = Map::new();
        for (key, value) in entries {
            let value = self.value(&schema["additionalProperties"], value, &path::key(at, key));
            canonical.extend(value.map(|value| (key.clone(), value)));
        }
        canonical.sort_keys();
        let canonical = Value::Object(canonical);
        let context = match schema["format"].as_str().filter(|_| self.source == SpecSource::User) {
            Some("tags") => TagContext::Proxy,
            Some("selector") => TagContext::Selector,
            _ => return Some(canonical),
        };
        let tags = Tags::deserialize(&canonical).unwrap_or_default();
        tags::check(&tags, context, at, &mut self.violations);
        Some(canonical)
    }

    fn list(&mut self, schema: &Value, items: &[Value], at: &str) -> Option<Value> {
        let (len, max) = (items.len() as u64, schema["maxItems"].as_u64().unwrap_or(MAX_ITEMS));
        if len > max {
            return self.reject(at, format!("has {len} items; at most {max} are allowed"));
        }
        if len < schema["minItems"].as_u64().unwrap_or(0) {
            return self.reject(at, "must have at least one element");
        }
        let items = items.iter().enumerate();
        Some(
            items.map(|(i, item)| self.walk(&schema["items"], item, &path::index(at, i))).collect(),
        )
    }

    fn text(&self, schema: &Value, text: &str) -> Result<Value, String> {
        let (len, max) =
            (text.len() as u64, schema["maxLength"].as_u64().unwrap_or(MAX_TEXT_BYTES));
        if len > max {
            return Err(format!("has {len} bytes; at most {max} are allowed"));
        }
        if len < schema["minLength"].as_u64().unwrap_or(0) {
            return Err("cannot be empty".to_owned());
        }
        if let Some(values) = schema["enum"].as_array() {
            if let Some(reason) = schema["x-unsupported-values"][text].as_str() {
                return Err(format!("{text} {}", unsupported(reason)));
            }
            let text = schema["x-aliases"][text].as_str().unwrap_or(text);
            let found = values.iter().find(|value| *value == text).cloned();
            return found.ok_or_else(|| format!("{}, not {:?}", one_of(values), excerpt(text)));
        }
        formats::check(schema, text, self.source).map(Value::from)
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

fn integer(schema: &Value, number: Option<u64>) -> Result<Value, String> {
    if let Some(values) = schema["enum"].as_array() {
        return number
            .map(Value::from)
            .filter(|n| values.contains(n))
            .ok_or_else(|| one_of(values));
    }
    let min = schema["minimum"].as_u64().unwrap_or(0);
    let max = schema["maximum"].as_u64().unwrap_or(u64::MAX);
    let number = number.filter(|number| (min..=max).contains(number));
    number.map(Value::from).ok_or_else(|| format!("must be an integer from {min} to {max}"))
}

fn wrong_type(schema: &Value, expected: &str, value: &Value) -> String {
    let expected = match expected {
        "string" if schema["format"] == "duration" => "a duration such as 30s",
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

fn snake_case(name: &str) -> String {
    let mut snake = String::with_capacity(name.len());
    for c in name.chars() {
        snake.extend(c.is_ascii_uppercase().then_some('_'));
        snake.push(c.to_ascii_lowercase());
    }
    snake
}
