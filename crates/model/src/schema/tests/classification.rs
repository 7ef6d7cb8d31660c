//! Every field that could name something outside its document is classified (ADR 0112).

use std::collections::BTreeSet;
use std::path::Path;

use higuma_policy::capability::FieldType;
use serde_json::Value;

use crate::Kind;

/// Formats whose values can only be compared with traffic, put into it, or used as a quantity.
const PLAIN_FORMATS: [&str; 16] = [
    "base64",
    "date-time",
    "decimal",
    "double",
    "go-duration",
    "header-name",
    "header-value",
    "mutable-header",
    "percent",
    "regex",
    "request-target",
    "selector",
    "spiffe-id",
    "tags",
    "token",
    "url-path",
];

/// Adds `PARENT.FIELD` for each free-form field in `schema` that has no [`FieldType`].
fn collect_untyped(schema: &Value, parent: &str, name: &str, found: &mut BTreeSet<String>) {
    let is_closed = ["enum", "x-unsupported", "readOnly"].iter().any(|it| schema.get(it).is_some());
    let is_plain = PLAIN_FORMATS.iter().any(|format| schema["format"] == *format);
    if is_closed || is_plain || FieldType::from_schema(schema).is_some() {
        return;
    }

    if let Some(fields) = schema["properties"].as_object() {
        for (child, field) in fields {
            collect_untyped(field, name, child, found);
        }
    } else if let Some(item) = schema.get("items") {
        collect_untyped(item, parent, name, found);
    } else if schema["additionalProperties"].is_object() {
        collect_untyped(&schema["additionalProperties"], parent, name, found);
    } else {
        let is_number = ["integer", "number", "boolean"].iter().any(|it| schema["type"] == *it);
        if !is_number || name.to_lowercase().ends_with("port") {
            found.insert(format!("{parent}.{name}"));
        }
    }
}

#[test]
fn every_free_form_field_is_classified() {
    let mut untyped = BTreeSet::new();
    for kind in Kind::ALL {
        let Some(mut manifest) = kind.schema() else { continue };
        let fields = manifest["properties"].as_object_mut().unwrap();
        fields.retain(|name, _| !["mesh", "name", "labels"].contains(&name.as_str()));

        let spec =
            if kind.info().has_envelope() { &manifest["properties"]["spec"] } else { &manifest };
        collect_untyped(spec, "", kind.name(), &mut untyped);
    }

    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/schema/tests/plain-fields.txt");
    let text = std::fs::read_to_string(file).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let reviewed: BTreeSet<_> = lines.flat_map(str::split_whitespace).map(str::to_owned).collect();

    let new = Vec::from_iter(untyped.difference(&reviewed));
    let obsolete = Vec::from_iter(reviewed.difference(&untyped));
    assert!(
        new.is_empty() && obsolete.is_empty(),
        "Declare a FieldType for these fields if they name an address, a file, a Secret, code or an \
         identity, or else add them to plain-fields.txt: {new:?}\nRemove these from it: {obsolete:?}"
    );
}
