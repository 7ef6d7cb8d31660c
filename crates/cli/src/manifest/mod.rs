//! Manifests: from files, folders or standard input to documents that are ready to be sent, each
//! with the places of its fields, so that a finding about a field shows the line it stands on.
//!
//! Everything that can be said without a server is said here, about all documents at once.

mod fetch;
mod forms;
mod kuma;
mod parse;
mod place;
mod read;
mod split;
mod tree;

use std::collections::HashMap;
use std::sync::Arc;

use higuma_model::{Author, Document, Key, Scope, Violation, check};
use serde_json::Value;

pub(crate) use fetch::{Input, inputs};
pub(crate) use forms::{Form, GLOBAL_SECRET, SYSTEM_NAMESPACE, read as read_form, to_kubernetes};
pub(crate) use kuma::of_kuma;
pub(crate) use place::{Place, Source};
pub(crate) use read::sources;
use tree::Node;

/// Documents of one command. A bound for typing errors such as `-f /`.
const MAX_DOCUMENTS: usize = 10_000;

/// How the model's finding about a field that does not exist begins: its name is what is wrong.
const UNKNOWN_FIELD: &str = "is no field of";

/// What was read.
#[derive(Debug)]
pub(crate) struct Manifests {
    pub(crate) documents: Vec<Loaded>,
    /// What is said of documents that are not for this system.
    pub(crate) skipped: Vec<String>,
}

/// A document that breaks no rule that this program knows.
#[derive(Debug, Clone)]
pub(crate) struct Loaded {
    pub(crate) key: Key,
    pub(crate) body: Value,
    pub(crate) warnings: Vec<String>,
    origin: Origin,
}

/// Where a document came from.
#[derive(Debug, Clone)]
struct Origin {
    source: Arc<Source>,
    /// Of the document's first character.
    start: Place,
    /// None for JSON that is no YAML (tabs); findings then show the document's first line.
    tree: Option<Node>,
    /// Written in Kubernetes' form: fields stand elsewhere than in ours.
    kubernetes: bool,
}

/// How documents are read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reading<'a> {
    /// `--mesh`: for documents that name none; others must agree with it.
    pub(crate) mesh_flag: Option<&'a str>,
    /// The mesh of documents that name none, without the flag.
    pub(crate) default_mesh: &'a str,
    /// Unknown fields are findings, not warnings.
    pub(crate) strict: bool,
}

impl Loaded {
    /// A finding about `field` (Kuma's form, `mtls.backends[0].type`), with its line.
    pub(crate) fn finding(&self, field: &str, reason: &str) -> String {
        self.origin.finding(field, reason)
    }

    /// Where the document begins, `file:line:column`.
    pub(crate) fn shown(&self) -> String {
        self.origin.source.shown(self.origin.start)
    }
}

impl Origin {
    fn finding(&self, field: &str, reason: &str) -> String {
        let written = if self.kubernetes { forms::in_kubernetes(field) } else { field.to_owned() };
        let field = written.as_str();
        let place = self.tree.as_ref().map_or(self.start, |tree| {
            let (key, value) = tree.locate(field);
            if reason.starts_with(UNKNOWN_FIELD) { key } else { value }
        });
        let text = if field.is_empty() { reason.to_owned() } else { format!("{field}: {reason}") };
        self.source.snippet(place, &text)
    }
}

/// Reads everything, or says all that is wrong with it.
pub(crate) fn load(inputs: Vec<Input>, reading: Reading<'_>) -> Result<Manifests, Vec<String>> {
    load_sources(sources(inputs)?, reading)
}

fn load_sources(sources: Vec<Source>, reading: Reading<'_>) -> Result<Manifests, Vec<String>> {
    let mut loaded: Vec<Loaded> = Vec::new();
    let (mut skipped, mut wrong) = (Vec::new(), Vec::new());
    for parsed in parse_all(sources)? {
        let (value, origin) = match parsed.map(|(value, origin)| (read_form(value), origin)) {
            Ok((Form::Ours(value), origin)) => (value, origin),
            Ok((Form::Kubernetes(value), origin)) => (value, Origin { kubernetes: true, ..origin }),
            Ok((Form::Foreign(why), origin)) => {
                skipped.push(format!("{}: {why}", origin.source.shown(origin.start)));
                continue;
            }
            Err(finding) => {
                wrong.push(finding);
                continue;
            }
        };
        match admit(value, reading) {
            Ok((key, body, warnings)) => loaded.push(Loaded { key, body, warnings, origin }),
            Err(found) => wrong.extend(found.iter().map(|v| origin.finding(&v.field, &v.reason))),
        }
    }
    wrong.extend(repeated(&loaded));
    match (wrong.is_empty(), loaded.is_empty()) {
        (true, false) => Ok(Manifests { documents: loaded, skipped }),
        (true, true) => {
            skipped.push("there is no document to apply".to_owned());
            Err(skipped)
        }
        (false, _) => Err(wrong),
    }
}

/// All documents as they were written, without validating them.
///
/// # Errors
/// There are too many, or one is malformed. The message omits its text, which may be a Secret.
pub(crate) fn unvalidated(sources: Vec<Source>) -> Result<Vec<Value>, Vec<String>> {
    let first_line = |finding: String| finding.lines().take(1).map(str::to_owned).collect();
    let parsed = parse_all(sources)?.into_iter();
    parsed.map(|one| one.map(|(value, _)| value).map_err(first_line)).collect()
}

/// A document, or its syntax error.
type Parsed = Result<(Value, Origin), String>;

fn parse_all(sources: Vec<Source>) -> Result<Vec<Parsed>, Vec<String>> {
    let mut all = Vec::new();
    for source in sources {
        let source = Arc::new(source);
        let (mut lines, mut counted) = (0, 0);
        for part in split::documents(&source) {
            lines += source.text[counted..part.range.start].matches('\n').count();
            counted = part.range.start;
            match parse::document(&source, part, lines) {
                Ok(None) => {}
                Ok(Some((value, start, tree))) => {
                    for (value, tree) in forms::documents(value, tree) {
                        let start = tree.as_ref().map_or(start, |tree| tree.place);
                        let source = source.clone();
                        all.push(Ok((value, Origin { source, start, tree, kubernetes: false })));
                    }
                }
                Err(finding) => all.push(Err(finding)),
            }
            if all.len() > MAX_DOCUMENTS {
                return Err(vec![format!("there are more than {MAX_DOCUMENTS} documents")]);
            }
        }
    }
    Ok(all)
}

/// Checks a document by the rules that need no server: its key, what is sent, and warnings.
fn admit(value: Value, reading: Reading<'_>) -> Result<(Key, Value, Vec<String>), Vec<Violation>> {
    let mut body = value;
    let mut document = Document::parse(body.clone())?;
    let mut wrong = Vec::new();
    if document.kind.scope() == Scope::Mesh {
        let named = body.get("mesh").and_then(Value::as_str).filter(|mesh| !mesh.is_empty());
        match (named, reading.mesh_flag) {
            (Some(mesh), Some(flag)) if mesh != flag => {
                let reason = format!("is {mesh:?}, but --mesh says {flag:?}");
                wrong.push(Violation::new("mesh", reason));
            }
            (Some(_), _) => {}
            (None, flag) => {
                let mesh = flag.unwrap_or(reading.default_mesh);
                document.mesh = mesh.to_owned();
                body["mesh"] = mesh.into();
            }
        }
    }
    let warnings = match check(&document, reading.strict) {
        // The server first says whether it takes such a document at all: it is for a zone's.
        _ if document.kind.info().author == Author::Zone => Vec::new(),
        Ok(checked) => checked.warnings,
        Err(violations) => {
            wrong.extend(violations);
            Vec::new()
        }
    };
    if wrong.is_empty() { Ok((document.key(), body, warnings)) } else { Err(wrong) }
}

/// The same resource twice: the last would win, and nobody means that.
fn repeated(loaded: &[Loaded]) -> Vec<String> {
    let mut first: HashMap<&Key, &Loaded> = HashMap::new();
    let mut wrong = Vec::new();
    for document in loaded {
        if let Some(earlier) = first.get(&document.key) {
            let (key, earlier) = (&document.key, earlier.shown());
            let reason = format!("{} {} stands at {earlier} too", key.kind(), key.name());
            wrong.push(document.finding("name", &reason));
        } else {
            first.insert(&document.key, document);
        }
    }
    wrong
}

#[cfg(test)]
pub(crate) mod tests;
