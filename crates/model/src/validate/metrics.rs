//! Validation of the metrics settings in a Mesh or Dataplane.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;

use super::{Report, address, tags};
use crate::spec::{ApplicationMetrics, Metrics, MetricsBackend, Prometheus};
use crate::violation::path;

/// Maximum number of applications that one proxy scrapes.
const MAX_APPLICATIONS: usize = 16;
/// Maximum length of a path or an application name.
const MAX_TEXT_BYTES: usize = 256;

pub(super) fn check_mesh(metrics: &Metrics, report: &mut Report) {
    let mut names = BTreeSet::new();
    for (index, backend) in metrics.backends.iter().enumerate() {
        let at = path::index("metrics.backends", index);
        if backend.name.is_empty() {
            report.reject(path::field(&at, "name"), "cannot be empty");
        } else if !names.insert(&backend.name) {
            let reason = format!("{:?} name is already used for another backend", backend.name);
            report.reject(path::field(&at, "name"), reason);
        }
        check_backend(backend, "", &at, report);
    }
    if !metrics.enabled_backend.is_empty() && !names.contains(&metrics.enabled_backend) {
        let reason = "has to be set to one of the backends in the mesh";
        report.reject("metrics.enabledBackend", reason);
    }
}

/// Validates a metrics backend. `proxy_address` is empty for a Mesh.
pub(super) fn check_backend(
    backend: &MetricsBackend,
    proxy_address: &str,
    at: &str,
    report: &mut Report,
) {
    if backend.backend_type != "prometheus" {
        let reason = format!("must be prometheus, not {:?}", backend.backend_type);
        report.reject(path::field(at, "type"), reason);
    }
    if let Some(conf) = &backend.conf {
        check_prometheus(conf, proxy_address, &path::field(at, "conf"), report);
    }
}

fn check_prometheus(conf: &Prometheus, proxy_address: &str, at: &str, report: &mut Report) {
    reject_unknown(&conf.unknown, at, report);
    if conf.port.is_some_and(|port| !is_port(port)) {
        report.reject(path::field(at, "port"), "port must be in the range [1, 65535]");
    }
    check_url_path(conf.path.as_deref(), &path::field(at, "path"), report);
    if conf.path.as_deref().is_some_and(|path| path.contains('?')) {
        report.reject(path::field(at, "path"), "must not contain a query string");
    }
    tags::check(&conf.tags, tags::TagContext::Proxy, &path::field(at, "tags"), report);
    if let Some(tls) = &conf.tls {
        reject_unknown(&tls.unknown, &path::field(at, "tls"), report);
    }
    match conf.tls.as_ref().map(|tls| &*tls.mode) {
        None | Some("" | "activeMTLSBackend" | "disabled") => {}
        Some("providedTLS") => report.reject(
            path::field(at, "tls.mode"),
            "Higuma does not support \"providedTLS\" yet: use activeMTLSBackend or disabled",
        ),
        Some(other) => {
            let reason = format!("must be activeMTLSBackend or disabled, not {other:?}");
            report.reject(path::field(at, "tls.mode"), reason);
        }
    }
    if let Some(envoy) = &conf.envoy {
        let at = path::field(at, "envoy");
        reject_unknown(&envoy.unknown, &at, report);
        let filter = &envoy.filter_regex;
        if !filter.is_empty() && !higuma_policy::is_valid_regex(filter) {
            report
                .reject(path::field(&at, "filterRegex"), "must be a valid RE2 regular expression");
        }
    }
    let count = conf.aggregate.len();
    if count > MAX_APPLICATIONS {
        let reason = format!("has {count} applications; at most {MAX_APPLICATIONS} are allowed");
        return report.reject(path::field(at, "aggregate"), reason);
    }
    let mut names = BTreeSet::new();
    for (index, app) in conf.aggregate.iter().enumerate() {
        let at = path::index(&path::field(at, "aggregate"), index);
        check_application(app, proxy_address, &at, report);
        if !names.insert(&app.name) {
            let reason = format!("{:?} name is already used for another application", app.name);
            report.reject(path::field(&at, "name"), reason);
        }
    }
}

fn check_application(app: &ApplicationMetrics, proxy_address: &str, at: &str, report: &mut Report) {
    reject_unknown(&app.unknown, at, report);
    if !(1..=MAX_TEXT_BYTES).contains(&app.name.len()) {
        report.reject(path::field(at, "name"), "must have 1 to 256 bytes");
    }
    // A disabled entry needs no port.
    if app.is_enabled() && !is_port(app.port) {
        report.reject(path::field(at, "port"), "port must be in the range [1, 65535]");
    }
    check_url_path(app.path.as_deref(), &path::field(at, "path"), report);
    address::check_optional_ip(&app.address, &path::field(at, "address"), report);
    // Prevent SSRF: the proxy would expose another host's responses to any metrics client.
    let is_local = app.address.is_empty() || app.address == proxy_address;
    if !is_local && app.address.parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback()) {
        let reason = "must be a loopback address or, in a Dataplane, the proxy's own address";
        report.reject(path::field(at, "address"), reason);
    }
}

/// Checks for an absolute URL path.
pub(super) fn check_url_path(path: Option<&str>, at: &str, report: &mut Report) {
    let is_valid = |path: &str| {
        path.len() <= MAX_TEXT_BYTES
            && path.starts_with('/')
            && path.bytes().all(|c| c.is_ascii_graphic() && c != b'#')
    };
    if path.is_some_and(|path| !is_valid(path)) {
        report.reject(at, "must be a path that begins with a slash, such as /metrics");
    }
}

fn reject_unknown(fields: &BTreeMap<String, Value>, at: &str, report: &mut Report) {
    for field in fields.keys() {
        report.reject(path::field(at, field), "is not a known field");
    }
}

fn is_port(port: u32) -> bool {
    (1..=u32::from(u16::MAX)).contains(&port)
}
