//! JSON Schemas of whole manifests, generated from the field tables and the policy types.

use std::sync::OnceLock;

use higuma_policy::capability::{FieldType, Requirement, requirements};
use serde_json::{Map, Value, json};

use super::walk::alternative;
use super::{Field, Shape, Support, schema_for, system};
use crate::violation::path;
use crate::{Author, DEFAULT_MESH, Kind, Scope, Spec, policy_scope};

const DIALECT: &str = "https://json-schema.org/draft/2020-12/schema";

impl Kind {
    /// Returns the fields of a canonical spec that need a capability, with their paths in a manifest.
    pub fn requirements(self, spec: &Spec) -> Vec<Requirement> {
        let mut found = requirements(self.spec_schema(), &policy_scope::to_value(spec));
        if self.info().has_envelope() {
            for required in &mut found {
                required.field = path::join("spec", &required.field);
            }
        }
        found
    }

    fn spec_schema(self) -> &'static Value {
        static FROM_TABLES: [OnceLock<Value>; Kind::ALL.len()] =
            [const { OnceLock::new() }; Kind::ALL.len()];

        if let Some(policy) = self.info().policy {
            return policy.schema();
        }
        if let Some(spec) = self.info().spec {
            return spec.schema();
        }
        let fields = if self == Self::Secret { system::SECRET } else { schema_for(self) };
        FROM_TABLES[self as usize].get_or_init(|| message(fields))
    }

    /// Returns the JSON Schema of a manifest in Universal format, or `None` if only the control
    /// plane writes the kind.
    ///
    /// All subschemas are inlined. A field that Kuma has and Higuma rejects carries the reason in
    /// `x-unsupported`, and a field that the control plane sets is `readOnly`.
    pub fn schema(self) -> Option<Value> {
        let info = self.info();
        if info.author == Author::ControlPlane {
            return None;
        }
        let mut spec = self.spec_schema().clone();
        rename_duration_format(&mut spec);
        let description = spec.get("description").cloned().unwrap_or_else(|| summary(self).into());
        let mut properties = envelope(self);
        let mut required = vec![json!("type"), json!("name")];
        if info.has_envelope() {
            spec.as_object_mut()?.retain(|key, _| !matches!(&**key, "$schema" | "title"));
            spec["description"] = match info.policy {
                Some(_) => "The proxies that the policy selects, and their settings.".into(),
                None => format!("The definition of the {self}.").into(),
            };
            if self.has_status() {
                let status = json!({"type": "object", "readOnly": true, "description":
                    "The host names, VIPs and members of the service, as the queried zone sees them."});
                properties.insert("status".to_owned(), status);
            }
            properties.insert("spec".to_owned(), spec);
            required.push(json!("spec"));
        } else {
            properties.extend(spec["properties"].as_object().cloned().unwrap_or_default());
            required.extend(spec["required"].as_array().cloned().unwrap_or_default());
        }
        for (name, event) in [("creationTime", "created"), ("modificationTime", "last changed")] {
            let time = json!({"type": "string", "format": "date-time", "readOnly": true,
                "description": format!("The time at which the resource was {event}.")});
            properties.insert(name.to_owned(), time);
        }
        Some(json!({
            "$schema": DIALECT,
            "title": self.name(),
            "description": description,
            "type": "object",
            "properties": properties,
            "required": required,
            "additionalProperties": false,
        }))
    }
}

/// JSON Schema reserves the format `duration` for ISO 8601, so validators would reject `5s`.
fn rename_duration_format(schema: &mut Value) {
    if schema["format"] == "duration" {
        schema["format"] = "go-duration".into();
    }
    match schema {
        Value::Object(fields) => fields.values_mut().for_each(rename_duration_format),
        Value::Array(items) => items.iter_mut().for_each(rename_duration_format),
        _ => {}
    }
}

/// Describes a kind that is not a policy. A policy is described by its type's documentation.
fn summary(kind: Kind) -> &'static str {
    match kind {
        Kind::Mesh => {
            "An isolated set of services, with its own certificate authority and policies."
        }
        Kind::Secret => "Confidential data of a mesh, such as the key of a provided CA.",
        Kind::Zone => "The global control plane's settings for one zone.",
        Kind::ZoneIngress => "A proxy that receives traffic from other zones.",
        Kind::ZoneEgress => "A proxy through which traffic leaves a zone.",
        Kind::Dataplane => {
            "A sidecar proxy, with the services that its application offers and calls."
        }
        _ => "",
    }
}

/// Returns the fields that identify a resource.
fn envelope(kind: Kind) -> Map<String, Value> {
    let fields = [
        ("type", json!({"description": "The kind of resource.", "type": "string", "enum": [kind]})),
        (
            "mesh",
            json!({"description": "The mesh that the resource belongs to.", "type": "string",
                "default": DEFAULT_MESH}),
        ),
        (
            "name",
            json!({"description": "The name of the resource, a lowercase DNS subdomain.",
                "type": "string"}),
        ),
        (
            "labels",
            json!({"description": "Key-value metadata, in the syntax of Kubernetes labels.",
                "type": "object", "additionalProperties": {"type": "string"}}),
        ),
    ];
    let applies = |(name, _): &(&str, Value)| *name != "mesh" || kind.scope() == Scope::Mesh;
    fields.into_iter().filter(applies).map(|(name, schema)| (name.to_owned(), schema)).collect()
}

fn message(fields: &[Field]) -> Value {
    let properties = fields.iter().map(|field| (field.json_name().into_owned(), property(field)));
    let mut schema = json!({"type": "object", "properties": properties.collect::<Map<_, _>>(),
        "additionalProperties": false});
    let required = fields.iter().filter(|field| field.required.is_some());
    let required: Vec<_> = required.map(Field::json_name).collect();
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schema
}

fn property(field: &Field) -> Value {
    let mut schema = field.contents.map_or_else(|| shape(&field.shape), message);
    match field.support {
        Support::Supported => {
            schema["description"] = field.doc.into();
            if let Some(field_type) = field.names {
                schema[FieldType::KEYWORD] = json!(field_type);
            }
        }
        Support::Computed => {
            schema = json!({"type": schema["type"], "description": field.doc, "readOnly": true});
        }
        Support::Unsupported | Support::UnsupportedUnlessBlank => {
            let reason =
                format!("Higuma does not support this field yet{}", alternative(field.name));
            schema = json!({"type": schema["type"], "x-unsupported": reason});
        }
    }
    schema
}

fn shape(value: &Shape) -> Value {
    match value {
        Shape::Text => json!({"type": "string"}),
        Shape::Bool => json!({"type": "boolean"}),
        Shape::Uint32 => json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
        Shape::Port => json!({"type": "integer", "minimum": 1, "maximum": u16::MAX}),
        Shape::Uint64 => json!({"type": "string", "pattern": "^[0-9]+$"}),
        Shape::Double => json!({"type": "number"}),
        Shape::Duration => json!({"type": "string", "format": "duration", "examples": ["1.5s"]}),
        Shape::Timestamp => json!({"type": "string", "format": "date-time"}),
        Shape::Struct => json!({"type": "object"}),
        Shape::Enum { names, unsupported } => {
            let supported = names.iter().filter(|name| !unsupported.contains(name));
            let mut schema = json!({"type": "string", "enum": supported.collect::<Vec<_>>()});
            for name in *unsupported {
                let reason = format!("Higuma does not support this value yet{}", alternative(name));
                schema["x-unsupported-values"][*name] = reason.into();
            }
            schema
        }
        Shape::Plugin { supported, .. } => json!({"type": "string", "enum": supported}),
        Shape::Optional(inner) => shape(inner),
        Shape::Message(fields) => message(fields),
        Shape::List(element) => json!({"type": "array", "items": shape(element)}),
        Shape::Map(element) => json!({"type": "object", "additionalProperties": shape(element)}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{CaBackend, Prometheus};

    /// Returns a value that sets every field of `schema`.
    fn sample(schema: &Value) -> Value {
        if let Some(fields) = schema["properties"].as_object() {
            return fields.iter().map(|(name, field)| (name.clone(), sample(field))).collect();
        }
        match schema["type"].as_str().unwrap() {
            "object" => json!({"a": "b"}),
            "array" => json!([sample(&schema["items"])]),
            "integer" => json!(7),
            "boolean" => json!(true),
            _ => json!("a"),
        }
    }

    #[test]
    fn documented_contents_are_known_to_their_types() {
        let mesh = Kind::Mesh.schema().unwrap();
        let conf = |section: &str| {
            let backend = &mesh["properties"][section]["properties"]["backends"]["items"];
            sample(&backend["properties"]["conf"])
        };
        let (ca, metrics) = (conf("mtls"), conf("metrics"));
        assert_eq!((&ca["caCert"]["RSAbits"], &metrics["port"]), (&json!(7), &json!(7)));
        let ca = json!({"name": "ca", "type": "builtin", "conf": ca});
        let decoded: (CaBackend, Prometheus) =
            serde_json::from_value(json!([ca, metrics])).unwrap();
        // Each of these types keeps the fields that it does not know in a map named `unknown`.
        let text = format!("{decoded:?}");
        assert!(text.contains("unknown: {}") && !text.contains("unknown: {\""), "{text}");
    }

    #[test]
    fn schema_follows_the_layout_of_the_manifest() {
        let fields = |kind: Kind| {
            let schema = kind.schema().unwrap();
            let names = schema["properties"].as_object().unwrap().keys().cloned();
            names.filter(|name| !name.ends_with("Time")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(fields(Kind::Zone), "type name labels enabled meshes");
        assert_eq!(fields(Kind::Secret), "type mesh name labels data");
        assert_eq!(fields(Kind::MeshTimeout), "type mesh name labels spec");
        assert_eq!(fields(Kind::TrafficPermission), "type mesh name labels sources destinations");
        assert_eq!(Kind::ZoneInsight.schema(), None);
    }
}
