//! Validation of names, labels and kind-specific rules, reported with Kuma's field paths.
//!
//! These checks see a single document. Checks that depend on the state or on the control plane's
//! role are in `admission`.

mod address;
mod dataplane;
mod ingress;
mod mesh;
mod meta;
mod metrics;
mod tags;
#[cfg(test)]
mod tests;
mod zone;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_policy::{ParsedSpec, SpecSource};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::document::Document;
use crate::schema::{self, Source};
use crate::spec::{Dataplane, Mesh, Zone, ZoneIngress};
use crate::violation::{Violation, Violations, path};
use crate::{Kind, Scope, SecretBytes, Spec, labels, policy_scope};
pub(crate) use meta::MAX_LABELS;
pub use meta::is_dns_label;

/// The canonical spec of a valid document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedSpec {
    pub spec: Spec,
    /// Warnings about fields that were ignored or that behave differently than in Kuma.
    pub warnings: Vec<String>,
}

/// Validates a document in isolation and collects its violations. Unknown fields are violations if
/// `strict` is set or the kind is a targetRef policy. Most others are dropped with a warning.
pub fn check(document: &Document, strict: bool) -> Result<ValidatedSpec, Vec<Violation>> {
    let validation = run(document, strict);
    validation.violations.into_result()?;
    Ok(ValidatedSpec { spec: validation.spec, warnings: validation.warnings })
}

/// Replaces the dots of a mesh's name with `~`, which no name contains, so that a dot can join it to another name.
pub fn escape_dots(mesh: &str) -> String {
    mesh.replace('.', "~")
}

/// Reverses [`escape_dots`].
pub fn unescape_dots(mesh: &str) -> String {
    mesh.replace('~', ".")
}

/// Returns the number of values in a JSON value, including itself.
pub fn count_values(value: &Value) -> usize {
    let nested: usize = match value {
        Value::Array(items) => items.iter().map(count_values).sum(),
        Value::Object(fields) => fields.values().map(count_values).sum(),
        _ => 0,
    };
    1 + nested
}

/// The result of validating a document. `spec` is meaningful only if there are no violations.
pub(crate) struct Validation {
    pub(crate) violations: Violations,
    pub(crate) warnings: Vec<String>,
    pub(crate) spec: Spec,
}

pub(crate) fn run(document: &Document, strict: bool) -> Validation {
    let mut report = Report::default();
    meta::check(document, &mut report.violations);
    let has_no_mesh = document.kind.scope() == Scope::Global && document.kind != Kind::Mesh;
    if has_no_mesh && document.labels.contains_key(labels::MESH) {
        report.warn(
            "mesh",
            &format!("has no effect, because a {} applies to all meshes", document.kind),
        );
    }

    let parsed = schema::parse_typed(document.kind, &document.spec, SpecSource::User);
    let spec = match (document.kind, parsed) {
        (_, Some(parsed)) => check_typed(document.kind, parsed, strict, &mut report),
        (Kind::Secret | Kind::GlobalSecret, _) => check_secret(document, &mut report.violations),
        _ => check_json(document, strict, &mut report),
    };
    if document.kind.info().is_target_ref_policy() {
        check_role(document, &mut report);
        if let Err(violation) = policy_scope::check_reach(document.kind, &document.labels, &spec) {
            report.reject(violation.field, violation.reason);
        }
    }
    Validation { violations: report.violations, warnings: report.warnings, spec }
}

/// The violations and warnings collected during validation.
#[derive(Default)]
struct Report {
    violations: Violations,
    warnings: Vec<String>,
}

impl Report {
    fn reject(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.violations.add(field, reason);
    }

    fn warn(&mut self, field: &str, text: &str) {
        self.warnings.push(format!("{field}: {text}"));
    }
}

fn check_json(document: &Document, strict: bool, report: &mut Report) -> Spec {
    let (canonical, schema_violations) =
        schema::canonicalize_partial(document.kind, &document.spec, Source::Operator);
    for field in &canonical.unknown {
        let in_mtls = (document.kind == Kind::Mesh).then(|| mesh::unknown_in_mtls(field)).flatten();
        // `Document::parse` has already reported a misplaced `spec`.
        if let Some(reason) = in_mtls {
            report.reject(field, reason);
        } else if strict && field != "spec" {
            report.reject(field, format!("is not a field of {}", document.kind));
        } else {
            report.warn(field, &format!("is not a field of {} and was ignored", document.kind));
        }
    }
    for field in &canonical.ignored {
        report.warn(field, "is computed by the control plane and was ignored");
    }
    if document.kind == Kind::Zone {
        zone::check_meshes_not_empty(&document.spec, report);
    }
    let mut rules = Report::default();
    let decoded = check_kind(document.kind, &canonical.spec, &mut rules);
    if let Err(error) = decoded
        && schema_violations.is_empty()
    {
        report.reject("", format!("failed to decode {}: {error}", document.kind));
    }
    report.violations.add_all(schema_violations);
    report.violations.add_independent(rules.violations);
    report.warnings.extend(rules.warnings);
    Spec::Json(canonical.spec.to_string().into())
}

fn check_kind(kind: Kind, spec: &Value, report: &mut Report) -> Result<(), serde_json::Error> {
    fn decode<T: DeserializeOwned>(spec: &Value) -> Result<T, serde_json::Error> {
        T::deserialize(spec)
    }
    match kind {
        Kind::Mesh => mesh::check(&decode::<Mesh>(spec)?, spec, report),
        Kind::Dataplane => dataplane::check(&decode::<Dataplane>(spec)?, spec, report),
        Kind::Zone => zone::check(&decode::<Zone>(spec)?, report),
        Kind::ZoneIngress => ingress::check(&decode::<ZoneIngress>(spec)?, report),
        Kind::ZoneEgress => ingress::check_egress(&decode(spec)?, report),
        // The schema check is sufficient for kinds that only the control plane writes.
        _ => {}
    }
    Ok(())
}

/// Reports the result of parsing a policy or service. Unknown fields under `spec` are always rejected,
/// because they would silently have no effect.
fn check_typed(kind: Kind, parsed: ParsedSpec, strict: bool, report: &mut Report) -> Spec {
    let has_envelope = kind.info().has_envelope();
    let root = if has_envelope { "spec" } else { "" };
    for field in parsed.unknown {
        // `Document::parse` has already reported a misplaced `spec`.
        if has_envelope || strict && field != "spec" {
            report.reject(path::join(root, &field), format!("is not a field of {kind}"));
        } else {
            report.warn(&field, &format!("is not a field of {kind} and was ignored"));
        }
    }
    let creation = "provider.bundled.meshTrustCreation";
    if parsed.canonical["provider"]["bundled"]["meshTrustCreation"] == "Disabled" {
        report.warn(&path::join(root, creation), "has no effect: proxies always trust this CA");
    }
    let networking = &parsed.canonical["networking"];
    if kind == Kind::ExternalService
        && networking["tls"]["enabled"] == true
        && networking["disableHostDNSEntry"] != true
    {
        report.warn(
            "networking.tls.enabled",
            "transparent proxies add TLS to the calls to the server's own address, which fails those \
             that already use it; set networking.disableHostDNSEntry to leave them alone",
        );
    }
    if kind == Kind::MeshRetry {
        check_update_frequencies(&parsed.canonical, report);
    }
    for violation in parsed.violations {
        report.reject(path::join(root, &violation.field), violation.reason);
    }
    Spec::Json(parsed.canonical.to_string().into())
}

/// Warns about each `updateFrequency` of a MeshRetry that proxies get as its `numRetries` instead.
fn check_update_frequencies(spec: &Value, report: &mut Report) {
    for (index, item) in spec["to"].as_array().into_iter().flatten().enumerate() {
        let http = &item["default"]["http"];
        let Some(retries) = http["numRetries"].as_u64() else { continue };
        let mut entries = http["hostSelection"].as_array().into_iter().flatten();
        let Some(entry) = entries.find(|entry| entry["predicate"] == "OmitPreviousPriorities")
        else {
            continue;
        };

        let frequency = entry["updateFrequency"].as_u64().unwrap_or(2);
        if (2..retries).contains(&frequency) {
            report.warn(
                &format!("spec.to[{index}].default.http.hostSelection"),
                &format!(
                    "updateFrequency is raised to {retries}, because Envoy can crash with {frequency}; \
                     set it to 1 to change the priority before the last retry"
                ),
            );
        }
    }
}

fn check_role(document: &Document, report: &mut Report) {
    let (labels, spec) = (&document.labels, Value::Object(document.spec.clone()));
    match policy_scope::role(labels, &spec) {
        Ok(_) => report.warnings.extend(policy_scope::role_warning(labels, &spec)),
        Err(violation) => report.reject(violation.field, violation.reason),
    }
}

fn check_secret(document: &Document, violations: &mut Violations) -> Spec {
    let bytes = match document.spec.get("data") {
        // The `base64` command wraps its output.
        Some(Value::String(data)) => {
            let data: String = data.split_ascii_whitespace().collect();
            STANDARD.decode(data).map_err(|_| "must be base64")
        }
        Some(_) => Err("must be a base64 string"),
        None => Err("cannot be empty"),
    };
    let bytes = bytes.unwrap_or_else(|reason| {
        violations.add("data", reason);
        Vec::new()
    });
    for field in document.spec.keys().filter(|field| *field != "data") {
        violations.add(field, "is not a field of Secret");
    }
    Spec::Secret(SecretBytes::plain(&bytes))
}
