//! Manifest loading from files, directories, URLs and standard input. Each document keeps the
//! source locations of its fields, so that errors can show the offending line.
//!
//! All client-side validation happens here, and errors are reported for all documents together.

mod fetch;
mod lists;
mod location;
mod parse;
mod read;
mod split;
mod tree;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use higuma_kubernetes::check_container_patch;
use higuma_model::{Author, Document, Key, Scope, Violation, check};
use serde_json::Value;

pub(crate) use fetch::{Input, inputs};
pub(crate) use higuma_kubernetes::manifest::{
    Form, GLOBAL_SECRET, move_to_namespace, read as read_form, to_kubernetes,
};
pub(crate) use location::{Diagnostic, Location, Source};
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
    /// The type and name that the document declares, such as `Mesh default`.
    resource: Option<String>,
}

/// The result of checking all documents, valid or not.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    pub(crate) valid: Vec<Manifest>,
    /// The number of valid ContainerPatches, which are not resources of a control plane.
    pub(crate) container_patches: usize,
    /// The number of documents that have errors.
    pub(crate) invalid: usize,
    pub(crate) errors: Vec<Diagnostic>,
    /// Documents that are not applicable, with the reason.
    pub(crate) skipped: Vec<Diagnostic>,
}

impl Checked {
    /// Returns the number of documents that were not skipped.
    pub(crate) fn documents(&self) -> usize {
        self.valid.len() + self.container_patches + self.invalid
    }
}

/// The validator of kinds that only some control planes accept, such as Dataplane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validator {
    Local,
    /// The server, which first checks that it accepts the kind.
    Server,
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
        self.origin.diagnostic(field, reason).snippet()
    }

    /// Returns the warnings, each at the field that it names.
    pub(crate) fn located_warnings(&self) -> impl Iterator<Item = Diagnostic> {
        self.warnings.iter().map(|warning| {
            let (field, reason) = warning.split_once(": ").unwrap_or(("", warning));
            self.origin.diagnostic(field, reason)
        })
    }

    /// Returns the start of the document as `file:line:column`.
    pub(crate) fn location(&self) -> String {
        self.origin.source.position(self.origin.start)
    }
}

impl Origin {
    fn diagnostic(&self, field: &str, reason: &str) -> Diagnostic {
        let path = if self.kubernetes {
            higuma_kubernetes::manifest::kubernetes_path(field)
        } else {
            field.to_owned()
        };
        let location = self.tree.as_ref().map_or(self.start, |tree| {
            let (key, value) = tree.locate(&path);
            if reason.starts_with(UNKNOWN_FIELD) { key } else { value }
        });
        let diagnostic = Diagnostic::new(self.source.clone(), location, reason.to_owned());
        Diagnostic { resource: self.resource.clone(), field: path, ..diagnostic }
    }
}

/// Loads and validates all inputs, collecting every error.
pub(crate) fn load(inputs: Vec<Input>, options: LoadOptions<'_>) -> Result<Manifests, Vec<String>> {
    load_sources(sources(inputs)?, options)
}

fn load_sources(sources: Vec<Source>, options: LoadOptions<'_>) -> Result<Manifests, Vec<String>> {
    let checked = check_sources(sources, options, Validator::Server)?;
    let mut skipped: Vec<_> = checked.skipped.iter().map(Diagnostic::summary).collect();
    match (checked.errors.is_empty(), checked.valid.is_empty()) {
        (true, false) => Ok(Manifests { documents: checked.valid, skipped }),
        (true, true) => {
            skipped.push("no documents to apply".to_owned());
            Err(skipped)
        }
        (false, _) => Err(checked.errors.iter().map(Diagnostic::snippet).collect()),
    }
}

/// Parses and validates every document.
///
/// # Errors
/// Fails only if there are too many documents.
pub(crate) fn check_sources(
    sources: Vec<Source>,
    options: LoadOptions<'_>,
    validator: Validator,
) -> Result<Checked, Vec<String>> {
    let (mut checked, mut seen) = (Checked::default(), HashMap::new());
    for parsed in parse_all(sources)? {
        let (value, mut origin) = match parsed.map(|(value, origin)| (read_form(value), origin)) {
            Ok((Form::Universal(value), origin)) => (value, origin),
            Ok((Form::Kubernetes(value), origin)) => (value, Origin { kubernetes: true, ..origin }),
            Ok((Form::Foreign(reason), origin)) => {
                checked.skipped.push(Diagnostic::new(origin.source, origin.start, reason));
                continue;
            }
            Err(diagnostic) => {
                checked.invalid += 1;
                checked.errors.push(diagnostic);
                continue;
            }
        };
        let declared = value["type"].as_str().zip(value["name"].as_str());
        origin.resource = declared.map(|(kind, name)| format!("{kind:.64} {name:.253}"));

        if validator == Validator::Local && origin.kubernetes && value["type"] == "ContainerPatch" {
            match check_container_patch(&value) {
                Ok(()) => checked.container_patches += 1,
                Err(violation) => {
                    checked.invalid += 1;
                    checked.errors.push(origin.diagnostic(&violation.field, &violation.reason));
                }
            }
            continue;
        }

        let mut body = value;
        let (key, mut violations, warnings) = validate(&mut body, options, validator);
        violations.extend(key.as_ref().and_then(|key| find_duplicate(&mut seen, key, &origin)));
        match key.filter(|_| violations.is_empty()) {
            Some(key) => checked.valid.push(Manifest { key, body, warnings, origin }),
            None => {
                checked.invalid += 1;
                let errors = violations.iter().map(|v| origin.diagnostic(&v.field, &v.reason));
                checked.errors.extend(errors);
            }
        }
    }
    Ok(checked)
}

/// Parses all documents without validating them.
///
/// # Errors
/// Fails if there are too many or one is malformed. The error omits the text, which may be a
/// Secret.
pub(crate) fn unvalidated(sources: Vec<Source>) -> Result<Vec<Value>, Vec<String>> {
    let first_line = |diagnostic: Diagnostic| vec![diagnostic.summary()];
    let parsed = parse_all(sources)?.into_iter();
    parsed.map(|result| result.map(|(value, _)| value).map_err(first_line)).collect()
}

/// A document, or its syntax error.
type ParseResult = Result<(Value, Origin), Diagnostic>;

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
                    for (value, tree) in lists::documents(value, tree) {
                        let start = tree.as_ref().map_or(start, |tree| tree.location);
                        let source = source.clone();
                        let origin =
                            Origin { source, start, tree, kubernetes: false, resource: None };
                        results.push(Ok((value, origin)));
                    }
                }
                Err((location, reason)) => {
                    results.push(Err(Diagnostic::new(source.clone(), location, reason)))
                }
            }
            if results.len() > MAX_DOCUMENTS {
                return Err(vec![format!("too many documents (maximum {MAX_DOCUMENTS})")]);
            }
        }
    }
    Ok(results)
}

/// Runs client-side validation and sets the default mesh in `body`. Returns the document's key, if
/// its envelope is valid, and its errors and warnings.
fn validate(
    body: &mut Value,
    options: LoadOptions<'_>,
    validator: Validator,
) -> (Option<Key>, Vec<Violation>, Vec<String>) {
    let mut document = match Document::parse(body.clone()) {
        Ok(document) => document,
        Err(violations) => return (None, violations, Vec::new()),
    };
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
    let is_proxy = document.kind.is_proxy();
    if validator == Validator::Local && document.kind.info().author == Author::ControlPlane {
        let reason = format!("{} is managed by the control plane", document.kind);
        errors.push(Violation::new("type", reason));
    }
    let warnings = match check(&document, options.strict) {
        _ if is_proxy && validator == Validator::Server => Vec::new(),
        Ok(checked) => checked.warnings,
        Err(violations) => {
            errors.extend(violations);
            Vec::new()
        }
    };
    (Some(document.key()), errors, warnings)
}

/// Reports a resource that is defined twice, since the last one would silently win.
fn find_duplicate(
    seen: &mut HashMap<Key, String>,
    key: &Key,
    origin: &Origin,
) -> Option<Violation> {
    match seen.entry(key.clone()) {
        Entry::Occupied(earlier) => {
            let (kind, name, earlier) = (key.kind(), key.name(), earlier.get());
            Some(Violation::new("name", format!("{kind} {name} is already defined at {earlier}")))
        }
        Entry::Vacant(entry) => {
            entry.insert(origin.source.position(origin.start));
            None
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
