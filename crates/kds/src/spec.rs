//! Conversion of specs between stored JSON and wire protobuf.
//!
//! The JSON is the `model` crate's canonical form, so equal specs have equal text on both peers.
//! The protobuf uses Kuma's deterministic encoding: fields sorted by number, maps by key.
//!
//! Fields from a newer peer are never a reason to reject a resource. A JSON policy keeps them
//! verbatim. Unknown protobuf fields have no JSON form: they are logged, and a zone fetches the
//! resource again after its next restart because its digest differs.

use std::sync::OnceLock;

use higuma_model::{Kind, SecretBytes, Source, Spec, UniqueKeys, WireFormat, canonicalize};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, Kind as FieldKind, MessageDescriptor,
};
use prost_types::Any;
use serde_json::Value;

use crate::proto::kuma::mesh::v1alpha1 as mesh;
use crate::proto::kuma::system::v1alpha1 as system;

/// The largest valid ZoneIngress has about 100,000 fields. Each can take 750 bytes while it is converted.
const MAX_FIELDS: usize = 1 << 17;

/// An error from converting a spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("invalid {message} spec: {reason}")]
    Invalid { message: &'static str, reason: String },
    #[error("cannot sync a {0} that contains {1}")]
    WrongForm(Kind, &'static str),
}

/// Returns the full protobuf message name of a kind's spec, or the kind name if it has no message.
pub fn message_name(kind: Kind) -> &'static str {
    match kind.info().wire {
        WireFormat::Message(name) => name,
        WireFormat::Json | WireFormat::Never => kind.name(),
    }
}

/// Rejects kinds that must never leave their control plane.
fn check_syncable(kind: Kind) -> Result<(), SpecError> {
    match kind.info().wire {
        WireFormat::Never => Err(SpecError::WrongForm(kind, "data private to its control plane")),
        WireFormat::Message(_) | WireFormat::Json => Ok(()),
    }
}

/// Encodes a spec as `KumaResource.spec`.
pub fn to_any(kind: Kind, spec: &Spec) -> Result<Any, SpecError> {
    check_syncable(kind)?;
    let value = match (kind, spec) {
        (Kind::Secret, Spec::Secret(secret)) => {
            system::Secret { data: Some(secret.bytes.to_vec()) }.encode_to_vec()
        }
        (Kind::Secret, Spec::Json(_)) => {
            return Err(SpecError::WrongForm(kind, "JSON instead of secret bytes"));
        }
        (_, Spec::Secret(_)) => return Err(SpecError::WrongForm(kind, "secret bytes")),
        (_, Spec::Json(json)) if kind.info().wire == WireFormat::Json => {
            // Kuma leaves the type URL empty for JSON specs.
            return Ok(Any { type_url: String::new(), value: json.as_bytes().to_vec() });
        }
        (_, Spec::Json(json)) => sorted_bytes(kind, &message_from_json(kind, json)?)?,
    };
    Ok(Any { type_url: format!("type.googleapis.com/{}", message_name(kind)), value })
}

/// Decodes a spec from the bytes of `KumaResource.spec`.
pub fn from_bytes(kind: Kind, bytes: &[u8]) -> Result<Spec, SpecError> {
    check_syncable(kind)?;
    let invalid = |reason: String| SpecError::Invalid { message: message_name(kind), reason };
    if kind == Kind::Secret {
        let secret = system::Secret::decode(bytes).map_err(|error| invalid(error.to_string()))?;
        return Ok(Spec::Secret(SecretBytes::plain(&secret.data.unwrap_or_default())));
    }
    if kind.info().wire == WireFormat::Json {
        let json = serde_json::from_slice(bytes).map_err(|error| invalid(error.to_string()))?;
        return canonical(kind, json);
    }
    let message = DynamicMessage::decode(descriptor(kind), bytes)
        .map_err(|error| invalid(error.to_string()))?;
    if has_unknown_fields(&message) {
        tracing::warn!(%kind, "ignoring unknown fields sent by a newer peer; upgrade this control \
            plane");
    }
    let json = serde_json::to_value(&message).map_err(|error| invalid(error.to_string()))?;
    canonical(kind, json)
}

/// Rejects a spec that would take hundreds of times its size once decoded.
pub(crate) fn check_field_count(kind: Kind, bytes: &[u8]) -> Result<(), SpecError> {
    let WireFormat::Message(message) = kind.info().wire else {
        if bytes.len() <= MAX_FIELDS {
            return Ok(());
        }
        return match serde_json::from_slice::<UniqueKeys>(bytes) {
            Ok(_) => Ok(()),
            Err(error) => {
                Err(SpecError::Invalid { message: kind.name(), reason: error.to_string() })
            }
        };
    };
    let reason = match count_fields(descriptor(kind), bytes) {
        Ok(count) if count <= MAX_FIELDS => return Ok(()),
        Ok(_) => format!("it has more than {MAX_FIELDS} values"),
        Err(error) => error.to_string(),
    };
    Err(SpecError::Invalid { message, reason })
}

/// Counts the fields at all levels, except for the strings of maps. Stops above [`MAX_FIELDS`].
fn count_fields(root: MessageDescriptor, bytes: &[u8]) -> Result<usize, DecodeError> {
    let mut count = 0;
    let mut messages = vec![(root, bytes)];
    while let Some((message, mut rest)) = messages.pop() {
        while !rest.is_empty() && count <= MAX_FIELDS {
            let (number, wire_type) = decode_key(&mut rest)?;
            let start = rest;
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
            let mut value = &start[..start.len() - rest.len()];

            match (message.get_field(number).map(|field| field.kind()), wire_type) {
                (Some(FieldKind::Message(nested)), WireType::LengthDelimited) => {
                    decode_varint(&mut value)?;
                    messages.push((nested, value));
                    count += 1;
                }
                (Some(FieldKind::String), _) if message.is_map_entry() => {}
                (_, WireType::StartGroup) => count += value.len(),
                _ => count += 1,
            }
        }
    }
    Ok(count)
}

fn has_unknown_fields(message: &DynamicMessage) -> bool {
    fn contains_unknown(value: &prost_reflect::Value) -> bool {
        match value {
            prost_reflect::Value::Message(message) => has_unknown_fields(message),
            prost_reflect::Value::List(items) => items.iter().any(contains_unknown),
            prost_reflect::Value::Map(entries) => entries.values().any(contains_unknown),
            _ => false,
        }
    }
    message.unknown_fields().next().is_some()
        || message.fields().any(|(_, value)| contains_unknown(value))
}

/// Converts a peer's spec to its stored form. Keeps fields that this version does not use, and
/// rejects malformed ones.
fn canonical(kind: Kind, spec: Value) -> Result<Spec, SpecError> {
    let invalid = |reason: String| SpecError::Invalid { message: message_name(kind), reason };
    let Value::Object(fields) = spec else {
        return Err(invalid("expected an object".to_owned()));
    };
    let parsed = canonicalize(kind, &fields, Source::Peer).map_err(|violations| {
        let details = violations.iter().map(|v| format!("{} {}", v.field, v.reason));
        invalid(details.collect::<Vec<_>>().join("; "))
    })?;
    // The owner's text is kept, because its version may know more fields or another canonical form.
    let is_typed = kind.info().policy.is_some() || kind.info().spec.is_some();
    let is_verbatim = is_typed && kind.info().wire == WireFormat::Json;
    let spec = if is_verbatim { Value::Object(fields) } else { parsed.spec };
    Ok(Spec::Json(spec.to_string().into()))
}

fn message_from_json(kind: Kind, json: &str) -> Result<DynamicMessage, SpecError> {
    let invalid = |reason: String| SpecError::Invalid { message: message_name(kind), reason };
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut reader = serde_json::Deserializer::from_str(json);
    let message = DynamicMessage::deserialize_with_options(descriptor(kind), &mut reader, &options)
        .map_err(|error| invalid(error.to_string()))?;
    reader.end().map_err(|error| invalid(error.to_string()))?;
    Ok(message)
}

/// Encodes through the generated types, which sort map entries, unlike dynamic messages.
fn sorted_bytes(kind: Kind, message: &DynamicMessage) -> Result<Vec<u8>, SpecError> {
    fn typed<T: Message + Default>(message: &DynamicMessage) -> Result<Vec<u8>, String> {
        let typed: T = message.transcode_to().map_err(|error| error.to_string())?;
        Ok(typed.encode_to_vec())
    }
    let bytes = match kind {
        Kind::Mesh => typed::<mesh::Mesh>(message),
        Kind::Secret => typed::<system::Secret>(message),
        Kind::Zone => typed::<system::Zone>(message),
        Kind::ZoneInsight => typed::<system::ZoneInsight>(message),
        Kind::ZoneIngress => typed::<mesh::ZoneIngress>(message),
        Kind::Dataplane => typed::<mesh::Dataplane>(message),
        Kind::DataplaneInsight => typed::<mesh::DataplaneInsight>(message),
        Kind::TrafficPermission => typed::<mesh::TrafficPermission>(message),
        Kind::TrafficRoute => typed::<mesh::TrafficRoute>(message),
        _ => Err("not a protobuf kind".to_owned()),
    };
    bytes.map_err(|reason| SpecError::Invalid { message: message_name(kind), reason })
}

fn descriptor(kind: Kind) -> MessageDescriptor {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    let pool = POOL.get_or_init(|| {
        let files: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/kds.fds"));
        DescriptorPool::decode(files).expect("invariant: build.rs wrote a complete descriptor set")
    });
    pool.get_message_by_name(message_name(kind)).expect("invariant: every kind has a descriptor")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_free_form_mesh_that_is_admitted_can_be_sent() {
        let admit = |numbers: usize| {
            let conf = serde_json::json!({
                "address": "logs.example.com:5000",
                "numbers": vec![vec![1; 1000]; numbers / 1000],
                "text": "x".repeat(900_000),
            });
            let logging =
                serde_json::json!({"backends": [{"name": "tcp", "type": "tcp", "conf": conf}]});
            let mesh = serde_json::json!({"type": "Mesh", "name": "large", "logging": logging});
            higuma_model::check(&higuma_model::Document::parse(mesh).unwrap(), false)
        };

        let largest = admit(49_000).ok().unwrap();
        assert!(to_any(Kind::Mesh, &largest.spec).unwrap().value.len() < 1_600_000);
        assert!(admit(50_000).is_err());
    }

    #[test]
    fn rejects_json_spec_of_many_values() {
        let spec = |items: usize| serde_json::json!({"x": vec![[0]; items]}).to_string();
        check_field_count(Kind::MeshTimeout, spec(50_000).as_bytes()).unwrap();
        check_field_count(Kind::MeshTimeout, spec(150_000).as_bytes()).unwrap_err();
    }

    #[test]
    fn rejects_spec_of_many_empty_messages() {
        // `networking`, with one empty `outbound`.
        let nested = [0x0a, 2, 0x12, 0];
        check_field_count(Kind::Dataplane, &nested.repeat(MAX_FIELDS / 2)).unwrap();
        check_field_count(Kind::Dataplane, &nested.repeat(MAX_FIELDS / 2 + 1)).unwrap_err();
    }
}
