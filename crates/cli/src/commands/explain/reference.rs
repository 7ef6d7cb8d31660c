//! Generates the reference pages and JSON Schemas in `docs/reference`, and checks them for drift.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use higuma_model::{Author, Document, Kind};
use serde::Deserialize;
use serde_json::Value;

use super::{Field, schemas};

const HEADER: &str = "<!-- Generated from the types by `make generate`. Do not edit. -->";

const INDEX: &str = "\
# Resources

These pages describe each manifest in Universal format. `higuma explain TYPE[.FIELD]` shows the same in a terminal, and
[`higuma validate`](../cli.md#validate-manifests) checks manifests. Fields marked as unsupported exist in Kuma, and Higuma rejects them.

| Type | Description | JSON Schema |
|---|---|---|";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn file_names(dir: &Path) -> BTreeSet<String> {
    let entries = dir.read_dir().into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Returns the name of the kind's manifest in `examples/`.
fn example(kind: Kind) -> Option<String> {
    let dir = root().join("examples");
    let stem = |name: &str| name.strip_suffix(".yaml").map(|stem| stem.replace('-', ""));
    file_names(&dir).into_iter().find(|name| {
        stem(name) == Some(kind.name().to_lowercase())
            && fs::read_to_string(dir.join(name)).unwrap().contains(&format!("type: {kind}\n"))
    })
}

fn page(kind: Kind, schema: &Value) -> String {
    let (manifest, file) = (Field::root(schema), kind.name().to_lowercase());
    let mut blocks = vec![HEADER.to_owned(), format!("# {kind}")];
    blocks.extend(manifest.paragraphs());
    blocks.push(format!(
        "See also the [examples](../../../examples/README.md), the \
         [JSON Schema](../schemas/{file}.json) and the [other resources](README.md)."
    ));
    // Objects with the same fields, such as most targetRefs, share one section.
    let mut sections: Vec<Field<'_>> = Vec::new();
    for field in [vec![manifest.clone()], manifest.descendants()].concat() {
        if !field.children().is_empty() && section(&sections, &field).is_none() {
            sections.push(field);
        }
    }
    for object in &sections {
        blocks.push(match &*object.path {
            "" => "## Fields".to_owned(),
            path => format!("## {path}"),
        });
        let rows = object.children().into_iter().map(|field| row(&field, &sections));
        let header = "| Field | Type | Description |\n|---|---|---|".to_owned();
        blocks.push([header].into_iter().chain(rows).collect::<Vec<_>>().join("\n"));
    }
    blocks.join("\n\n") + "\n"
}

/// Returns the section that documents the fields of `field`.
fn section<'a>(sections: &'a [Field<'a>], field: &Field<'_>) -> Option<&'a Field<'a>> {
    let same = |other: &&Field<'_>| {
        ["properties", "required"].iter().all(|key| other.element()[key] == field.element()[key])
    };
    sections.iter().find(same).filter(|_| !field.children().is_empty())
}

fn row(field: &Field<'_>, sections: &[Field<'_>]) -> String {
    let mut kind = format!("`{}`", field.type_name());
    if let Some(section) = section(sections, field) {
        kind = format!("[{kind}](#{})", section.path.replace('.', "").to_lowercase());
    }
    let status = field.status().map(|status| format!(" ({status})")).unwrap_or_default();
    let text = field.paragraphs().join(" ").replace('|', "\\|");
    format!("| `{}`{status} | {kind} | {text} |", field.name)
}

/// Something that Kuma supports and a validator rejects, although the schema does not say so.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rejected {
    /// The entry in the table, in Markdown.
    text: String,
    /// A part of the error for `document`.
    error: String,
    document: Value,
}

fn rejected_by_validators() -> Vec<Rejected> {
    let text = fs::read_to_string(root().join("crates/cli/testdata/rejected.yaml")).unwrap();
    serde_saphyr::from_str(&text).unwrap()
}

/// Lists each of Kuma's kinds with the fields and values that are rejected.
fn compatibility() -> String {
    let by_validators = rejected_by_validators();

    let mut rows = BTreeMap::new();
    for (kind, schema) in schemas() {
        let mut rejected = Vec::new();
        for field in Field::root(&schema).descendants() {
            for (value, _) in
                field.element()["x-unsupported-values"].as_object().into_iter().flatten()
            {
                rejected.push(format!("`{}: {value}`", field.path));
            }
            if field.unsupported().is_some() {
                rejected.push(format!("`{}`", field.path));
            }
        }
        for case in by_validators.iter().filter(|case| case.document["type"] == kind.name()) {
            rejected.push(case.text.clone());
        }

        let rejected = if rejected.is_empty() { "Nothing".to_owned() } else { rejected.join(", ") };
        let file = kind.name().to_lowercase();
        rows.insert(kind.name(), format!("| [{kind}]({file}.md) | {rejected} |"));
    }

    for kind in [Kind::DataplaneInsight, Kind::GlobalSecret, Kind::ZoneInsight] {
        assert_eq!(kind.info().author, Author::ControlPlane);
        rows.insert(
            kind.name(),
            format!("| {kind} | The whole kind. Only the control plane writes it. |"),
        );
    }
    rows.extend(
        higuma_model::KUMA_KINDS.iter().map(|kind| (*kind, format!("| {kind} | The whole kind |"))),
    );
    rows.insert(
        "ContainerPatch",
        "| ContainerPatch | Nothing. It exists only on Kubernetes. |".to_owned(),
    );
    let intro = "`higuma validate` gives the reasons. See also the [differences in behavior](../kuma-compatibility.md).";
    let rows = rows.into_values().collect::<Vec<_>>().join("\n");
    format!("{HEADER}\n\n# Kuma's kinds\n\n{intro}\n\n| Kind | Rejected |\n|---|---|\n{rows}\n")
}

/// Returns the contents of the generated files by directory and name.
fn generate() -> [(&'static str, BTreeMap<String, String>); 3] {
    let (mut pages, mut files) = (BTreeMap::new(), BTreeMap::new());
    let mut index = vec![format!("{HEADER}\n\n{INDEX}")];
    for (kind, schema) in schemas() {
        let (name, summary) = (kind.name().to_lowercase(), Field::root(&schema).summary());
        index.push(format!(
            "| [{kind}]({name}.md) | {summary} | [{name}.json](../schemas/{name}.json) |"
        ));
        pages.insert(format!("{name}.md"), page(kind, &schema));
        files.insert(format!("{name}.json"), format!("{schema:#}\n"));
    }
    pages.insert("README.md".to_owned(), index.join("\n") + "\n");
    pages.insert("compatibility.md".to_owned(), compatibility());
    let crds = [("kuma.io.yaml".to_owned(), higuma_kubernetes::crds())].into();
    [
        ("docs/reference/resources", pages),
        ("docs/reference/schemas", files),
        ("deploy/chart/crds", crds),
    ]
}

#[test]
fn generated_files_are_current() {
    let mut outdated = Vec::new();
    for (name, files) in generate() {
        let dir = root().join(name);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            file_names(&dir).iter().for_each(|file| fs::remove_file(dir.join(file)).unwrap());
            fs::create_dir_all(&dir).unwrap();
            files.iter().for_each(|(file, text)| fs::write(dir.join(file), text).unwrap());
        }
        for file in file_names(&dir).union(&files.keys().cloned().collect()) {
            if fs::read_to_string(dir.join(file)).ok().as_ref() != files.get(file) {
                outdated.push(format!("{name}/{file}"));
            }
        }
    }
    assert!(outdated.is_empty(), "run `make generate` to update or remove {outdated:#?}");
}

#[test]
fn validators_reject_what_the_table_lists() {
    for Rejected { text, error, document } in rejected_by_validators() {
        let document = Document::parse(document).unwrap();
        let violations = higuma_model::check(&document, true).expect_err(&text);
        let is_listed = violations.iter().any(|violation| violation.to_string().contains(&error));
        assert!(is_listed, "{text}: {violations:?}");
    }
}

#[test]
fn every_supported_field_has_a_description() {
    let (mut missing, mut fields) = (Vec::new(), 0);
    for (kind, schema) in schemas() {
        let manifest = Field::root(&schema);
        for field in [vec![manifest.clone()], manifest.descendants()].concat() {
            fields += 1;
            if field.description().is_empty() && field.unsupported().is_none() {
                missing.push(format!("{kind}.{}", field.path));
            }
        }
    }
    assert!(missing.is_empty(), "document {missing:#?}");
    assert!(fields > 300, "only {fields} fields were found");
}

#[test]
fn every_kind_has_an_example() {
    let kinds = schemas().into_iter().map(|(kind, _)| kind);
    let missing: Vec<_> = kinds.filter(|kind| example(*kind).is_none()).collect();
    assert!(missing.is_empty(), "add a file such as examples/mesh-timeout.yaml for {missing:?}");
}
