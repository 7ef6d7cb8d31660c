//! Validation of names, mesh names and labels, following Kuma's rules.

use crate::Kind;
use crate::document::Document;
use crate::kind::Scope;
use crate::resource::labels;
use crate::spec::VERIFIED_ACCOUNT_LABEL;
use crate::violation::{Violations, path};

/// Maximum length of a DNS subdomain, which is the name limit in Kubernetes and Kuma.
const MAX_NAME_BYTES: usize = 253;

/// A mesh name is used as a label in hostnames and SNIs.
const MAX_MESH_NAME_BYTES: usize = 63;

/// The Kubernetes limit for a label value and for the name part of a label key.
const MAX_LABEL_BYTES: usize = 63;

/// A label takes more space in KDS than in the store. With this many, the largest resource still fits
/// in a batch.
pub(crate) const MAX_LABELS: usize = 1024;

pub(super) fn check(document: &Document, violations: &mut Violations) {
    check_name(document, violations);
    if document.kind.scope() == Scope::Mesh {
        check_mesh(&document.mesh, violations);
    }
    if document.labels.len() > MAX_LABELS {
        violations.add("labels", format!("at most {MAX_LABELS} are allowed"));
    }
    for (key, value) in &document.labels {
        let field = path::key("labels", key);
        if !is_label_key(key) {
            let reason = "invalid label key: expected an optional DNS prefix and a slash, then up \
                to 63 letters, digits, '-', '_' or '.', with a letter or digit at both ends";
            violations.add(&field, reason);
        }
        let is_account = key == VERIFIED_ACCOUNT_LABEL
            && value.len() <= MAX_NAME_BYTES
            && is_dns_subdomain(value);
        if !value.is_empty() && !is_label_name(value) && !is_account {
            let reason = "invalid label value: expected up to 63 letters, digits, '-', '_' or '.', \
                 with a letter or digit at both ends";
            violations.add(&field, reason);
        }
    }
    let workload =
        document.labels.get("kuma.io/workload").filter(|_| document.kind == Kind::Dataplane);
    if workload.is_some_and(|name| !is_dns_subdomain(name)) {
        let reason = "must be a resource name: lowercase letters, digits, '-' or '.'";
        violations.add(path::key("labels", "kuma.io/workload"), reason);
    }
    let display_name = document.labels.get(labels::DISPLAY_NAME);
    if display_name.is_some_and(String::is_empty) {
        violations.add(path::key("labels", labels::DISPLAY_NAME), "cannot be empty");
    }
}

fn check_name(document: &Document, violations: &mut Violations) {
    let name = &document.name;
    if name.is_empty() {
        violations.add("name", "cannot be empty");
    } else if name.len() > MAX_NAME_BYTES {
        violations.add("name", format!("value length must less or equal {MAX_NAME_BYTES}"));
    } else if !is_dns_subdomain(name) {
        let reason = "invalid characters. A lowercase RFC 1123 subdomain has lowercase letters, \
                      digits, '-' or '.', with a letter or digit at both ends of each part";
        violations.add("name", reason);
    } else if document.kind == Kind::Mesh && name.len() > MAX_MESH_NAME_BYTES {
        violations.add("name", format!("cannot be longer than {MAX_MESH_NAME_BYTES} characters"));
    } else if document.kind.has_status() || document.kind == Kind::MeshIdentity {
        let namespace = document.labels.get(labels::NAMESPACE);
        let short = namespace.and_then(|suffix| name.strip_suffix(suffix)?.strip_suffix('.'));
        if short.unwrap_or(name).len() > MAX_LABEL_BYTES {
            let reason = format!(
                "cannot be longer than {MAX_LABEL_BYTES} characters: it is part \
                of generated names"
            );
            violations.add("name", reason);
        }
    }
}

fn check_mesh(mesh: &str, violations: &mut Violations) {
    let is_valid = |c: u8| c.is_ascii_digit() || c.is_ascii_lowercase() || b"-_.".contains(&c);
    if mesh.is_empty() {
        violations.add("mesh", "cannot be empty");
    } else if mesh.len() > MAX_NAME_BYTES {
        violations.add("mesh", format!("value length must less or equal {MAX_NAME_BYTES}"));
    } else if !mesh.bytes().all(is_valid) {
        let reason = "invalid characters. Valid characters are numbers, lowercase latin letters \
                      and '-', '_', '.' symbols.";
        violations.add("mesh", reason);
    }
}

/// Returns whether `label` is a lowercase DNS label.
pub fn is_dns_label(label: &str) -> bool {
    let is_valid = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    !label.is_empty()
        && label.len() <= 63
        && label.bytes().all(is_valid)
        && !label.starts_with('-')
        && !label.ends_with('-')
}

fn is_dns_subdomain(name: &str) -> bool {
    // Kuma limits the total length, not the length of each label.
    let part = |part: &str| {
        let is_valid = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
        !part.is_empty()
            && part.bytes().all(is_valid)
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    name.split('.').all(part)
}

fn is_label_key(key: &str) -> bool {
    match key.split_once('/') {
        Some((prefix, name)) => {
            prefix.len() <= MAX_NAME_BYTES && is_dns_subdomain(prefix) && is_label_name(name)
        }
        None => is_label_name(key),
    }
}

fn is_label_name(name: &str) -> bool {
    let inner = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
    let edge = |c: Option<u8>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    name.len() <= MAX_LABEL_BYTES
        && name.bytes().all(inner)
        && edge(name.bytes().next())
        && edge(name.bytes().last())
}
