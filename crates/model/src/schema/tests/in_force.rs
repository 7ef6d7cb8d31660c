//! What an operator's document says is in force, or refused by name: each field of each message.

use super::*;
use crate::spec::{Dataplane, Mesh, TrafficPermission, TrafficRoute, Zone, ZoneIngress};

/// A spec that says one thing.
struct Said {
    /// As a JSON pointer, and as findings name it.
    pointer: String,
    field: String,
    spec: Value,
}

const WRITTEN: [Kind; 6] = [
    Kind::Mesh,
    Kind::Zone,
    Kind::ZoneIngress,
    Kind::Dataplane,
    Kind::TrafficPermission,
    Kind::TrafficRoute,
];

/// A spec for each field of a kind, in which `values` of the field's shape stand.
fn each(kind: Kind, values: fn(&'static Shape) -> Vec<Value>) -> Vec<Said> {
    fn within(
        fields: &'static [Field],
        values: fn(&'static Shape) -> Vec<Value>,
        at: (&str, &str),
        around: &dyn Fn(Value) -> Value,
        said: &mut Vec<Said>,
    ) {
        for field in fields {
            let name = field.json_name().into_owned();
            let pointer = format!("{}/{name}", at.0);
            let path = if at.1.is_empty() { name.clone() } else { format!("{}.{name}", at.1) };
            let around = |value: Value| {
                let mut message = json!({});
                // What must be there is no part of the question.
                for field in fields.iter().filter(|field| field.required.is_some()) {
                    message[&*field.json_name()] = full(&field.shape).remove(0);
                }
                message[&name] = value;
                around(message)
            };
            for value in values(&field.shape) {
                let (pointer, field) = (pointer.clone(), path.clone());
                said.push(Said { pointer, field, spec: around(value) });
            }
            match &field.shape {
                Shape::Message(inner) => within(inner, values, (&pointer, &path), &around, said),
                Shape::List(Shape::Message(inner)) => {
                    let at = (&*format!("{pointer}/0"), &*format!("{path}[0]"));
                    within(inner, values, at, &|value| around(json!([value])), said);
                }
                Shape::Map(Shape::Message(inner)) => {
                    let at = (&*format!("{pointer}/k"), &*format!("{path}[\"k\"]"));
                    within(inner, values, at, &|value| around(json!({"k": value})), said);
                }
                _ => {}
            }
        }
    }
    let mut said = Vec::new();
    within(table(kind), values, ("", ""), &|value| value, &mut said);
    said
}

/// Values that are there and hold nothing.
fn blank(shape: &'static Shape) -> Vec<Value> {
    match shape {
        Shape::Optional(shape) => blank(shape),
        Shape::Text => vec![json!("")],
        Shape::Bool => vec![json!(false)],
        Shape::Uint32 | Shape::Port | Shape::Uint64 | Shape::Double | Shape::Enum { .. } => {
            vec![json!(0)]
        }
        Shape::Duration => vec![json!("0s")],
        Shape::Struct | Shape::Message(_) | Shape::Map(_) => vec![json!({})],
        Shape::List(Shape::Message(_)) => vec![json!([]), json!([{}])],
        Shape::List(_) => vec![json!([])],
        // Always there, or never written by operators.
        Shape::Plugin { .. } | Shape::Timestamp => Vec::new(),
    }
}

/// A value that is no default; none of messages, whose fields have their own turn.
fn full(shape: &'static Shape) -> Vec<Value> {
    match shape {
        Shape::Optional(shape) => full(shape),
        Shape::Text => vec![json!("a")],
        Shape::Bool => vec![json!(true)],
        Shape::Uint32 | Shape::Port | Shape::Double => vec![json!(7)],
        Shape::Uint64 => vec![json!("7")],
        Shape::Duration => vec![json!("7s")],
        Shape::Timestamp => vec![json!("2026-01-01T00:00:00Z")],
        Shape::Struct => vec![json!({"a": 1})],
        Shape::Enum { names, not_yet } => {
            let here = names[1..].iter().filter(|name| !not_yet.contains(name));
            here.map(|name| json!(name)).collect()
        }
        Shape::Plugin { here, .. } => here.iter().map(|name| json!(name)).collect(),
        Shape::List(Shape::Message(_)) | Shape::Map(Shape::Message(_)) | Shape::Message(_) => {
            Vec::new()
        }
        Shape::List(element) => vec![full(element).into_iter().collect()],
        Shape::Map(element) => vec![json!({"k": full(element)[0]})],
    }
}

#[test]
fn nothing_that_is_said_is_dropped_without_a_word() {
    // While they are blank, Kuma does what it does without them.
    let asks_for_nothing = ["mtls.backends[0].rootChain"];
    let mut dropped = std::collections::BTreeSet::new();
    for (kind, said) in
        WRITTEN.into_iter().flat_map(|k| each(k, blank).into_iter().map(move |s| (k, s)))
    {
        let Said { field, spec, .. } = said;
        // What is wrong whoever says it is refused already.
        let Ok(whole) = read_as(kind, Source::Peer, &spec) else { continue };
        match read_as(kind, Source::Operator, &spec) {
            Ok(read) if read.spec == whole.spec || !read.ignored.is_empty() => {}
            Ok(_) => drop(dropped.insert(field)),
            Err(found) => {
                let names = |found: &Violation| field.starts_with(&found.field);
                assert!(found.iter().all(names), "{kind} {spec}: {found:?}");
            }
        }
    }
    assert_eq!(Vec::from_iter(dropped), asks_for_nothing);
}

/// The spec as this version's types have it.
fn typed(kind: Kind, spec: &Value) -> Value {
    fn through<T: KindSpec + Serialize>(spec: &Value) -> Value {
        serde_json::to_value(T::deserialize(spec).unwrap()).unwrap()
    }
    match kind {
        Kind::Mesh => through::<Mesh>(spec),
        Kind::Zone => through::<Zone>(spec),
        Kind::ZoneIngress => through::<ZoneIngress>(spec),
        Kind::Dataplane => through::<Dataplane>(spec),
        Kind::TrafficPermission => through::<TrafficPermission>(spec),
        Kind::TrafficRoute => through::<TrafficRoute>(spec),
        kind => panic!("no operator writes a {kind}"),
    }
}

/// What is kept for later, of which `apply` says that it does nothing yet.
const KEPT: [&str; 4] =
    ["/mtls/skipValidation", "/logging", "/tracing", "/networking/outbound/passthrough"];

#[test]
fn what_is_taken_is_known_to_the_types_that_act_on_it() {
    let mut taken = 0;
    for kind in WRITTEN {
        for Said { pointer, spec, .. } in each(kind, full) {
            let Ok(read) = read_as(kind, Source::Operator, &spec) else { continue };
            let Some(value) = read.spec.pointer(&pointer) else { continue };
            if KEPT.iter().any(|kept| pointer.starts_with(kept)) {
                continue;
            }
            assert_eq!(typed(kind, &read.spec).pointer(&pointer), Some(value), "{kind} {pointer}");
            taken += 1;
        }
    }
    assert!(taken > 30, "only {taken} fields are taken");
}
