//! The rules of metrics, in a Mesh and in a Dataplane.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;

use super::{Findings, address, tags};
use crate::spec::{ApplicationMetrics, Metrics, MetricsBackend, Prometheus};
use crate::violation::path;

/// Applications that one proxy asks for metrics.
const MAX_APPLICATIONS: usize = 16;
const MAX_REGEX_BYTES: usize = 1024;
/// Of a path, and of an application's name.
const MAX_TEXT_BYTES: usize = 256;

pub(super) fn of_mesh(metrics: &Metrics, findings: &mut Findings) {
    let mut names = BTreeSet::new();
    for (index, backend) in metrics.backends.iter().enumerate() {
        let at = path::index("metrics.backends", index);
        if backend.name.is_empty() {
            findings.refuse(path::field(&at, "name"), "cannot be empty");
        } else if !names.insert(&backend.name) {
            let reason = format!("{:?} name is already used for another backend", backend.name);
            findings.refuse(path::field(&at, "name"), reason);
        }
        of_backend(backend, "", &at, findings);
    }
    if !metrics.enabled_backend.is_empty() && !names.contains(&metrics.enabled_backend) {
        let reason = "has to be set to one of the backends in the mesh";
        findings.refuse("metrics.enabledBackend", reason);
    }
}

/// `own`: the address of the proxy, where it is known.
pub(super) fn of_backend(backend: &MetricsBackend, own: &str, at: &str, findings: &mut Findings) {
    if backend.backend_type != "prometheus" {
        let reason = format!("must be prometheus, not {:?}", backend.backend_type);
        findings.refuse(path::field(at, "type"), reason);
    }
    if let Some(conf) = &backend.conf {
        prometheus(conf, own, &path::field(at, "conf"), findings);
    }
}

fn prometheus(conf: &Prometheus, own: &str, at: &str, findings: &mut Findings) {
    unknown(&conf.unknown, at, findings);
    if conf.port.is_some_and(|port| !is_port(port)) {
        findings.refuse(path::field(at, "port"), "port must be in the range [1, 65535]");
    }
    url_path(conf.path.as_deref(), &path::field(at, "path"), findings);
    if conf.path.as_deref().is_some_and(|path| path.contains('?')) {
        findings.refuse(path::field(at, "path"), "can't have a query: no request would match it");
    }
    tags::check(&conf.tags, tags::Use::Proxy, &path::field(at, "tags"), findings);
    if let Some(tls) = &conf.tls {
        unknown(&tls.unknown, &path::field(at, "tls"), findings);
    }
    match conf.tls.as_ref().map(|tls| &*tls.mode) {
        None | Some("" | "activeMTLSBackend" | "disabled") => {}
        Some("providedTLS") => findings.refuse(
            path::field(at, "tls.mode"),
            "this version of Higuma does not have \"providedTLS\" yet: use activeMTLSBackend or disabled",
        ),
        Some(other) => {
            let reason = format!("must be activeMTLSBackend or disabled, not {other:?}");
            findings.refuse(path::field(at, "tls.mode"), reason);
        }
    }
    if let Some(envoy) = &conf.envoy {
        let at = path::field(at, "envoy");
        unknown(&envoy.unknown, &at, findings);
        let filter = &envoy.filter_regex;
        if filter.len() > MAX_REGEX_BYTES || !is_re2(filter) {
            findings.refuse(path::field(&at, "filterRegex"), "is no regular expression (RE2)");
        }
    }
    let found = conf.aggregate.len();
    if found > MAX_APPLICATIONS {
        let reason = format!("has {found} applications; at most {MAX_APPLICATIONS} are taken");
        return findings.refuse(path::field(at, "aggregate"), reason);
    }
    let mut names = BTreeSet::new();
    for (index, one) in conf.aggregate.iter().enumerate() {
        let at = path::index(&path::field(at, "aggregate"), index);
        application(one, own, &at, findings);
        if !names.insert(&one.name) {
            let reason = format!("{:?} name is already used for another application", one.name);
            findings.refuse(path::field(&at, "name"), reason);
        }
    }
}

fn application(one: &ApplicationMetrics, own: &str, at: &str, findings: &mut Findings) {
    unknown(&one.unknown, at, findings);
    if !(1..=MAX_TEXT_BYTES).contains(&one.name.len()) {
        findings.refuse(path::field(at, "name"), "must have 1 to 256 bytes");
    }
    // Who turns one off need not say where it is.
    if one.is_enabled() && !is_port(one.port) {
        findings.refuse(path::field(at, "port"), "port must be in the range [1, 65535]");
    }
    url_path(one.path.as_deref(), &path::field(at, "path"), findings);
    address::ip_or_default(&one.address, &path::field(at, "address"), findings);
    // The proxy would fetch what others can't reach, for anybody who asks it for metrics.
    let here = one.address.is_empty() || one.address == own;
    if !here && one.address.parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback()) {
        let reason = "has to be an address of the proxy's own host: a loopback address, or in a Dataplane its own";
        findings.refuse(path::field(at, "address"), reason);
    }
}

/// Whether Envoy takes it, which knows less than this library: no `x` and other flags of its own, and no operations on
/// classes.
fn is_re2(text: &str) -> bool {
    let flags = regex::Regex::new(r"\(\?([a-zA-Z-]+)[:)]").expect("invariant: a literal");
    let known = |flags: regex::Captures<'_>| flags[1].chars().all(|flag| "imsU-".contains(flag));
    let is_plain = !["&&", "--", "~~", "\\<", "\\>", "\\b{"].iter().any(|more| text.contains(more));
    is_plain && flags.captures_iter(text).all(known) && regex::Regex::new(text).is_ok()
}

/// A path as requests have it.
pub(super) fn url_path(path: Option<&str>, at: &str, findings: &mut Findings) {
    let legal = |path: &str| {
        path.len() <= MAX_TEXT_BYTES
            && path.starts_with('/')
            && path.bytes().all(|c| c.is_ascii_graphic() && c != b'#')
    };
    if path.is_some_and(|path| !legal(path)) {
        findings.refuse(at, "must be a path that begins with a slash, such as /metrics");
    }
}

fn unknown(fields: &BTreeMap<String, Value>, at: &str, findings: &mut Findings) {
    for field in fields.keys() {
        findings.refuse(path::field(at, field), "is no field of it");
    }
}

fn is_port(port: u32) -> bool {
    (1..=u32::from(u16::MAX)).contains(&port)
}
