//! The rules of a Dataplane.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::Value;

use super::tags::{self, Use};
use super::{Findings, address, meta, metrics};
use crate::spec::{Dataplane, Inbound, Networking, Outbound, PROTOCOL_TAG, ProbeTerms, Probes};
use crate::violation::path;

/// Inbounds of one proxy: each is a listener, a name in its certificate and a service of the zone.
const MAX_INBOUNDS: usize = 128;

/// Paths that probes ask for.
const MAX_PROBES: usize = 128;

const PORT_RANGE: &str = "port must be in the range [1, 65535]";
/// More often an application notices it; more seldom nobody has anything of it.
const PROBE_DURATIONS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(3600);

pub(super) fn check(dataplane: &Dataplane, spec: &Value, findings: &mut Findings) {
    if spec.get("networking").is_none() {
        findings.refuse("networking", "must be defined");
        return;
    }
    let networking = &dataplane.networking;
    if networking.address.is_empty() {
        findings.refuse("networking.address", "address can't be empty");
    } else {
        address::reachable(&networking.address, "networking.address", findings);
    }
    // Without inbounds, too: its application only calls others.
    if let Some(gateway) = &networking.gateway {
        let at = "networking.gateway.tags";
        tags::with_service(&gateway.tags, Use::Proxy, at, findings);
        if gateway.tags.get(PROTOCOL_TAG).is_some_and(|protocol| protocol != "tcp") {
            findings.refuse(path::key(at, PROTOCOL_TAG), "a delegated gateway's can only be tcp");
        }
        if !networking.inbound.is_empty() {
            findings.refuse("networking.inbound", "a gateway has no inbounds");
        }
    }
    if !networking.advertised_address.is_empty() {
        let at = "networking.advertisedAddress";
        address::reachable(&networking.advertised_address, at, findings);
    }
    let inbounds = networking.inbound.len();
    if inbounds > MAX_INBOUNDS {
        let reason = format!("has {inbounds} inbounds; at most {MAX_INBOUNDS} are taken");
        findings.refuse("networking.inbound", reason);
        return;
    }
    let mut listeners = Listeners::default();
    let mut names = BTreeSet::new();
    for (index, inbound) in networking.inbound.iter().enumerate() {
        let at = path::index("networking.inbound", index);
        check_inbound(inbound, networking, &at, findings);
        if !inbound.name.is_empty() && !names.insert(&inbound.name) {
            let reason = format!("{:?} is the name of another inbound, too", inbound.name);
            findings.refuse(path::field(&at, "name"), reason);
        }
        let address = or(&inbound.address, &networking.address);
        listeners.add(address, inbound.port, at, findings);
    }
    for (index, outbound) in networking.outbound.iter().enumerate() {
        let at = path::index("networking.outbound", index);
        // One that names its backend otherwise has no tags.
        let by_tags = spec["networking"]["outbound"][index].get("backendRef").is_none();
        check_outbound(outbound, by_tags, &at, findings);
        listeners.add(outbound.bind_address(), outbound.port, at, findings);
    }
    if let Some(backend) = &dataplane.metrics {
        metrics::of_backend(backend, &networking.address, "metrics", findings);
        if backend.conf.as_ref().is_some_and(|conf| !conf.tags.is_empty()) {
            let reason =
                "are those that its Mesh gives to the metrics of all proxies: say them there";
            findings.refuse("metrics.conf.tags", reason);
        }
    }
    if let Some(probes) = &dataplane.probes {
        check_probes(probes, networking, findings);
        listeners.add(&networking.address, probes.port, "probes".to_owned(), findings);
    }
    if let Some(admin) = &networking.admin {
        // Envoy's admin listens on the loopback address.
        listeners.add("127.0.0.1", admin.port, "networking.admin".to_owned(), findings);
    }
}

fn check_inbound(inbound: &Inbound, networking: &Networking, at: &str, findings: &mut Findings) {
    if inbound.port == 0 {
        findings.refuse(path::field(at, "port"), PORT_RANGE);
    }
    address::inbound(&inbound.address, &path::field(at, "address"), findings);
    let service_address = path::field(at, "serviceAddress");
    address::ip_or_default(&inbound.service_address, &service_address, findings);
    let listener = or(&inbound.address, &networking.address);
    let service_port = inbound.application_port();
    // Beside a proxy that listens on one address, an application can have the port on the loopback's.
    let everywhere = address::is_everywhere(&inbound.address) || address::is_localhost(listener);
    if inbound.port != 0
        && service_port == inbound.port
        && (inbound.service_address == listener || everywhere)
    {
        let port = if inbound.service_port == 0 { "port" } else { "servicePort" };
        let field = if inbound.service_address.is_empty() { port } else { "serviceAddress" };
        let reason = format!(
            "the application can't listen on {listener}:{service_port} beside the proxy: say where it listens, by \
             another servicePort or serviceAddress"
        );
        findings.refuse(path::field(at, field), reason);
    }
    if let Some(probe) = &inbound.service_probe {
        check_probe(&probe.terms(), &path::field(at, "serviceProbe"), findings);
    }
    if !inbound.name.is_empty() && !meta::is_dns_label(&inbound.name) {
        let reason = "must be a DNS label, such as http or admin-2";
        findings.refuse(path::field(at, "name"), reason);
    }
    let tags = path::field(at, "tags");
    tags::with_service(&inbound.tags, Use::Proxy, &tags, findings);
    tags::protocol(&inbound.tags, &tags, findings);
}

fn check_probes(probes: &Probes, networking: &Networking, findings: &mut Findings) {
    if probes.port == 0 {
        findings.refuse("probes.port", PORT_RANGE);
    }
    if probes.endpoints.len() > MAX_PROBES {
        let found = probes.endpoints.len();
        let reason = format!("has {found} endpoints; at most {MAX_PROBES} are taken");
        return findings.refuse("probes.endpoints", reason);
    }
    let mut paths = BTreeSet::new();
    for (index, endpoint) in probes.endpoints.iter().enumerate() {
        let at = path::index("probes.endpoints", index);
        if !networking
            .inbound
            .iter()
            .any(|inbound| inbound.application_port() == endpoint.inbound_port)
        {
            let reason = "is the port of no inbound's application (servicePort, or port where there is none)";
            findings.refuse(path::field(&at, "inboundPort"), reason);
        }
        for (name, text) in [("path", &endpoint.path), ("inboundPath", &endpoint.inbound_path)] {
            metrics::url_path(Some(text), &path::field(&at, name), findings);
        }
        if !paths.insert(&endpoint.path) {
            findings.refuse(path::field(&at, "path"), "is that of another endpoint, too");
        }
    }
}

fn check_probe(terms: &ProbeTerms, at: &str, findings: &mut Findings) {
    for (field, duration) in [("interval", terms.interval), ("timeout", terms.timeout)] {
        if !PROBE_DURATIONS.contains(&duration) {
            findings.refuse(path::field(at, field), "must be from 0.1s to 3600s");
        }
    }
    let thresholds = [
        ("unhealthyThreshold", terms.unhealthy_threshold),
        ("healthyThreshold", terms.healthy_threshold),
    ];
    for (field, threshold) in thresholds {
        if threshold == 0 {
            findings.refuse(path::field(at, field), "must be at least 1");
        }
    }
}

fn check_outbound(outbound: &Outbound, by_tags: bool, at: &str, findings: &mut Findings) {
    if outbound.port == 0 {
        findings.refuse(path::field(at, "port"), PORT_RANGE);
    }
    address::ip_or_default(&outbound.address, &path::field(at, "address"), findings);
    if by_tags {
        tags::with_service(&outbound.tags, Use::Proxy, &path::field(at, "tags"), findings);
    }
}

fn or<'a>(address: &'a str, default: &'a str) -> &'a str {
    if address.is_empty() { default } else { address }
}

/// What of the proxy listens where: two listeners on one address make Envoy refuse one of them.
#[derive(Default)]
struct Listeners<'a>(BTreeMap<(&'a str, u16), String>);

impl<'a> Listeners<'a> {
    fn add(&mut self, address: &'a str, port: u16, at: String, findings: &mut Findings) {
        if port == 0 {
            return;
        }
        match self.0.get(&(address, port)) {
            Some(other) => {
                let reason = format!("must differ from {other}, which listens on {address}:{port}");
                findings.refuse(path::field(&at, "port"), reason);
            }
            None => {
                self.0.insert((address, port), at);
            }
        }
    }
}
