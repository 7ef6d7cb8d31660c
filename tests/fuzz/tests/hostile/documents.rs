//! Valid documents of every kind, with parts as large as validation allows.

use std::sync::LazyLock;

use higuma_model::spec::SERVICE_TAG;
use higuma_model::{Document, Kind, Labels, Scope, check};
use higuma_testkit::specs::Generator;
use serde_json::{Value, json};

use crate::checks::{HOST_FILE, LOCAL_ADDRESS};
use crate::system::{HOSTILE_PREFIX, parse};

const MAX_ITEMS: usize = 16_384;
const MAX_SPEC_BYTES: usize = 1 << 20;

/// What lengthens a text: delimiters of generated names, and costly parts of patterns, log formats and templates.
const FILLERS: [&str; 10] =
    ["a", "a", "|", "{a=b,", "_svc_1", "\0", r"(?i)[\S]", r"\pL{99}", "%REQ(a)%", "{{.Name}}"];

/// Returns a document in mesh `default`. A policy comes from its schema, and may fail to be generated.
pub(crate) fn generate(kind: Kind, generator: &mut Generator) -> Option<Document> {
    static SEEDS: LazyLock<Vec<Document>> = LazyLock::new(|| parse(include_str!("seeds.yaml")));

    let seeds = Vec::from_iter(SEEDS.iter().filter(|seed| seed.kind == kind));
    let mut spec = if seeds.is_empty() {
        assert!(kind.info().policy.is_some(), "add a {kind} to seeds.yaml");
        (0..4).find_map(|_| generator.spec(kind))?
    } else {
        Value::Object(generator.pick(&seeds).spec.clone())
    };
    add_dangerous_values(&mut spec, generator);

    Some(Document {
        kind,
        mesh: if kind.scope() == Scope::Mesh { "default" } else { "" }.to_owned(),
        name: if kind == Kind::Mesh { "default" } else { HOSTILE_PREFIX }.to_owned(),
        labels: Labels::new(),
        spec: spec.as_object()?.clone(),
    })
}

/// Replaces some harmless files and addresses by those that the checks search for, and fills in patches.
fn add_dangerous_values(value: &mut Value, generator: &mut Generator) {
    match value {
        Value::String(text) if generator.chance(50) => {
            if text.starts_with("/dev/") {
                HOST_FILE.clone_into(text);
            }
            for host in ["logs", "otel", "server.example.com", "198.51.100.1"] {
                *text = text.replace(host, LOCAL_ADDRESS);
            }
        }
        Value::Array(items) => {
            for item in items {
                add_dangerous_values(item, generator);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                match name.as_str() {
                    "jsonPatches" => *field = json_patches(generator),
                    _ => add_dangerous_values(field, generator),
                }
            }
        }
        _ => {}
    }
}

/// Returns operations that each copy a value into itself, at its top or at its deepest point.
fn json_patches(generator: &mut Generator) -> Value {
    let mut operations = vec![json!({"op": "add", "path": "/x", "value": {}})];
    let percent_deep = generator.pick(&[0, 50, 100, 100]);
    let mut depth = 1;

    for number in 0..generator.pick(&[3, 14, 40]) {
        let path = if depth < MAX_ITEMS && generator.chance(percent_deep) {
            let deepest = "/x".repeat(depth + 1);
            depth *= 2;
            deepest
        } else {
            format!("/x/{number}")
        };
        operations.push(json!({"op": "copy", "from": "/x", "path": path}));
    }
    operations.into()
}

/// Aims a policy at the clients of `service`.
pub(crate) fn make_producer(document: &mut Document, service: &str) {
    let Some(Value::Array(mut items)) = document.spec.get("to").cloned() else { return };
    for item in &mut items {
        item["targetRef"] = json!({"kind": "MeshService", "name": service});
    }
    document.spec = [("to".to_owned(), items.into())].into_iter().collect();
}

/// Makes one list, map, text or number of the document as large as validation allows, within a factor
/// of two.
pub(crate) fn enlarge(document: &mut Document, generator: &mut Generator) {
    let spec = Value::Object(document.spec.clone());
    let is_wanted: fn(&Value) -> bool = match generator.below(10) {
        0 | 4 => Value::is_string,
        1 => Value::is_object,
        2 | 3 => Value::is_number,
        _ => Value::is_array,
    };
    let mut candidates = Vec::new();
    collect_pointers(&spec, "", is_wanted, &mut candidates);
    if candidates.is_empty() {
        return;
    }

    let pointer = generator.pick(&candidates);
    let part = spec.pointer(&pointer).expect("the pointer was collected from the spec");
    let filler = generator.pick(&FILLERS);
    let mut size = match part {
        Value::Number(_) => u32::MAX as usize,
        Value::String(_) => MAX_SPEC_BYTES / 2 / filler.len(),
        _ => MAX_ITEMS.min(MAX_SPEC_BYTES * 3 / 4 / part_bytes(part)),
    };
    while size > 1 {
        let mut larger = spec.clone();
        *larger.pointer_mut(&pointer).expect("the spec is unchanged") = resized(part, size, filler);

        let Value::Object(spec) = larger else { return };
        let larger = Document { spec, ..document.clone() };
        if check(&larger, true).is_ok() {
            *document = larger;
            return;
        }
        size /= 2;
    }
}

/// Returns the size of one more item of a list or map.
fn part_bytes(part: &Value) -> usize {
    part.get(0).map_or(0, |item| item.to_string().len()) + 16
}

fn collect_pointers(
    value: &Value,
    at: &str,
    is_wanted: fn(&Value) -> bool,
    found: &mut Vec<String>,
) {
    if is_wanted(value) && !at.is_empty() {
        found.push(at.to_owned());
    }
    if let Some(first) = value.get(0) {
        collect_pointers(first, &format!("{at}/0"), is_wanted, found);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        let at = format!("{at}/{}", name.replace('/', "~1"));
        collect_pointers(field, &at, is_wanted, found);
    }
}

fn resized(part: &Value, size: usize, filler: &str) -> Value {
    match part {
        Value::Array(items) => {
            let mut items = Vec::from_iter(items.iter().cycle().take(size).cloned());
            for (number, item) in items.iter_mut().enumerate().skip(1) {
                make_distinct(item, "name", number);
            }
            items.into()
        }
        Value::Object(fields) => {
            let added = (0..size).map(|number| (format!("key-{number}"), json!("value")));
            fields.clone().into_iter().chain(added).collect()
        }
        Value::String(text) => format!("{text}{}", filler.repeat(size)).into(),
        _ => size.into(),
    }
}

/// Changes the names and ports within the value of `field`, so that it does not repeat another item.
fn make_distinct(value: &mut Value, field: &str, number: usize) {
    match (value, field) {
        (Value::String(text), SERVICE_TAG) => text.insert_str(0, &format!("n{number}-")),
        (Value::String(text), "name" | "key" | "value" | "version") => {
            text.push_str(&number.to_string());
        }
        (Value::Number(port), "port") => *port = (1 + (20_000 + number) % 65_535).into(),
        (Value::Array(items), _) => {
            for item in items {
                make_distinct(item, field, number);
            }
        }
        // A reference must keep its target.
        (Value::Object(fields), field) if field != "targetRef" => {
            for (name, value) in fields {
                make_distinct(value, name, number);
            }
        }
        _ => {}
    }
}

/// Returns the document under the name with number `id`. All copies but the first have their own services.
pub(crate) fn numbered_copy(document: &Document, id: usize, copy: usize) -> Document {
    let mut document = document.clone();
    if document.kind != Kind::Mesh {
        document.name = format!("{HOSTILE_PREFIX}-{id}");
    }

    let offers = document.spec.get_mut("availableServices").and_then(Value::as_array_mut);
    for offer in offers.into_iter().flatten().filter(|_| copy > 0) {
        make_distinct(&mut offer["tags"][SERVICE_TAG], SERVICE_TAG, id);
    }
    document
}
