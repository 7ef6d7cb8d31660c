//! Loading and local validation of a proxy's resource file, so that errors surface before startup.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use higuma_model::spec::Dataplane;
use higuma_model::{Document, Key, Kind, MAX_RESOURCE_BYTES, Spec, Violation, check};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::Variables;

/// The validated Dataplane or ZoneIngress of the proxy to run.
#[derive(Clone, Debug, PartialEq)]
pub struct ProxyDocument {
    pub kind: Kind,
    /// Empty for a ZoneIngress.
    pub mesh: String,
    pub name: String,
    /// The document as JSON. A Dataplane without a mesh gets Kuma's default mesh.
    pub value: Value,
}

/// An unreadable or invalid proxy file. Every message includes the path.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("failed to read {}: {source}; expected a YAML or JSON file with one {kind}", path.display())]
    Read { path: PathBuf, kind: Kind, source: std::io::Error },
    #[error("{}: exceeds the maximum resource size of {MAX_RESOURCE_BYTES} bytes", path.display())]
    TooLarge { path: PathBuf },
    #[error("{}, line {line}: {reason}", path.display())]
    Variable { path: PathBuf, line: usize, reason: String },
    #[error("{}: not valid YAML or JSON: {reason}", path.display())]
    Syntax { path: PathBuf, reason: String },
    #[error("{}: expected one {kind}, found {found} documents", path.display())]
    Count { path: PathBuf, kind: Kind, found: usize },
    #[error("{}: type: expected {kind}, found {found}", path.display())]
    Kind { path: PathBuf, kind: Kind, found: Kind },
    #[error("{}: {}", path.display(), format_violations(violations))]
    Invalid { path: PathBuf, violations: Vec<Violation> },
}

fn format_violations(violations: &[Violation]) -> String {
    let lines: Vec<_> = violations.iter().map(Violation::to_string).collect();
    lines.join("\n  ")
}

impl ProxyDocument {
    /// Sets the `ipFamilyMode` of a transparent proxy, in whichever spelling the document uses.
    pub(crate) fn set_ipv4_only(&mut self) {
        let networking = self.value["networking"].as_object_mut().into_iter().flatten();
        let sections = networking.filter(|(name, _)| name.starts_with("transparent"));
        for settings in sections.filter_map(|(_, section)| section.as_object_mut()) {
            settings.remove("ip_family_mode");
            settings.insert("ipFamilyMode".to_owned(), "IPv4".into());
        }
    }

    /// Reads one resource of `kind` from `path` (`-` for stdin), substitutes `variables` and logs
    /// validation warnings.
    ///
    /// # Errors
    /// Returns an error that names the file and the field or line.
    pub fn read(path: &Path, kind: Kind, variables: &Variables) -> Result<Self, DocumentError> {
        let read_error = |source: std::io::Error| match source.kind() {
            ErrorKind::FileTooLarge => DocumentError::TooLarge { path: path.to_owned() },
            _ => DocumentError::Read { path: path.to_owned(), kind, source },
        };
        let max_bytes = MAX_RESOURCE_BYTES as u64;
        let text = if path == Path::new("-") {
            let bytes = higuma_files::read_stream(std::io::stdin().lock(), max_bytes);
            let text = |bytes| String::from_utf8(bytes).map_err(std::io::Error::other);
            bytes.and_then(text)
        } else {
            higuma_files::read_text(path, max_bytes)
        };
        let text = text.map_err(read_error)?;
        let text = variables.render(&text).map_err(|(line, reason)| DocumentError::Variable {
            path: path.to_owned(),
            line,
            reason,
        })?;
        Self::parse(&text, path, kind)
    }

    fn parse(text: &str, path: &Path, kind: Kind) -> Result<Self, DocumentError> {
        let path = path.to_owned();
        let mut value = match parse_single(text) {
            Ok(Ok(value)) => value,
            Ok(Err(found)) => return Err(DocumentError::Count { path, kind, found }),
            Err(reason) => return Err(DocumentError::Syntax { path, reason }),
        };
        let document = match Document::parse(value.clone()) {
            Ok(document) => document,
            Err(violations) => return Err(DocumentError::Invalid { path, violations }),
        };
        if document.kind != kind {
            return Err(DocumentError::Kind { path, kind, found: document.kind });
        }
        // Validate strictly: an unknown field is likely a typo, which is cheapest to catch here.
        match check(&document, true) {
            Ok(checked) => {
                for warning in checked.warnings {
                    tracing::warn!(file = %path.display(), "{warning}");
                }
            }
            Err(violations) => return Err(DocumentError::Invalid { path, violations }),
        }
        if !document.mesh.is_empty()
            && let Value::Object(fields) = &mut value
        {
            fields.insert("mesh".to_owned(), document.mesh.clone().into());
        }
        Ok(Self { kind, mesh: document.mesh, name: document.name, value })
    }

    /// Returns the [scope](Key::proxy_scope) by which requests to the zone identify the proxy.
    pub fn scope(&self) -> String {
        Key::new(self.kind, &self.mesh, &self.name).proxy_scope().to_owned()
    }

    /// Returns the Dataplane spec, or `None` for an ingress or egress.
    pub(crate) fn dataplane(&self) -> Option<Dataplane> {
        self.spec().filter(|_| self.kind == Kind::Dataplane)
    }

    pub(crate) fn spec<T: DeserializeOwned>(&self) -> Option<T> {
        let document = Document::parse(self.value.clone()).ok()?;
        match check(&document, false).ok()?.spec {
            Spec::Json(json) => serde_json::from_str(&json).ok(),
            Spec::Secret(_) => None,
        }
    }

    /// Returns `networking.admin.port`, if set.
    pub fn admin_port(&self) -> Option<u16> {
        let port = self.value.pointer("/networking/admin/port")?.as_u64()?;
        u16::try_from(port).ok().filter(|port| *port != 0)
    }
}

/// Parses the only document in `text`, or returns the document count if it is not 1.
fn parse_single(text: &str) -> Result<Result<Value, usize>, String> {
    // Unquoted `no` and `off` are strings, as in YAML 1.2 and Kuma.
    let options = serde_saphyr::options! { strict_booleans: true };
    let mut values: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| error.to_string())?;
    match (values.pop(), values.len()) {
        (Some(value), 0) => Ok(Ok(value)),
        (None, _) => Ok(Err(0)),
        (Some(_), others) => Ok(Err(others + 1)),
    }
}

#[cfg(test)]
mod tests;
