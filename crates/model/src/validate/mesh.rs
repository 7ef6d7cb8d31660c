//! The rules of a Mesh.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::tags::{self, Use};
use super::{Findings, meta, metrics};
use crate::spec::{
    CaBackend, CaType, LONGEST_CERTIFICATE, Mesh, ProxyConstraints, SHORTEST_CERTIFICATE,
};
use crate::violation::path;

/// Backends of a mesh: more than one while its CA changes.
const MAX_CAS: usize = 2;

const NO_LIFETIME: &str =
    "has to be a number and one of the units y, w, d, h, m, s, ms, such as 24h";

/// Of a CA's life.
const CA_HOURS: RangeInclusive<u64> = 365 * 24..=100 * 365 * 24;

/// Why an unknown field is refused even where others are left out with a warning: without it the mesh
/// may have no mTLS, as with Kuma 0.x's `mtls: {enabled: true, ca: {builtin: {}}}`.
pub(super) fn unknown_in_mtls(field: &str) -> Option<&'static str> {
    field.starts_with("mtls.").then_some(
        "is no field of Mesh, and none of mtls is left out. To turn mTLS on, name a CA in backends \
         (name: ca-1, type: builtin) and in enabledBackend (ca-1)",
    )
}

pub(super) fn check(mesh: &Mesh, spec: &Value, findings: &mut Findings) {
    backends_of_policies(spec, "logging", &["file", "tcp"], findings);
    backends_of_policies(spec, "tracing", &["zipkin", "datadog"], findings);
    if !spec["networking"]["outbound"]["passthrough"].is_null() {
        let text = "acts only with transparent proxying, which this version does not have";
        findings.warn("networking.outbound.passthrough", text);
    }
    if spec["mtls"]["skipValidation"] == true {
        findings.warn("mtls.skipValidation", "has no effect: the CA is always validated");
    }
    if let Some(section) = &mesh.metrics {
        metrics::of_mesh(section, findings);
    }
    if let Some(constraints) = &mesh.constraints {
        proxies(&constraints.dataplane_proxy, findings);
    }
    let Some(mtls) = &mesh.mtls else { return };
    if mtls.backends.len() > MAX_CAS {
        let reason =
            "cannot have more than 2 backends: the CA in force, and the one that is to follow it";
        findings.refuse("mtls.backends", reason);
    }
    let mut names = BTreeSet::new();
    for (index, backend) in mtls.backends.iter().enumerate() {
        let at = path::index("mtls.backends", index);
        check_backend(backend, &at, findings);
        if !names.insert(&backend.name) {
            let reason = format!("{:?} name is already used for another backend", backend.name);
            findings.refuse(path::field(&at, "name"), reason);
        }
    }
    let enabled = &mtls.enabled_backend;
    if !enabled.is_empty() && !names.contains(enabled) {
        let reason = "has to be set to one of the backends in the mesh";
        findings.refuse("mtls.enabledBackend", reason);
    }
}

fn proxies(constraints: &ProxyConstraints, findings: &mut Findings) {
    for (name, rules) in
        [("requirements", &constraints.requirements), ("restrictions", &constraints.restrictions)]
    {
        for (index, rule) in rules.iter().enumerate() {
            let at = path::index(&format!("constraints.dataplaneProxy.{name}"), index);
            let at = path::field(&at, "tags");
            if rule.tags.is_empty() {
                findings.refuse(&at, "must have at least one tag");
            }
            tags::check(&rule.tags, Use::Selector, &at, findings);
        }
    }
}

/// Backends that do nothing until a policy names one.
fn backends_of_policies(spec: &Value, section: &str, types: &[&str], findings: &mut Findings) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let backends = spec[section]["backends"].as_array().map_or(&[][..], Vec::as_slice);
    let mut names = BTreeSet::new();
    for (index, backend) in backends.iter().enumerate() {
        let at = path::index(&path::field(section, "backends"), index);
        let (name, kind) = (text(&backend["name"]), text(&backend["type"]));
        if !types.contains(&&*kind) {
            let reason = format!("must be one of {}, not {kind:?}", types.join(", "));
            findings.refuse(path::field(&at, "type"), reason);
        }
        if name.is_empty() {
            findings.refuse(path::field(&at, "name"), "cannot be empty");
        } else if !names.insert(name.clone()) {
            let reason = format!("{name:?} name is already used for another backend");
            findings.refuse(path::field(&at, "name"), reason);
        }
    }
    let default = text(&spec[section]["defaultBackend"]);
    if !default.is_empty() && !names.contains(&default) {
        let reason = "has to be set to one of the backends in the mesh";
        findings.refuse(path::field(section, "defaultBackend"), reason);
    }
    if !names.is_empty() {
        findings.warn(section, "is kept, and does nothing: no policy of this version uses it yet");
    }
}

/// Key lengths of RSA that a CA may have: more takes minutes to make.
const RSA_BITS: [u32; 3] = [2048, 3072, 4096];

/// A provided CA is in Secrets of the mesh.
fn check_provided(backend: &CaBackend, at: &str, findings: &mut Findings) {
    let at = path::field(at, "conf");
    let conf = backend.conf.clone().unwrap_or_default();
    if conf.ca_cert.is_some() {
        findings.refuse(
            path::field(&at, "caCert"),
            "is of a builtin CA: a provided one has cert and key",
        );
    }
    for field in conf.unknown.keys() {
        findings
            .refuse(path::field(&at, field), "is no field of a provided CA: it has cert and key");
    }
    for (name, source) in [("cert", conf.cert), ("key", conf.key)] {
        let at = path::field(&at, name);
        let Some(source) = source else {
            findings.refuse(at, "has to be defined, as secret: NAME of a Secret in the mesh");
            continue;
        };
        for other in source.unknown.keys() {
            let reason =
                "is not taken: put it into a Secret of the mesh, and give its name as secret";
            findings.refuse(path::field(&at, other), reason);
        }
        if source.secret.is_empty() && source.unknown.is_empty() {
            findings.refuse(path::field(&at, "secret"), "cannot be empty");
        }
    }
}

fn check_conf(backend: &CaBackend, at: &str, findings: &mut Findings) {
    let Some(conf) = &backend.conf else { return };
    let at = path::field(at, "conf");
    for (name, given) in [("cert", conf.cert.is_some()), ("key", conf.key.is_some())] {
        if given {
            findings.refuse(path::field(&at, name), "is of a CA of type provided");
        }
    }
    let cert = conf.ca_cert.clone().unwrap_or_default();
    let of_cert = path::field(&at, "caCert");
    for (at, unknown) in [(&at, &conf.unknown), (&of_cert, &cert.unknown)] {
        for field in unknown.keys() {
            let reason = "is no field of a builtin CA: it has caCert.RSAbits and caCert.expiration";
            findings.refuse(path::field(at, field), reason);
        }
    }
    if cert.rsa_bits != 0 && !RSA_BITS.contains(&cert.rsa_bits) {
        findings.refuse(path::field(&of_cert, "RSAbits"), "must be one of 2048, 3072, 4096");
    }
    let expiration = path::field(&of_cert, "expiration");
    match backend.ca_terms() {
        None => findings.refuse(expiration, NO_LIFETIME),
        Some(terms) if !CA_HOURS.contains(&(terms.life.as_secs() / 3600)) => {
            findings.refuse(expiration, "must be from 1y to 100y: nothing renews a CA yet");
        }
        Some(_) => {}
    }
}

fn check_backend(backend: &CaBackend, at: &str, findings: &mut Findings) {
    if !meta::is_dns_label(&backend.name) {
        let reason = "must be a DNS label: up to 63 lowercase letters, digits or '-', with a \
                      letter or digit at both ends";
        findings.refuse(path::field(at, "name"), reason);
    }
    match backend.ca_type {
        CaType::Builtin => check_conf(backend, at, findings),
        CaType::Provided => check_provided(backend, at, findings),
    }
    let field = &path::field(at, "dpCert.rotation.expiration");
    match backend.certificate_lifetime() {
        None => {
            findings.refuse(field, NO_LIFETIME);
        }
        Some(lifetime) if lifetime < SHORTEST_CERTIFICATE => {
            findings.refuse(field, "cannot be shorter than 10m");
        }
        Some(lifetime) if lifetime > LONGEST_CERTIFICATE => {
            findings.refuse(field, "cannot be longer than 10y, the life of the CA");
        }
        Some(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{Checked, Document, check};

    fn mesh(sections: serde_json::Value) -> Result<Checked, Vec<String>> {
        let mut document = sections;
        (document["type"], document["name"]) = ("Mesh".into(), "shop".into());
        let checked = check(&Document::parse(document).unwrap(), true);
        checked
            .map_err(|found| found.iter().map(|v| format!("{}: {}", v.field, v.reason)).collect())
    }

    #[test]
    fn what_most_manifests_say_is_taken() {
        let file = json!({"name": "f", "type": "file", "conf": {"path": "/dev/stdout"}});
        let zipkin = json!({"name": "z", "type": "zipkin", "conf": {"url": "http://z:9411/spans"}});
        let ca = json!({"name": "ca-1", "type": "builtin", "mode": "STRICT",
            "conf": {"caCert": {"RSAbits": 2048, "expiration": "10y"}}});
        let taken = mesh(json!({
            "mtls": {"enabledBackend": "ca-1", "backends": [ca]},
            "logging": {"defaultBackend": "f", "backends": [file]},
            "tracing": {"defaultBackend": "z", "backends": [zipkin]},
            "networking": {"outbound": {"passthrough": false}},
        }));
        let warnings = taken.unwrap().warnings;
        let about: Vec<_> = warnings.iter().map(|text| text.split(':').next().unwrap()).collect();
        assert_eq!(about, ["logging", "tracing", "networking.outbound.passthrough"]);
    }

    #[test]
    fn what_would_do_nothing_is_refused() {
        let ca =
            |conf| json!({"mtls": {"backends": [{"name": "c", "type": "builtin", "conf": conf}]}});
        let logs = |more| json!({"logging": more});
        for (sections, says) in [
            (ca(json!({"caCert": {"RSAbits": 1024}})), "conf.caCert.RSAbits: must be one of"),
            (
                ca(json!({"caCert": {"expiration": "30d"}})),
                "conf.caCert.expiration: must be from 1y",
            ),
            (ca(json!({"caCert": {"expiration": "soon"}})), "conf.caCert.expiration: has to be"),
            (ca(json!({"caCert": {"rsaBits": 2048}})), "conf.caCert.rsaBits: is no field"),
            (ca(json!({"cert": {"secret": "a"}})), "conf.cert: is of a CA of type provided"),
            (
                logs(json!({"defaultBackend": "f", "backends": []})),
                "logging.defaultBackend: has to",
            ),
            (
                logs(json!({"backends": [{"name": "f", "type": "files"}]})),
                "logging.backends[0].type: must be one of file, tcp, not \"files\"",
            ),
            (
                logs(
                    json!({"backends": [{"name": "f", "type": "tcp"}, {"name": "f", "type": "tcp"}]}),
                ),
                "logging.backends[1].name: \"f\" name is already used",
            ),
        ] {
            let found = mesh(sections.clone()).unwrap_err();
            assert!(found.len() == 1 && found[0].contains(says), "{sections}: {found:?}");
        }
    }
}
