//! Traversal of a JSON object against a schema.

use serde_json::{Map, Value};

use super::scalar::{self, type_name};
use super::{Field, MAX_DEPTH, MAX_ELEMENTS, MAX_TEXT_BYTES, Shape, Source, Support};
use crate::violation::{MAX_VIOLATIONS, Violations, excerpt, path};

const UNSUPPORTED: &str = "Higuma does not support";

/// Returns a message suffix that suggests an alternative to an unsupported field or value.
pub(super) fn alternative(name: &str) -> &'static str {
    match name {
        "requestTimeout" | "request_timeout" => {
            ": the CA runs inside the control plane and needs no timeout"
        }
        "BUILTIN" => ": run your own gateway with type DELEGATED",
        _ => "",
    }
}

pub(super) struct Walker {
    source: Source,
    /// Set while visiting an unsupported field, so that its children are not reported as well.
    in_unsupported_field: bool,
    pub(super) violations: Violations,
    pub(super) unknown: Vec<String>,
    pub(super) ignored: Vec<String>,
}

impl Walker {
    pub(super) fn new(source: Source) -> Self {
        Self {
            source,
            in_unsupported_field: false,
            violations: Violations::default(),
            unknown: Vec::new(),
            ignored: Vec::new(),
        }
    }

    /// Canonicalizes the fields of a message.
    pub(super) fn message(
        &mut self,
        fields: &'static [Field],
        object: &Map<String, Value>,
        path: &str,
    ) -> Map<String, Value> {
        for name in object.keys() {
            let known = |field: &Field| field.name == name || field.json_name() == *name;
            if !fields.iter().any(known) && self.unknown.len() < MAX_VIOLATIONS {
                self.unknown.push(path::field(path, name));
            }
        }
        debug_assert!(
            fields.is_sorted_by_key(|field| field.number),
            "schema of {path:?} is not sorted"
        );
        let mut canonical = Map::new();
        for field in fields {
            let json_name = field.json_name();
            let path = path::field(path, &json_name);
            let input = self.lookup(field, &json_name, object, &path);
            let Some(value) = input.and_then(|value| self.field(field, value, &path)) else {
                if let (None, Some(reason)) = (input, field.required) {
                    self.violations.add(&path, reason);
                }
                continue;
            };
            if !field.shape.is_default(&value) {
                canonical.insert(json_name.into_owned(), value);
            } else if let Some(reason) = field.required {
                self.violations.add(&path, reason);
            }
        }
        canonical
    }

    /// Looks up a field by either of its names. As in proto3 JSON, `null` means absent.
    fn lookup<'v>(
        &mut self,
        field: &Field,
        json_name: &str,
        object: &'v Map<String, Value>,
        path: &str,
    ) -> Option<&'v Value> {
        let camel = object.get(json_name);
        let original = if json_name == field.name { None } else { object.get(field.name) };
        if camel.is_some() && original.is_some() {
            self.violations.add(path, format!("is specified twice, also as {}", field.name));
        }
        camel.or(original).filter(|value| !value.is_null())
    }

    fn field(&mut self, field: &'static Field, value: &Value, path: &str) -> Option<Value> {
        let operator = self.source == Source::Operator && !self.in_unsupported_field;
        match field.support {
            Support::Computed if operator => {
                self.ignored.push(path.to_owned());
                None
            }
            Support::Unsupported | Support::UnsupportedUnlessBlank
                if self.source != Source::Peer && !self.in_unsupported_field =>
            {
                self.in_unsupported_field = true;
                let value = self.value(&field.shape, value, path);
                self.in_unsupported_field = false;
                let is_set = |value: &Value| match field.support {
                    Support::UnsupportedUnlessBlank => !field.shape.is_blank(value),
                    _ => !field.shape.is_default(value),
                };
                // Keep the rejected value, because cross-field validation needs it.
                let value = value.filter(is_set)?;
                let reason = format!("{UNSUPPORTED} this field yet{}", alternative(field.name));
                self.violations.add(path, reason);
                Some(value)
            }
            _ => self.value(&field.shape, value, path),
        }
    }

    /// Canonicalizes a value without dropping defaults. Returns `None` if it is invalid.
    fn value(&mut self, shape: &'static Shape, value: &Value, path: &str) -> Option<Value> {
        match shape {
            Shape::Optional(shape) => self.value(shape, value, path),
            Shape::Message(fields) => {
                let object = self.object(value, path)?;
                Some(Value::Object(self.message(fields, object, path)))
            }
            Shape::List(element) => self.list(element, value, path),
            Shape::Map(element) => self.map(element, value, path),
            Shape::Struct => {
                let object = self.object(value, path)?;
                self.free_form(&Value::Object(object.clone()), path, MAX_DEPTH)
            }
            Shape::Enum { names, unsupported } => {
                let name = self.scalar(scalar::enumeration(names, value), path)?;
                self.check_supported(name, unsupported, path)
            }
            Shape::Plugin { supported, kong_only } => {
                self.scalar(scalar::plugin(supported, kong_only, value), path)
            }
            Shape::Text => {
                let text = self.scalar(scalar::text(value), path)?;
                self.check_limit(text.as_str().map_or(0, str::len), MAX_TEXT_BYTES, "bytes", path)?;
                Some(text)
            }
            Shape::Bool => self.scalar(scalar::boolean(value), path),
            Shape::Uint32 => self.scalar(scalar::uint32(value), path),
            Shape::Port => self.scalar(scalar::port(value), path),
            Shape::Uint64 => self.scalar(scalar::uint64(value), path),
            Shape::Double => self.scalar(scalar::double(value), path),
            Shape::Duration => self.scalar(scalar::duration(value), path),
            Shape::Timestamp => self.scalar(scalar::timestamp(value), path),
        }
    }

    fn scalar(&mut self, result: Result<Value, String>, path: &str) -> Option<Value> {
        match result {
            Ok(value) => Some(value),
            Err(reason) => {
                self.violations.add(path, reason);
                None
            }
        }
    }

    fn check_supported(&mut self, name: Value, unsupported: &[&str], path: &str) -> Option<Value> {
        let rejected = self.source != Source::Peer && !self.in_unsupported_field;
        let rejected = name.as_str().filter(|name| rejected && unsupported.contains(name));
        if let Some(name) = rejected {
            self.violations.add(path, format!("{UNSUPPORTED} {name:?} yet{}", alternative(name)));
            return None;
        }
        Some(name)
    }

    fn object<'v>(&mut self, value: &'v Value, path: &str) -> Option<&'v Map<String, Value>> {
        let Value::Object(object) = value else {
            self.violations.add(path, format!("must be an object, not {}", type_name(value)));
            return None;
        };
        self.check_limit(object.len(), MAX_ELEMENTS, "entries", path)?;
        Some(object)
    }

    fn list(&mut self, element: &'static Shape, value: &Value, path: &str) -> Option<Value> {
        let Value::Array(elements) = value else {
            self.violations.add(path, format!("must be a list, not {}", type_name(value)));
            return None;
        };
        self.check_limit(elements.len(), MAX_ELEMENTS, "elements", path)?;
        let canonical = elements.iter().enumerate();
        // Replace an invalid element with a placeholder, so that later violations have the right
        // index.
        let canonical = canonical.map(|(index, value)| {
            let path = path::index(path, index);
            self.value(element, value, &path).unwrap_or_else(|| element.default_value())
        });
        Some(Value::Array(canonical.collect()))
    }

    fn map(&mut self, element: &'static Shape, value: &Value, path: &str) -> Option<Value> {
        let object = self.object(value, path)?;
        let mut entries = Map::new();
        for (key, value) in sorted(object) {
            let path = path::key(path, key);
            if key.len() > MAX_TEXT_BYTES {
                self.violations.add(path, "the key is too long");
            } else if let Some(value) = self.value(element, value, &path) {
                entries.insert(key.clone(), value);
            }
        }
        Some(Value::Object(entries))
    }

    /// Canonicalizes a free-form value. Keys are sorted, and `1.0` becomes `1`.
    fn free_form(&mut self, value: &Value, path: &str, depth: usize) -> Option<Value> {
        if depth == 0 {
            self.violations.add(path, format!("is nested deeper than {MAX_DEPTH} levels"));
            return None;
        }
        match value {
            Value::Object(object) => {
                let entries = sorted(object);
                let entries = entries.into_iter().map(|(key, value)| {
                    Some((key.clone(), self.free_form(value, &path::field(path, key), depth - 1)?))
                });
                entries.collect::<Option<Map<_, _>>>().map(Value::Object)
            }
            Value::Array(elements) => {
                self.check_limit(elements.len(), MAX_ELEMENTS, "elements", path)?;
                let elements = elements.iter().enumerate();
                let elements = elements
                    .map(|(i, value)| self.free_form(value, &path::index(path, i), depth - 1));
                elements.collect::<Option<Vec<_>>>().map(Value::Array)
            }
            Value::Number(_) => self.scalar(scalar::double(value), path),
            other => Some(other.clone()),
        }
    }

    fn check_limit(&mut self, actual: usize, limit: usize, unit: &str, path: &str) -> Option<()> {
        if actual > limit {
            self.violations.add(path, format!("has {actual} {unit}; at most {limit} are allowed"));
            return None;
        }
        Some(())
    }
}

impl Shape {
    /// Returns whether proto3 JSON omits the value.
    fn is_default(&self, value: &Value) -> bool {
        match self {
            Self::Text | Self::Plugin { .. } => value == "",
            Self::Bool => value == false,
            Self::Uint32 | Self::Port => value.as_u64() == Some(0),
            Self::Uint64 => value == "0",
            Self::Double => value.as_f64() == Some(0.0),
            Self::Enum { names, .. } => value.as_str() == names.first().copied(),
            Self::List(_) => value.as_array().is_some_and(Vec::is_empty),
            Self::Map(_) => value.as_object().is_some_and(Map::is_empty),
            Self::Duration
            | Self::Timestamp
            | Self::Struct
            | Self::Optional(_)
            | Self::Message(_) => false,
        }
    }

    /// Returns whether the value is a default or a message that contains only blank values.
    fn is_blank(&self, value: &Value) -> bool {
        match (self, value) {
            (Self::Struct, Value::Object(entries)) => entries.is_empty(),
            (Self::Message(fields), Value::Object(entries)) => {
                entries.iter().all(|(name, value)| {
                    let field = fields.iter().find(|field| field.json_name() == *name);
                    field.is_some_and(|field| field.shape.is_blank(value))
                })
            }
            _ => self.is_default(value),
        }
    }

    /// Returns the placeholder for an invalid list element.
    fn default_value(&self) -> Value {
        match self {
            Self::Message(_) | Self::Map(_) | Self::Struct => Value::Object(Map::new()),
            Self::List(_) => Value::Array(Vec::new()),
            Self::Bool => Value::Bool(false),
            Self::Uint32 | Self::Port | Self::Double => Value::from(0),
            Self::Optional(shape) => shape.default_value(),
            _ => Value::from(""),
        }
    }
}

fn sorted(object: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut entries: Vec<_> = object.iter().collect();
    entries.sort_unstable_by_key(|(key, _)| *key);
    entries
}

/// Formats a value for an error message. Strings are quoted to set them apart from the message.
pub(super) fn display_value(value: &Value) -> String {
    match value {
        Value::String(text) => format!("\"{}\"", excerpt(text)),
        other => excerpt(&other.to_string()),
    }
}
