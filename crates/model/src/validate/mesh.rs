//! Mesh validation.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::tags::{self, TagContext};
use super::{Report, count_values, meta, metrics};
use crate::spec::{
    CaBackend, CaType, MAX_CERT_LIFETIME, MIN_CERT_LIFETIME, Mesh, Protocol, ProxyConstraints,
};
use crate::violation::path;

/// Maximum number of CA backends. A mesh has two during a CA rotation.
const MAX_CAS: usize = 2;

const INVALID_LIFETIME: &str = "must be a number followed by y, w, d, h, m, s or ms, such as 24h";

const CA_LIFETIME_HOURS: RangeInclusive<u64> = 365 * 24..=100 * 365 * 24;

/// Returns the error for an unknown field under `mtls`. Ignoring it could leave mTLS off, for
/// example with Kuma 0.x's `mtls: {enabled: true, ca: {builtin: {}}}`.
pub(super) fn unknown_in_mtls(field: &str) -> Option<&'static str> {
    field.starts_with("mtls.").then_some(
        "is not a field of Mesh, and unknown mtls fields are never ignored. To enable mTLS, \
         add a CA to backends (name: ca-1, type: builtin) and set enabledBackend: ca-1",
    )
}

/// A value in a free-form `conf` takes up to 12 bytes more in protobuf than in JSON, and the Mesh must fit in a KDS batch.
const MAX_VALUES: usize = 50_000;

pub(super) fn check(mesh: &Mesh, spec: &Value, report: &mut Report) {
    let values = count_values(spec);
    if values > MAX_VALUES {
        report
            .reject("", format!("the Mesh has {values} values; at most {MAX_VALUES} are allowed"));
    }

    check_backends(spec, "logging", &["file", "tcp"], report);
    check_backends(spec, "tracing", &["zipkin", "datadog"], report);
    check_logging(mesh, report);
    check_tracing(mesh, report);
    if spec["mtls"]["skipValidation"] == true {
        report.warn("mtls.skipValidation", "has no effect: the CA is always validated");
    }
    if let Some(section) = &mesh.metrics {
        metrics::check_mesh(section, report);
    }
    if let Some(constraints) = &mesh.constraints {
        check_constraints(&constraints.dataplane_proxy, report);
    }
    let Some(mtls) = &mesh.mtls else { return };
    if mtls.backends.len() > MAX_CAS {
        let reason = "cannot have more than 2 backends: the current CA and its replacement";
        report.reject("mtls.backends", reason);
    }
    let mut names = BTreeSet::new();
    for (index, backend) in mtls.backends.iter().enumerate() {
        let at = path::index("mtls.backends", index);
        check_backend(backend, &at, report);
        if !names.insert(&backend.name) {
            let reason = format!("{:?} name is already used for another backend", backend.name);
            report.reject(path::field(&at, "name"), reason);
        }
    }
    let enabled = &mtls.enabled_backend;
    if !enabled.is_empty() && !names.contains(enabled) {
        let reason = "has to be set to one of the backends in the mesh";
        report.reject("mtls.enabledBackend", reason);
    }
}

fn check_constraints(constraints: &ProxyConstraints, report: &mut Report) {
    for (name, rules) in
        [("requirements", &constraints.requirements), ("restrictions", &constraints.restrictions)]
    {
        for (index, rule) in rules.iter().enumerate() {
            let at = path::index(&format!("constraints.dataplaneProxy.{name}"), index);
            let at = path::field(&at, "tags");
            if rule.tags.is_empty() {
                report.reject(&at, "must have at least one tag");
            }
            tags::check(&rule.tags, TagContext::Selector, &at, report);
        }
    }
}

/// Validates the settings of the backends that a TrafficLog can use.
fn check_logging(mesh: &Mesh, report: &mut Report) {
    let backends = mesh.logging.iter().flat_map(|logging| &logging.backends).enumerate();
    for (index, backend) in
        backends.filter(|(_, backend)| matches!(&*backend.r#type, "file" | "tcp"))
    {
        for violation in backend.to_sink(Protocol::Http).err().unwrap_or_default() {
            report.reject(
                path::join(&path::index("logging.backends", index), &violation.field),
                violation.reason,
            );
        }
    }
}

/// Validates the settings of the backends that a TrafficTrace can use.
fn check_tracing(mesh: &Mesh, report: &mut Report) {
    let backends = mesh.tracing.iter().flat_map(|tracing| &tracing.backends).enumerate();
    for (index, backend) in
        backends.filter(|(_, backend)| matches!(&*backend.r#type, "zipkin" | "datadog"))
    {
        if let Err(violation) = backend.to_plan() {
            report.reject(
                path::join(&path::index("tracing.backends", index), &violation.field),
                violation.reason,
            );
        }
    }
}

/// Validates the names and types of logging or tracing backends.
fn check_backends(spec: &Value, section: &str, types: &[&str], report: &mut Report) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let backends = spec[section]["backends"].as_array().map_or(&[][..], Vec::as_slice);
    let mut names = BTreeSet::new();
    for (index, backend) in backends.iter().enumerate() {
        let at = path::index(&path::field(section, "backends"), index);
        let (name, kind) = (text(&backend["name"]), text(&backend["type"]));
        if !types.contains(&&*kind) {
            let reason = format!("must be one of {}, not {kind:?}", types.join(", "));
            report.reject(path::field(&at, "type"), reason);
        }
        if name.is_empty() {
            report.reject(path::field(&at, "name"), "cannot be empty");
        } else if !names.insert(name.clone()) {
            let reason = format!("{name:?} name is already used for another backend");
            report.reject(path::field(&at, "name"), reason);
        }
    }
    let default = text(&spec[section]["defaultBackend"]);
    if !default.is_empty() && !names.contains(&default) {
        let reason = "has to be set to one of the backends in the mesh";
        report.reject(path::field(section, "defaultBackend"), reason);
    }
}

/// The allowed RSA key sizes. Larger keys take minutes to generate.
const RSA_BITS: [u32; 3] = [2048, 3072, 4096];

/// Checks that a provided CA references its certificate and key as Secrets.
fn check_provided(backend: &CaBackend, at: &str, report: &mut Report) {
    let at = path::field(at, "conf");
    let conf = backend.conf.clone().unwrap_or_default();
    if conf.ca_cert.is_some() {
        report.reject(
            path::field(&at, "caCert"),
            "is only valid for a builtin CA; a provided CA uses cert and key",
        );
    }
    for field in conf.unknown.keys() {
        report.reject(
            path::field(&at, field),
            "is not a field of a provided CA; expected cert and key",
        );
    }
    for (name, source) in [("cert", conf.cert), ("key", conf.key)] {
        let at = path::field(&at, name);
        let Some(source) = source else {
            report.reject(at, "must reference a Secret in the mesh (secret: NAME)");
            continue;
        };
        for other in source.unknown.keys() {
            let reason = "is not supported: store the data in a Secret in the mesh and reference \
                it with secret: NAME";
            report.reject(path::field(&at, other), reason);
        }
        if source.secret.is_empty() && source.unknown.is_empty() {
            report.reject(path::field(&at, "secret"), "cannot be empty");
        }
    }
}

fn check_builtin(backend: &CaBackend, at: &str, report: &mut Report) {
    let Some(conf) = &backend.conf else { return };
    let at = path::field(at, "conf");
    for (name, is_set) in [("cert", conf.cert.is_some()), ("key", conf.key.is_some())] {
        if is_set {
            report.reject(path::field(&at, name), "is only valid for a provided CA");
        }
    }
    let cert = conf.ca_cert.clone().unwrap_or_default();
    let cert_path = path::field(&at, "caCert");
    for (at, unknown) in [(&at, &conf.unknown), (&cert_path, &cert.unknown)] {
        for field in unknown.keys() {
            let reason =
                "is not a field of a builtin CA; expected caCert.RSAbits or caCert.expiration";
            report.reject(path::field(at, field), reason);
        }
    }
    if cert.rsa_bits != 0 && !RSA_BITS.contains(&cert.rsa_bits) {
        report.reject(path::field(&cert_path, "RSAbits"), "must be one of 2048, 3072, 4096");
    }
    let expiration = path::field(&cert_path, "expiration");
    match backend.ca_params() {
        None => report.reject(expiration, INVALID_LIFETIME),
        Some(params) if !CA_LIFETIME_HOURS.contains(&(params.lifetime.as_secs() / 3600)) => {
            report.reject(expiration, "must be from 1y to 100y: CAs are not renewed automatically");
        }
        Some(_) => {}
    }
}

fn check_backend(backend: &CaBackend, at: &str, report: &mut Report) {
    if !meta::is_dns_label(&backend.name) {
        let reason = "must be a DNS label: up to 63 lowercase letters, digits or '-', with a \
                      letter or digit at both ends";
        report.reject(path::field(at, "name"), reason);
    }
    match backend.ca_type {
        CaType::Builtin => check_builtin(backend, at, report),
        CaType::Provided => check_provided(backend, at, report),
    }
    let field = &path::field(at, "dpCert.rotation.expiration");
    match backend.certificate_lifetime() {
        None => {
            report.reject(field, INVALID_LIFETIME);
        }
        Some(lifetime) if lifetime < MIN_CERT_LIFETIME => {
            report.reject(field, "cannot be shorter than 10m");
        }
        Some(lifetime) if lifetime > MAX_CERT_LIFETIME => {
            report.reject(field, "cannot be longer than 10y, the default CA lifetime");
        }
        Some(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Document, ValidatedSpec, check};

    fn mesh(sections: serde_json::Value) -> Result<ValidatedSpec, Vec<String>> {
        let mut document = sections;
        (document["type"], document["name"]) = ("Mesh".into(), "shop".into());
        let result = check(&Document::parse(document).unwrap(), true);
        result.map_err(|violations| {
            violations.iter().map(|v| format!("{}: {}", v.field, v.reason)).collect()
        })
    }

    #[test]
    fn accepts_common_kuma_manifest() {
        let file = json!({"name": "f", "type": "file", "conf": {"path": "/dev/stdout"}});
        let zipkin = json!({"name": "z", "type": "zipkin", "conf": {"url": "http://z:9411/spans"}});
        let ca = json!({"name": "ca-1", "type": "builtin", "mode": "STRICT",
            "conf": {"caCert": {"RSAbits": 2048, "expiration": "10y"}}});
        let result = mesh(json!({
            "mtls": {"enabledBackend": "ca-1", "backends": [ca]},
            "logging": {"defaultBackend": "f", "backends": [file]},
            "tracing": {"defaultBackend": "z", "backends": [zipkin]},
            "networking": {"outbound": {"passthrough": false}},
        }));
        assert_eq!(result.unwrap().warnings, [""; 0]);
    }

    #[test]
    fn rejects_invalid_backends() {
        let ca =
            |conf| json!({"mtls": {"backends": [{"name": "c", "type": "builtin", "conf": conf}]}});
        let logs = |logging| json!({"logging": logging});
        let tcp = |address, format| json!({"name": "f", "type": "tcp", "format": format, "conf": {"address": address}});
        for (sections, expected) in [
            (ca(json!({"caCert": {"RSAbits": 1024}})), "conf.caCert.RSAbits: must be one of"),
            (
                ca(json!({"caCert": {"expiration": "30d"}})),
                "conf.caCert.expiration: must be from 1y",
            ),
            (
                ca(json!({"caCert": {"expiration": "soon"}})),
                "conf.caCert.expiration: must be a number",
            ),
            (ca(json!({"caCert": {"rsaBits": 2048}})), "conf.caCert.rsaBits: is not a field"),
            (ca(json!({"cert": {"secret": "a"}})), "conf.cert: is only valid for a provided CA"),
            (
                logs(json!({"defaultBackend": "f", "backends": []})),
                "logging.defaultBackend: has to",
            ),
            (
                logs(json!({"backends": [{"name": "f", "type": "files"}]})),
                "logging.backends[0].type: must be one of file, tcp, not \"files\"",
            ),
            (
                logs(json!({"backends": [tcp("logs:5140", ""), tcp("logs:5141", "")]})),
                "logging.backends[1].name: \"f\" name is already used",
            ),
            (logs(json!({"backends": [tcp(":5140", "")]})), "backends[0].conf.address: must be"),
            (logs(json!({"backends": [tcp("logs:1", "%OTHER%")]})), "backends[0].format: has an"),
        ] {
            let violations = mesh(sections.clone()).unwrap_err();
            assert!(
                violations.len() == 1 && violations[0].contains(expected),
                "{sections}: {violations:?}"
            );
        }
    }
}
