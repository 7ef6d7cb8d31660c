//! Listeners for metrics and platform health probes.

use std::net::{IpAddr, SocketAddr};

use higuma_model::spec::{ApplicationMetrics, METRICS_SERVICE, Prometheus, Protocol};
use serde_json::json;

use super::{InboundPlan, MetricsPlan, ProbePlan, ProbesPlan, Sidecar, SkipReason};

impl Sidecar<'_> {
    /// Plans the metrics listener, which forwards to `agent`. Policies treat it as the last
    /// inbound.
    pub(super) fn metrics(
        &mut self,
        agent: Option<SocketAddr>,
        inbound_count: usize,
    ) -> Option<Box<MetricsPlan>> {
        let Some((conf, tags)) = self.mesh.metrics(self.dataplane) else {
            if self.dataplane.metrics.is_some() {
                self.report(
                    "metrics: ignored because the mesh has no enabled metrics backend".to_owned(),
                );
            }
            return None;
        };
        let addresses = self.address(conf.port()).and_then(|bind_address| {
            let agent = agent.ok_or(SkipReason::MetricsUnsupported)?;
            self.bind(bind_address)?;
            Ok((bind_address, agent))
        });
        let (bind_address, agent) = match addresses {
            Ok(addresses) => addresses,
            Err(reason) => {
                self.report(format!("metrics on port {}: {reason}", conf.port()));
                return None;
            }
        };
        let callers = if conf.skips_mtls() { None } else { self.callers(tags) };
        let inbound = InboundPlan {
            bind_address,
            application: (agent.ip(), agent.port()),
            service: METRICS_SERVICE.to_owned(),
            protocol: Protocol::Http,
            traffic: self.policies.inbound(inbound_count - 1, true),
            accepts_plaintext: self.mesh.mtls.takes_plain || callers.is_none(),
            callers,
        };
        let (path, scrape_config) =
            (conf.path().to_owned(), scrape_config(&conf, &self.dataplane.networking.address));
        Some(Box::new(MetricsPlan { inbound, path, scrape_config }))
    }

    pub(super) fn probes(&mut self, inbounds: &[InboundPlan]) -> Option<ProbesPlan> {
        let probes = self.dataplane.probes.as_ref()?;
        let bind_address = self
            .address(probes.port)
            .and_then(|bind_address| self.bind(bind_address).map(|()| bind_address));
        let bind_address = match bind_address {
            Ok(bind_address) => bind_address,
            Err(reason) => {
                self.report(format!("probes on port {}: {reason}", probes.port));
                return None;
            }
        };
        let endpoint = |endpoint: &higuma_model::spec::ProbeEndpoint| {
            let inbound =
                inbounds.iter().find(|inbound| inbound.application.1 == endpoint.inbound_port)?;
            Some(ProbePlan {
                path: endpoint.path.clone(),
                application: inbound.application,
                protocol: inbound.protocol,
                application_path: endpoint.inbound_path.clone(),
            })
        };
        Some(ProbesPlan {
            bind_address,
            endpoints: probes.endpoints.iter().filter_map(endpoint).collect(),
        })
    }

    /// Combines the Dataplane's address with `port`.
    fn address(&self, port: u16) -> Result<(IpAddr, u16), SkipReason> {
        let text = &self.dataplane.networking.address;
        text.parse().map(|ip| (ip, port)).map_err(|_| SkipReason::InvalidAddress(text.clone()))
    }
}

/// Encodes the scrape configuration that is sent to the agent with each request.
fn scrape_config(conf: &Prometheus, default_address: &str) -> String {
    let envoy = conf.envoy.clone().unwrap_or_default();
    let application = |app: &ApplicationMetrics| {
        let address = if app.address.is_empty() { default_address } else { &app.address };
        json!({"name": app.name, "address": address, "port": app.port, "path": app.path()})
    };
    let applications = conf.aggregate.iter().filter(|app| app.is_enabled()).map(application);
    let scrape_config = json!({
        "filterRegex": envoy.filter_regex,
        "usedOnly": envoy.used_only.unwrap_or(false),
        "applications": applications.collect::<Vec<_>>(),
    });
    hex::encode(scrape_config.to_string())
}
