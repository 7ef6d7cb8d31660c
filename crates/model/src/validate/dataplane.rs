//! Dataplane validation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use higuma_policy::services::ServiceKind;
use serde_json::Value;

use super::tags::{self, TagContext};
use super::{Report, address, meta, metrics};
use crate::spec::{
    BackendRef, Dataplane, Inbound, Networking, Outbound, PROTOCOL_TAG, ProbeSettings, Probes,
    SERVICE_TAG, TcpProbe,
};
use crate::violation::path;

/// Maximum number of inbounds per proxy. Each adds a listener, a certificate SAN and a service.
const MAX_INBOUNDS: usize = Inbound::MAX_PER_PROXY;

/// Maximum number of probe endpoints.
const MAX_PROBES: usize = 128;

const INVALID_PORT: &str = "port must be in the range [1, 65535]";
/// The range of probe intervals and timeouts. Faster probes load the application, and slower ones
/// are useless.
const PROBE_DURATIONS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(3600);

pub(super) fn check(dataplane: &Dataplane, spec: &Value, report: &mut Report) {
    if spec.get("networking").is_none() {
        report.reject("networking", "must be defined");
        return;
    }
    let networking = &dataplane.networking;
    if networking.address.is_empty() {
        report.reject("networking.address", "address can't be empty");
    } else {
        address::check_reachable(&networking.address, "networking.address", report);
    }
    // A Dataplane with neither a gateway nor inbounds is a valid client-only proxy.
    if let Some(gateway) = &networking.gateway {
        let at = "networking.gateway.tags";
        tags::check_with_service(&gateway.tags, TagContext::Proxy, at, report);
        if gateway.tags.get(PROTOCOL_TAG).is_some_and(|protocol| protocol != "tcp") {
            report.reject(path::key(at, PROTOCOL_TAG), "must be tcp for a delegated gateway");
        }
        if !networking.inbound.is_empty() {
            report.reject("networking.inbound", "must be empty for a gateway");
        }
    }
    if !networking.advertised_address.is_empty() {
        let at = "networking.advertisedAddress";
        address::check_reachable(&networking.advertised_address, at, report);
    }
    let inbounds = networking.inbound.len();
    if inbounds > MAX_INBOUNDS {
        let reason = format!("has {inbounds} inbounds; at most {MAX_INBOUNDS} are allowed");
        report.reject("networking.inbound", reason);
        return;
    }
    let mut listeners = Listeners::default();
    let mut names = BTreeSet::new();
    for (index, inbound) in networking.inbound.iter().enumerate() {
        let at = path::index("networking.inbound", index);
        check_inbound(inbound, networking, &at, report);
        // A transparent proxy has one listener for all services on a port.
        let mut earlier = networking.inbound[..index].iter();
        if networking.transparent().is_some() && earlier.any(|other| inbound.is_alias_of(other)) {
            continue;
        }
        if !inbound.name.is_empty() && !names.insert(&inbound.name) {
            let reason = format!("{:?} is already used by another inbound", inbound.name);
            report.reject(path::field(&at, "name"), reason);
        }
        let address = or_default(&inbound.address, &networking.address);
        listeners.add(address, inbound.port, at, report);
    }
    for (index, outbound) in networking.outbound.iter().enumerate() {
        let at = path::index("networking.outbound", index);
        check_outbound(outbound, &at, report);
        listeners.add(outbound.bind_address(), outbound.port, at, report);
    }
    check_shared_services(&networking.inbound, report);
    check_transparent(networking, report);
    if let Some(backend) = &dataplane.metrics {
        metrics::check_backend(backend, &networking.address, "metrics", report);
        if backend.conf.as_ref().is_some_and(|conf| !conf.tags.is_empty()) {
            let reason = "cannot be set per proxy; set the metrics tags in the Mesh";
            report.reject("metrics.conf.tags", reason);
        }
    }
    if let Some(probes) = &dataplane.probes {
        check_probes(probes, networking, report);
        listeners.add(&networking.address, probes.port, "probes".to_owned(), report);
    }
    if let Some(admin) = &networking.admin {
        // Envoy's admin interface listens on loopback.
        listeners.add("127.0.0.1", admin.port, "networking.admin".to_owned(), report);
    }
}

fn check_inbound(inbound: &Inbound, networking: &Networking, at: &str, report: &mut Report) {
    if inbound.port == 0 {
        report.reject(path::field(at, "port"), INVALID_PORT);
    }
    address::check_inbound(&inbound.address, &path::field(at, "address"), report);
    let service_address = path::field(at, "serviceAddress");
    address::check_optional_ip(&inbound.service_address, &service_address, report);
    let listener = or_default(&inbound.address, &networking.address);
    let service_port = inbound.application_port();
    // If the proxy binds one non-loopback address, the application can use the same port on
    // loopback.
    let binds_loopback = address::is_wildcard(&inbound.address) || address::is_localhost(listener);
    // A transparent proxy binds only loopback addresses.
    let binds = networking.transparent().is_none() || address::is_localhost(listener);
    if inbound.port != 0
        && binds
        && service_port == inbound.port
        && (inbound.service_address == listener || binds_loopback)
    {
        let port = if inbound.service_port == 0 { "port" } else { "servicePort" };
        let field = if inbound.service_address.is_empty() { port } else { "serviceAddress" };
        let reason = format!(
            "the application and the proxy cannot both listen on {listener}:{service_port}; \
             set a different servicePort or serviceAddress"
        );
        report.reject(path::field(at, field), reason);
    }
    if let Some(probe) = &inbound.service_probe {
        check_probe(&probe.settings(), &path::field(at, "serviceProbe"), report);
        if let Some(http) = &probe.http {
            let field = path::field(at, "serviceProbe.http.path");
            metrics::check_url_path(Some(&http.path), &field, report);
        }
        if probe.http.is_some() && probe.grpc.is_some() {
            report.reject(path::field(at, "serviceProbe.grpc"), "cannot be combined with http");
        }
        let has_exchange = probe.tcp.as_ref().is_some_and(|tcp| *tcp != TcpProbe::default());
        if has_exchange && (probe.http.is_some() || probe.grpc.is_some()) {
            let reason = "cannot be combined with http or grpc";
            report.reject(path::field(at, "serviceProbe.tcp"), reason);
        }
    }
    if !inbound.name.is_empty() && !meta::is_dns_label(&inbound.name) {
        let reason = "must be a DNS label, such as http or admin-2";
        report.reject(path::field(at, "name"), reason);
    }
    let tags = path::field(at, "tags");
    tags::check_with_service(&inbound.tags, TagContext::Proxy, &tags, report);
    tags::check_protocol(&inbound.tags, &tags, report);
}

/// Warns about inbounds that look like two ports of a service, but are two instances of it.
fn check_shared_services(inbounds: &[Inbound], report: &mut Report) {
    for (index, inbound) in inbounds.iter().enumerate() {
        let Some(service) = inbound.tags.get(SERVICE_TAG) else { continue };
        let is_other_port = |other: &&Inbound| {
            other.application_port() != inbound.application_port()
                && identifying_tags(other).eq(identifying_tags(inbound))
        };
        let Some(other) = inbounds[..index].iter().find(is_other_port) else { continue };

        let reason = format!(
            "ports {} and {} are both instances of the service {service}, so a call to it reaches \
             either, whichever port the caller names; if they serve different things, give each \
             its own {SERVICE_TAG}",
            other.port, inbound.port
        );
        report.warn(&path::index("networking.inbound", index), &reason);
    }
}

/// Returns the tags by which a caller could tell two inbounds apart.
fn identifying_tags(inbound: &Inbound) -> impl Iterator<Item = impl PartialEq> {
    inbound.tags.iter().filter(|(key, _)| *key != PROTOCOL_TAG)
}

fn check_transparent(networking: &Networking, report: &mut Report) {
    let Some(settings) = &networking.transparent_proxying else { return };
    let at = "networking.transparentProxying";
    let backends = settings.reachable_backends.iter().flat_map(|backends| &backends.refs);
    for (index, backend) in backends.enumerate() {
        check_backend(
            backend,
            &path::index(&format!("{at}.reachableBackends.refs"), index),
            report,
        );
    }
    if !settings.is_enabled() {
        let reason = "has no effect unless redirectPortInbound and redirectPortOutbound are set";
        return report.warn(at, reason);
    }
    let (inbound, outbound) = (settings.redirect_port_inbound, settings.redirect_port_outbound);
    if inbound == outbound {
        let reason = "must differ from redirectPortInbound";
        report.reject(path::field(at, "redirectPortOutbound"), reason);
    }
    for (index, own) in networking.inbound.iter().enumerate() {
        if [own.port, own.application_port()].iter().any(|port| [inbound, outbound].contains(port))
        {
            let reason = "must not use a redirect port of transparentProxying";
            report.reject(path::index("networking.inbound", index), reason);
        }
    }
}

fn check_probes(probes: &Probes, networking: &Networking, report: &mut Report) {
    if probes.port == 0 {
        report.reject("probes.port", INVALID_PORT);
    }
    if probes.endpoints.len() > MAX_PROBES {
        let count = probes.endpoints.len();
        let reason = format!("has {count} endpoints; at most {MAX_PROBES} are allowed");
        return report.reject("probes.endpoints", reason);
    }
    let mut paths = BTreeSet::new();
    for (index, endpoint) in probes.endpoints.iter().enumerate() {
        let at = path::index("probes.endpoints", index);
        if !networking
            .inbound
            .iter()
            .any(|inbound| inbound.application_port() == endpoint.inbound_port)
        {
            let reason =
                "must match the application port of an inbound (servicePort, or port if unset)";
            report.reject(path::field(&at, "inboundPort"), reason);
        }
        for (name, text) in [("path", &endpoint.path), ("inboundPath", &endpoint.inbound_path)] {
            metrics::check_url_path(Some(text), &path::field(&at, name), report);
        }
        if !paths.insert(&endpoint.path) {
            report.reject(path::field(&at, "path"), "is already used by another endpoint");
        }
    }
}

fn check_probe(settings: &ProbeSettings, at: &str, report: &mut Report) {
    for (field, duration) in [("interval", settings.interval), ("timeout", settings.timeout)] {
        if !PROBE_DURATIONS.contains(&duration) {
            report.reject(path::field(at, field), "must be from 0.1s to 3600s");
        }
    }
    let thresholds = [
        ("unhealthyThreshold", settings.unhealthy_threshold),
        ("healthyThreshold", settings.healthy_threshold),
    ];
    for (field, threshold) in thresholds {
        if threshold == 0 {
            report.reject(path::field(at, field), "must be at least 1");
        }
    }
}

fn check_outbound(outbound: &Outbound, at: &str, report: &mut Report) {
    if outbound.port == 0 {
        report.reject(path::field(at, "port"), INVALID_PORT);
    }
    address::check_optional_ip(&outbound.address, &path::field(at, "address"), report);
    let tags = path::field(at, "tags");
    let Some(backend) = &outbound.backend_ref else {
        return tags::check_with_service(&outbound.tags, TagContext::Proxy, &tags, report);
    };
    if !outbound.tags.is_empty() {
        report.reject(tags, "must not be set together with backendRef");
    }
    let at = path::field(at, "backendRef");
    check_backend(backend, &at, report);
    if backend.port.is_none() && backend.kind != "MeshExternalService" {
        report.reject(path::field(&at, "port"), INVALID_PORT);
    }
}

fn check_backend(backend: &BackendRef, at: &str, report: &mut Report) {
    let mut ensure = |is_valid: bool, field: &str, reason: &str| {
        if !is_valid {
            report.reject(path::field(at, field), reason);
        }
    };
    let reason = "must be MeshService, MeshMultiZoneService or MeshExternalService";
    ensure(ServiceKind::from_name(&backend.kind).is_some(), "kind", reason);
    let (has_name, has_labels) = (!backend.name.is_empty(), !backend.labels.is_empty());
    ensure(has_name || has_labels, "name", "must be set, unless labels is");
    ensure(!has_name || !has_labels, "labels", "must not be set together with name");
    ensure(has_name || backend.namespace.is_empty(), "namespace", "requires name");
    ensure(backend.port != Some(0), "port", INVALID_PORT);
}

fn or_default<'a>(address: &'a str, default: &'a str) -> &'a str {
    if address.is_empty() { default } else { address }
}

/// The proxy's listeners by address and port. Envoy rejects a duplicate address.
#[derive(Default)]
struct Listeners<'a>(BTreeMap<(&'a str, u16), String>);

impl<'a> Listeners<'a> {
    fn add(&mut self, address: &'a str, port: u16, at: String, report: &mut Report) {
        if port == 0 {
            return;
        }
        match self.0.get(&(address, port)) {
            Some(other) => {
                let reason = format!("must differ from {other}, which listens on {address}:{port}");
                report.reject(path::field(&at, "port"), reason);
            }
            None => {
                self.0.insert((address, port), at);
            }
        }
    }
}
