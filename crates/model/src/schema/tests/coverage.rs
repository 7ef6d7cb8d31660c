//! Checks that every field a user can set either takes effect or is explicitly reported.

use super::*;
use crate::spec::{Dataplane, Mesh, Zone, ZoneIngress};

/// A spec that sets a single field.
struct Sample {
    /// The field as a JSON pointer. `field` holds the same location as a violation path.
    pointer: String,
    field: String,
    spec: Value,
}

const WRITABLE_KINDS: [Kind; 4] = [Kind::Mesh, Kind::Zone, Kind::ZoneIngress, Kind::Dataplane];

/// Generates a spec for each field of `kind` and each value that `values` returns for it.
fn field_samples(kind: Kind, values: fn(&'static Shape) -> Vec<Value>) -> Vec<Sample> {
    fn visit(
        fields: &'static [Field],
        values: fn(&'static Shape) -> Vec<Value>,
        parent: (&str, &str),
        wrap: &dyn Fn(Value) -> Value,
        samples: &mut Vec<Sample>,
    ) {
        for field in fields {
            let name = field.json_name().into_owned();
            let pointer = format!("{}/{name}", parent.0);
            let path =
                if parent.1.is_empty() { name.clone() } else { format!("{}.{name}", parent.1) };
            let wrap = |value: Value| {
                let mut message = json!({});
                // Fill in required fields, which are not under test.
                for field in fields.iter().filter(|field| field.required.is_some()) {
                    message[&*field.json_name()] = non_default_values(&field.shape).remove(0);
                }
                message[&name] = value;
                wrap(message)
            };
            for value in values(&field.shape) {
                let (pointer, field) = (pointer.clone(), path.clone());
                samples.push(Sample { pointer, field, spec: wrap(value) });
            }
            match &field.shape {
                Shape::Message(inner) => visit(inner, values, (&pointer, &path), &wrap, samples),
                Shape::List(Shape::Message(inner)) => {
                    let parent = (&*format!("{pointer}/0"), &*format!("{path}[0]"));
                    visit(inner, values, parent, &|value| wrap(json!([value])), samples);
                }
                Shape::Map(Shape::Message(inner)) => {
                    let parent = (&*format!("{pointer}/k"), &*format!("{path}[\"k\"]"));
                    visit(inner, values, parent, &|value| wrap(json!({"k": value})), samples);
                }
                _ => {}
            }
        }
    }
    let mut samples = Vec::new();
    visit(schema_for(kind), values, ("", ""), &|value| value, &mut samples);
    samples
}

/// Returns values that are present but empty.
fn blank_values(shape: &'static Shape) -> Vec<Value> {
    match shape {
        Shape::Optional(shape) => blank_values(shape),
        Shape::Text => vec![json!("")],
        Shape::Bool => vec![json!(false)],
        Shape::Uint32 | Shape::Port | Shape::Uint64 | Shape::Double | Shape::Enum { .. } => {
            vec![json!(0)]
        }
        Shape::Duration => vec![json!("0s")],
        Shape::Struct | Shape::Message(_) | Shape::Map(_) => vec![json!({})],
        Shape::List(Shape::Message(_)) => vec![json!([]), json!([{}])],
        Shape::List(_) => vec![json!([])],
        // These are required or never set by users.
        Shape::Plugin { .. } | Shape::Timestamp => Vec::new(),
    }
}

/// Returns non-default values. Skips messages, whose fields are visited separately.
fn non_default_values(shape: &'static Shape) -> Vec<Value> {
    match shape {
        Shape::Optional(shape) => non_default_values(shape),
        Shape::Text => vec![json!("a")],
        Shape::Bool => vec![json!(true)],
        Shape::Uint32 | Shape::Port | Shape::Double => vec![json!(7)],
        Shape::Uint64 => vec![json!("7")],
        Shape::Duration => vec![json!("7s")],
        Shape::Timestamp => vec![json!("2026-01-01T00:00:00Z")],
        Shape::Struct => vec![json!({"a": 1})],
        Shape::Enum { names, unsupported } => {
            let supported = names[1..].iter().filter(|name| !unsupported.contains(name));
            supported.map(|name| json!(name)).collect()
        }
        Shape::Plugin { supported, .. } => supported.iter().map(|name| json!(name)).collect(),
        Shape::List(Shape::Message(_)) | Shape::Map(Shape::Message(_)) | Shape::Message(_) => {
            Vec::new()
        }
        Shape::List(element) => vec![non_default_values(element).into_iter().collect()],
        Shape::Map(element) => vec![json!({"k": non_default_values(element)[0]})],
    }
}

#[test]
fn no_field_is_silently_dropped() {
    // Kuma treats an empty value of these fields as absent.
    let no_effect = ["mtls.backends[0].rootChain"];
    let mut dropped = std::collections::BTreeSet::new();
    for (kind, sample) in WRITABLE_KINDS
        .into_iter()
        .flat_map(|k| field_samples(k, blank_values).into_iter().map(move |s| (k, s)))
    {
        let Sample { field, spec, .. } = sample;
        // Skip specs that are invalid from any source.
        let Ok(from_peer) = read_as(kind, Source::Peer, &spec) else { continue };
        match read_as(kind, Source::Operator, &spec) {
            Ok(canonical) if canonical.spec == from_peer.spec || !canonical.ignored.is_empty() => {}
            Ok(_) => drop(dropped.insert(field)),
            Err(errors) => {
                let covers_field = |errors: &Violation| field.starts_with(&errors.field);
                assert!(errors.iter().all(covers_field), "{kind} {spec}: {errors:?}");
            }
        }
    }
    assert_eq!(Vec::from_iter(dropped), no_effect);
}

/// Round-trips a spec through its Rust type.
fn typed(kind: Kind, spec: &Value) -> Value {
    fn round_trip<T: KindSpec + Serialize>(spec: &Value) -> Value {
        serde_json::to_value(T::deserialize(spec).unwrap()).unwrap()
    }
    match kind {
        Kind::Mesh => round_trip::<Mesh>(spec),
        Kind::Zone => round_trip::<Zone>(spec),
        Kind::ZoneIngress => round_trip::<ZoneIngress>(spec),
        Kind::Dataplane => round_trip::<Dataplane>(spec),
        kind => panic!("{kind} is not writable by users"),
    }
}

/// Fields that are stored but have no effect yet. `apply` warns about them.
const STORED_ONLY: [&str; 3] =
    ["/mtls/skipValidation", "/tracing", "/networking/outbound/passthrough"];

#[test]
fn typed_specs_cover_all_accepted_fields() {
    let mut accepted = 0;
    for kind in WRITABLE_KINDS {
        for Sample { pointer, spec, .. } in field_samples(kind, non_default_values) {
            let Ok(canonical) = read_as(kind, Source::Operator, &spec) else { continue };
            let Some(value) = canonical.spec.pointer(&pointer) else { continue };
            if STORED_ONLY.iter().any(|prefix| pointer.starts_with(prefix)) {
                continue;
            }
            assert_eq!(
                typed(kind, &canonical.spec).pointer(&pointer),
                Some(value),
                "{kind} {pointer}"
            );
            accepted += 1;
        }
    }
    assert!(accepted > 30, "only {accepted} fields were accepted");
}
