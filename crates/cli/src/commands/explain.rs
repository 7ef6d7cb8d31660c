//! `higuma explain`: describes resource types and their fields from their JSON Schemas.

mod field;
#[cfg(test)]
mod reference;

use higuma_model::Kind;
use serde_json::{Value, json};

use crate::args::ExplainArgs;
use crate::failure::Failure;
use crate::kind_argument;
use crate::output::{self, Format, print};
use field::Field;

/// The column at which descriptions wrap.
const WIDTH: usize = 100;
/// Minimum Jaro-Winkler similarity for suggesting a name.
const MIN_SIMILARITY: f64 = 0.8;

pub(crate) fn explain(args: &ExplainArgs) -> Result<(), Failure> {
    let Some(path) = &args.path else { return list_kinds(args.output) };
    let mut names = path.split('.');
    let (kind, schema) = find_kind(names.next().unwrap_or_default())?;
    let mut field = Field::root(&schema);
    for name in names {
        field = find_field(kind, &field, name)?;
    }
    match args.output {
        Format::Table => print(describe(kind, &field, args.recursive)),
        format => print(output::value(field.schema, format)?),
    }
}

/// Returns the kinds that users write, by name, with their schemas.
fn schemas() -> Vec<(Kind, Value)> {
    let all = Kind::ALL.into_iter().filter_map(|kind| Some((kind, kind.schema()?)));
    let mut all: Vec<_> = all.collect();
    all.sort_by_key(|(kind, _)| kind.name().to_lowercase());
    all
}

fn list_kinds(format: Format) -> Result<(), Failure> {
    let row =
        |(kind, schema): &(Kind, Value)| vec![kind.to_string(), Field::root(schema).summary()];
    let rows: Vec<_> = schemas().iter().map(row).collect();
    if format == Format::Table {
        return print(output::table(&["TYPE", "DESCRIPTION"], &rows));
    }
    let items = rows.iter().map(|row| json!({"type": row[0], "description": row[1]}));
    print(output::value(&json!({"items": items.collect::<Vec<_>>()}), format)?)
}

fn find_kind(name: &str) -> Result<(Kind, Value), Failure> {
    let kind = kind_argument::parse(name).map_err(|error| {
        if !error.starts_with("unknown type") {
            return Failure::error(error);
        }
        let hint = suggest(name, schemas().iter().map(|(kind, _)| kind.name()));
        Failure::error(format!("unknown type {name:?}{hint}; run `higuma explain` to list them"))
    })?;
    let managed = || Failure::error(format!("{kind} is managed by the control plane"));
    Ok((kind, kind.schema().ok_or_else(managed)?))
}

fn find_field<'a>(kind: Kind, parent: &Field<'a>, name: &str) -> Result<Field<'a>, Failure> {
    // Ignore list indexes, so that a path can be pasted from an error message.
    let name = name.split('[').next().unwrap_or_default();
    let children = parent.children();
    if let Some(field) = children.iter().find(|field| field.name.eq_ignore_ascii_case(name)) {
        return Ok(field.clone());
    }
    let at =
        if parent.path.is_empty() { kind.to_string() } else { format!("{kind}.{}", parent.path) };
    if children.is_empty() {
        return Err(Failure::error(format!("{at} has no fields")));
    }
    let nested = parent.descendants().into_iter().find(|field| field.name == name);
    let hint = match nested {
        Some(field) => format!(" (did you mean {kind}.{}?)", field.path),
        None => suggest(name, children.iter().map(|field| field.name)),
    };
    let known: Vec<_> = children.iter().map(|field| field.name).collect();
    Err(Failure::error(format!("{at} has no field {name:?}{hint}; it has {}", known.join(", "))))
}

/// Returns a message suffix with the most similar name, or an empty string.
fn suggest<'a>(given: &str, names: impl Iterator<Item = &'a str>) -> String {
    let given = given.to_lowercase();
    let scored = names.map(|name| (strsim::jaro_winkler(&given, &name.to_lowercase()), name));
    let best = scored.max_by(|a, b| a.0.total_cmp(&b.0));
    best.filter(|(score, _)| *score >= MIN_SIMILARITY)
        .map_or_else(String::new, |(_, name)| format!(" (did you mean {name}?)"))
}

fn describe(kind: Kind, field: &Field<'_>, recursive: bool) -> String {
    let mut lines = vec![format!("TYPE:   {kind}")];
    if !field.path.is_empty() {
        lines.push(format!("FIELD:  {}{}", field.path, signature(field)));
    }
    lines.push("\nDESCRIPTION:".to_owned());
    lines.extend(field.paragraphs().iter().map(|text| wrap(text, 2)));
    let children = if recursive { field.descendants() } else { field.children() };
    if !children.is_empty() {
        lines.push("\nFIELDS:".to_owned());
    }
    for child in children {
        let indent = "  ".repeat(child.depth - field.depth);
        lines.push(format!("{indent}{}{}", child.name, signature(&child)));
        if !recursive {
            lines.extend(child.paragraphs().iter().map(|text| wrap(text, 4)));
            lines.push(String::new());
        }
    }
    lines.join("\n")
}

fn signature(field: &Field<'_>) -> String {
    let status = field.status().map(|status| format!(" -{status}-"));
    format!(" <{}>{}", field.type_name(), status.unwrap_or_default())
}

fn wrap(text: &str, indent: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.len() + 1 + word.len() <= WIDTH) {
            Some(line) => line.extend([" ", word]),
            None => lines.push(" ".repeat(indent) + word),
        }
    }
    lines.join("\n")
}
