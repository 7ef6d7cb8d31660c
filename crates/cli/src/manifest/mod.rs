//! Manifest loading from files, directories, URLs and standard input. Each document keeps the
//! source locations of its fields, so that errors can show the offending line.
//!
//! All client-side validation happens here, and errors are reported for all documents together.

mod fetch;
mod forms;
mod kuma;
mod location;
mod parse;
mod read;
mod split;
mod tree;

use std::collections::HashMap;
use std::sync::Arc;

use higuma_model::{Author, Document, Key, Scope, Violation, check};
use serde_json::Value;

pub(crate) use fetch::{Input, inputs};
pub(crate) use forms::{Form, GLOBAL_SECRET, move_to_namespace, read as read_form, to_kubernetes};
pub(crate) use kuma::fetch_from_kuma;
pub(crate) use location::{Location, Source};
pub(crate) use read::sources;
use tree::Node;

/// Maximum number of documents per command. Guards against mistakes such as `-f /`.
const MAX_DOCUMENTS: usize = 10_000;

/// Prefix of the model's unknown-field violation, which is reported at the key instead of the
/// value.
const UNKNOWN_FIELD: &str = "is not a field of";

/// The loaded documents.
#[derive(Debug)]
pub(crate) struct Manifests {
    pub(crate) documents: Vec<Manifest>,
    /// Notices about documents that were skipped as not applicable.
    pub(crate) skipped: Vec<String>,
}

/// A document that passed client-side validation.
#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub(crate) key: Key,
    pub(crate) body: Value,
    pub(crate) warnings: Vec<String>,
    origin: Origin,
}

/// The source of a document.
#[derive(Debug, Clone)]
struct Origin {
    source: Arc<Source>,
    /// Location of the document's first character.
    start: Location,
    /// `None` for JSON that is not valid YAML (tabs). Errors then point to the first line.
    tree: Option<Node>,
    /// Whether the document is in Kubernetes format, which has different field paths.
    kubernetes: bool,
}

/// Options for loading documents.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadOptions<'a> {
    /// The `--mesh` flag. Documents that specify a mesh must match it; the others inherit it.
    pub(crate) mesh_flag: Option<&'a str>,
    /// The mesh used if neither the document nor the flag specifies one.
    pub(crate) default_mesh: &'a str,
    /// Whether unknown fields are errors instead of warnings.
    pub(crate) strict: bool,
}

impl Manifest {
    /// Formats an error about `field` (such as `mtls.backends[0].type`) with its source line.
    pub(crate) fn diagnostic(&self, field: &str, reason: &str) -> String {
        self.origin.diagnostic(field, reason)
    }

    /// Returns the start of the document as `file:line:column`.
    pub(crate) fn location(&self) -> String {
        self.origin.source.position(self.origin.start)
    }
}

impl Origin {
    fn diagnostic(&self, field: &str, reason: &str) -> String {
        let path = if self.kubernetes { forms::kubernetes_path(field) } else { field.to_owned() };
        let field = path.as_str();
        let location = self.tree.as_ref().map_or(self.start, |tree| {
            let (key, value) = tree.locate(field);
            if reason.starts_with(UNKNOWN_FIELD) { key } else { value }
        });
        let text = if field.is_empty() { reason.to_owned() } else { format!("{field}: {reason}") };
        self.source.snippet(location, &text)
    }
}

/// Loads and validates all inputs, collecting every error.
pub(crate) fn load(inputs: Vec<Input>, options: LoadOptions<'_>) -> Result<Manifests, Vec<String>> {
    load_sources(sources(inputs)?, options)
}

fn load_sources(sources: Vec<Source>, options: LoadOptions<'_>) -> Result<Manifests, Vec<String>> {
    let mut loaded: Vec<Manifest> = Vec::new();
    let (mut skipped, mut errors) = (Vec::new(), Vec::new());
    for parsed in parse_all(sources)? {
        let (value, origin) = match parsed.map(|(value, origin)| (read_form(value), origin)) {
            Ok((Form::Universal(value), origin)) => (value, origin),
            Ok((Form::Kubernetes(value), origin)) => (value, Origin { kubernetes: true, ..origin }),
            Ok((Form::Foreign(reason), origin)) => {
                skipped.push(format!("{}: {reason}", origin.source.position(origin.start)));
                continue;
            }
            Err(diagnostic) => {
                errors.push(diagnostic);
                continue;
            }
        };
        match validate(value, options) {
            Ok((key, body, warnings)) => loaded.push(Manifest { key, body, warnings, origin }),
            Err(violations) => {
                errors.extend(violations.iter().map(|v| origin.diagnostic(&v.field, &v.reason)))
            }
        }
    }
    errors.extend(find_duplicates(&loaded));
    match (errors.is_empty(), loaded.is_empty()) {
        (true, false) => Ok(Manifests { documents: loaded, skipped }),
        (true, true) => {
            skipped.push("no documents to apply".to_owned());
            Err(skipped)
        }
        (false, _) => Err(errors),
    }
}

/// Parses all documents without validating them.
///
/// # Errors
/// Fails if there are too many or one is malformed. The error omits the text, which may be a
/// Secret.
pub(crate) fn unvalidated(sources: Vec<Source>) -> Result<Vec<Value>, Vec<String>> {
    let first_line = |diagnostic: String| diagnostic.lines().take(1).map(str::to_owned).collect();
    let parsed = parse_all(sources)?.into_iter();
    parsed.map(|result| result.map(|(value, _)| value).map_err(first_line)).collect()
}

/// A document, or its syntax error.
type ParseResult = Result<(Value, Origin), String>;

fn parse_all(sources: Vec<Source>) -> Result<Vec<ParseResult>, Vec<String>> {
    let mut results = Vec::new();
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
                        let start = tree.as_ref().map_or(start, |tree| tree.location);
                        let source = source.clone();
                        results
                            .push(Ok((value, Origin { source, start, tree, kubernetes: false })));
                    }
                }
                Err(diagnostic) => results.push(Err(diagnostic)),
            }
            if results.len() > MAX_DOCUMENTS {
                return Err(vec![format!("too many documents (maximum {MAX_DOCUMENTS})")]);
            }
        }
    }
    Ok(results)
}

/// Runs client-side validation. Returns the document's key, request body and warnings.
fn validate(
    value: Value,
    options: LoadOptions<'_>,
) -> Result<(Key, Value, Vec<String>), Vec<Violation>> {
    let mut body = value;
    let mut document = Document::parse(body.clone())?;
    let mut errors = Vec::new();
    if document.kind.scope() == Scope::Mesh {
        let declared = body.get("mesh").and_then(Value::as_str).filter(|mesh| !mesh.is_empty());
        match (declared, options.mesh_flag) {
            (Some(mesh), Some(flag)) if mesh != flag => {
                let reason = format!("{mesh:?} does not match --mesh {flag:?}");
                errors.push(Violation::new("mesh", reason));
            }
            (Some(_), _) => {}
            (None, flag) => {
                let mesh = flag.unwrap_or(options.default_mesh);
                document.mesh = mesh.to_owned();
                body["mesh"] = mesh.into();
            }
        }
    }
    let warnings = match check(&document, options.strict) {
        // Zone-owned kinds are left to the server, which first checks that it accepts the kind.
        _ if document.kind.info().author == Author::Zone => Vec::new(),
        Ok(checked) => checked.warnings,
        Err(violations) => {
            errors.extend(violations);
            Vec::new()
        }
    };
    if errors.is_empty() { Ok((document.key(), body, warnings)) } else { Err(errors) }
}

/// Reports resources that are defined twice, since the last one would silently win.
fn find_duplicates(loaded: &[Manifest]) -> Vec<String> {
    let mut seen: HashMap<&Key, &Manifest> = HashMap::new();
    let mut errors = Vec::new();
    for document in loaded {
        if let Some(earlier) = seen.get(&document.key) {
            let (key, earlier) = (&document.key, earlier.location());
            let reason = format!("{} {} is already defined at {earlier}", key.kind(), key.name());
            errors.push(document.diagnostic("name", &reason));
        } else {
            seen.insert(&document.key, document);
        }
    }
    errors
}

#[cfg(test)]
pub(crate) mod tests;
