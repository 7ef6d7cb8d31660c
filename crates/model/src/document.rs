//! The user-facing representation of a resource: Kuma's JSON envelope.
//!
//! Parsing separates the typed metadata from the spec, which admission validates against the kind's
//! schema. Callers convert YAML to JSON first.

#[cfg(test)]
mod tests;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;

use crate::kind::Scope;
use crate::resource::{Labels, Timestamp, labels};
use crate::violation::{Violation, Violations, path};
use crate::{Key, Kind, Resource, Spec};

/// The default mesh for mesh-scoped kinds, as in Kuma.
pub const DEFAULT_MESH: &str = "default";

/// A parsed envelope with an unvalidated spec.
#[derive(Debug, Clone, PartialEq)]
pub struct Document {
    pub kind: Kind,
    /// Empty for global-scoped kinds.
    pub mesh: String,
    pub name: String,
    pub labels: Labels,
    pub spec: Map<String, Value>,
}

/// The resource key in a request URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedKey<'a> {
    pub kind: Kind,
    /// Empty for global-scoped kinds.
    pub mesh: &'a str,
    pub name: &'a str,
}

impl Document {
    /// Parses an envelope and collects all of its violations. An invalid type ends parsing early.
    pub fn parse(value: Value) -> Result<Self, Vec<Violation>> {
        Self::parse_envelope(value, None)
    }

    /// Parses an envelope and checks that it matches the request URL.
    pub fn parse_at(value: Value, expected: ExpectedKey<'_>) -> Result<Self, Vec<Violation>> {
        Self::parse_envelope(value, Some(expected))
    }

    pub fn key(&self) -> Key {
        Key::new(self.kind, &self.mesh, &self.name)
    }

    fn parse_envelope(
        value: Value,
        expected: Option<ExpectedKey<'_>>,
    ) -> Result<Self, Vec<Violation>> {
        let Value::Object(mut fields) = value else {
            return Err(vec![Violation::new("", "a resource must be a JSON object")]);
        };
        let mut violations = Violations::default();
        let kind = take_kind(&mut fields).map_err(|violation| vec![violation])?;
        let name = take_string(&mut fields, "name", &mut violations);
        let mesh = take_string(&mut fields, "mesh", &mut violations);
        let mut labels = take_labels(&mut fields, &mut violations);
        for computed in ["creationTime", "modificationTime", "kri"] {
            fields.remove(computed);
        }
        if kind.info().has_envelope() {
            fields = take_spec(fields, kind, &mut violations);
        } else if fields.get("spec").is_some_and(Value::is_null) {
            // An empty `spec:` in YAML.
            fields.remove("spec");
        } else if fields.contains_key("spec") {
            let reason = format!("the fields of a {kind} must be at the top level, not under spec");
            violations.add("spec", reason);
        }
        let mesh = match (kind.scope(), mesh.is_empty(), expected) {
            (Scope::Mesh, true, Some(expected)) => expected.mesh.to_owned(),
            (Scope::Mesh, true, None) => DEFAULT_MESH.to_owned(),
            // Kuma ignores the field. It is kept as in the Kubernetes format, and validation warns about it.
            (Scope::Global, false, _) if kind != Kind::Mesh || mesh == name => {
                labels.entry(labels::MESH.to_owned()).or_insert(mesh);
                String::new()
            }
            (Scope::Global, false, _) => {
                violations.add("mesh", format!("must not be set: {kind} is not mesh-scoped"));
                String::new()
            }
            _ => mesh,
        };
        let document = Self { kind, mesh, name, labels, spec: fields };
        if let Some(expected) = expected {
            document.check_key(expected, &mut violations);
        }
        violations.into_result()?;
        Ok(document)
    }

    fn check_key(&self, expected: ExpectedKey<'_>, violations: &mut Violations) {
        for (field, actual, from_url) in [
            ("type", self.kind.name(), expected.kind.name()),
            ("mesh", &*self.mesh, expected.mesh),
            ("name", &*self.name, expected.name),
        ] {
            if actual != from_url && !(field == "mesh" && self.kind != expected.kind) {
                let reason = format!("{field} from the URL has to be the same as in body");
                violations.add(field, reason);
            }
        }
    }
}

/// Extracts `spec` and reports any remaining top-level fields.
fn take_spec(
    mut fields: Map<String, Value>,
    kind: Kind,
    violations: &mut Violations,
) -> Map<String, Value> {
    // The control plane computes the status.
    fields.remove("status");
    let spec = fields.remove("spec");
    for field in fields.keys() {
        violations
            .add(path::field("", field), format!("the fields of a {kind} must be under spec"));
    }
    match spec {
        Some(Value::Object(spec)) => spec,
        None | Some(Value::Null) => {
            violations.add("spec", "must be defined");
            Map::new()
        }
        Some(_) => {
            violations.add("spec", "must be an object");
            Map::new()
        }
    }
}

fn take_kind(fields: &mut Map<String, Value>) -> Result<Kind, Violation> {
    match fields.remove("type") {
        Some(Value::String(name)) => name
            .parse()
            .map_err(|unknown: crate::UnknownKind| Violation::new("type", unknown.to_string())),
        Some(_) => Err(Violation::new("type", "must be a string")),
        None if fields.contains_key("apiVersion") => {
            // Proxies register these kinds themselves, so `higuma apply` would not help.
            let hint = match fields.get("kind").and_then(Value::as_str) {
                Some("Dataplane" | "ZoneIngress" | "ZoneEgress") => {
                    "but the Universal format is required:"
                }
                _ => "which `higuma apply` converts to the Universal format:",
            };
            let reason = format!(
                "is missing: this is the Kubernetes format, {hint} type, mesh and name at \
                 the top level"
            );
            Err(Violation::new("type", reason))
        }
        None => Err(Violation::new("type", "is missing; set it to the resource type")),
    }
}

fn take_string(fields: &mut Map<String, Value>, name: &str, violations: &mut Violations) -> String {
    match fields.remove(name) {
        Some(Value::String(text)) => text,
        Some(Value::Null) | None => String::new(),
        Some(_) => {
            violations.add(name, "must be a string");
            String::new()
        }
    }
}

fn take_labels(fields: &mut Map<String, Value>, violations: &mut Violations) -> Labels {
    let entries = match fields.remove("labels") {
        Some(Value::Object(entries)) => entries,
        Some(Value::Null) | None => return Labels::new(),
        Some(_) => {
            violations.add("labels", "must be an object");
            return Labels::new();
        }
    };
    let mut labels = Labels::new();
    for (key, value) in entries {
        match value {
            Value::String(value) => {
                labels.insert(key, value);
            }
            _ => {
                violations.add(path::key("labels", &key), "must be a string; put it in quotes");
            }
        }
    }
    labels
}

/// Renders a resource in Kuma's JSON format. Omits secret data; see [`render_secret`].
pub fn render(resource: &Resource) -> Value {
    let mut fields = Map::new();
    fields.insert("type".to_owned(), resource.key.kind().name().into());
    if resource.key.kind().scope() == Scope::Mesh {
        fields.insert("mesh".to_owned(), resource.key.mesh().into());
    }
    fields.insert("name".to_owned(), resource.key.name().into());
    fields.insert("creationTime".to_owned(), rfc3339(resource.created).into());
    fields.insert("modificationTime".to_owned(), rfc3339(resource.modified).into());
    if !resource.labels.is_empty() {
        let labels =
            resource.labels.iter().map(|(key, value)| (key.clone(), value.as_str().into()));
        fields.insert("labels".to_owned(), Value::Object(labels.collect()));
    }
    if let Spec::Json(json) = &resource.spec {
        // Admission stores only JSON objects. Anything else renders as an empty spec.
        let spec: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
        if resource.key.kind().info().has_envelope() {
            fields.insert("spec".to_owned(), Value::Object(spec));
        } else {
            fields.extend(spec);
        }
    }
    Value::Object(fields)
}

/// Renders a resource with its secret bytes in `data`, as base64. Use only for authorized callers.
pub fn render_secret(resource: &Resource) -> Value {
    let mut value = render(resource);
    if let (Spec::Secret(secret), Value::Object(fields)) = (&resource.spec, &mut value) {
        fields.insert("data".to_owned(), STANDARD.encode(&secret.bytes).into());
    }
    value
}

/// Formats a time as RFC 3339 in UTC with milliseconds. Years outside 1 to 9999 yield Kuma's zero
/// time.
pub fn rfc3339(at: Timestamp) -> String {
    let format =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let nanos = i128::from(at.0) * 1_000_000;
    OffsetDateTime::from_unix_timestamp_nanos(nanos)
        .ok()
        .filter(|time| time.year() >= 1)
        .and_then(|time| time.format(format).ok())
        .unwrap_or_else(|| "0001-01-01T00:00:00Z".to_owned())
}

/// Parses an RFC 3339 time with millisecond precision.
pub fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    i64::try_from(time.unix_timestamp_nanos().div_euclid(1_000_000)).ok().map(Timestamp)
}
