//! What a proxy answers by itself: metrics, and probes of a platform.

use std::net::{IpAddr, SocketAddr};

use higuma_model::spec::{ApplicationMetrics, METRICS_SERVICE, Prometheus, Protocol};
use serde_json::json;

use super::{InboundPlan, LeftOut, MetricsPlan, ProbePlan, ProbesPlan, Sidecar};

impl Sidecar<'_> {
    /// `from`: where the proxy's process has them. For policies they are the last of its inbounds.
    pub(super) fn metrics(
        &mut self,
        from: Option<SocketAddr>,
        inbounds: usize,
    ) -> Option<Box<MetricsPlan>> {
        let Some((conf, tags)) = self.mesh.metrics(self.dataplane) else {
            if self.dataplane.metrics.is_some() {
                self.problem(
                    "metrics: its mesh has none enabled, which this would refine".to_owned(),
                );
            }
            return None;
        };
        let at = self.address(conf.port()).and_then(|here| {
            let from = from.ok_or(LeftOut::NoMetrics)?;
            self.bind(here)?;
            Ok((here, from))
        });
        let (here, from) = match at {
            Ok(at) => at,
            Err(why) => {
                self.problem(format!("metrics on port {}: {why}", conf.port()));
                return None;
            }
        };
        let callers = if conf.is_open() { None } else { self.callers(tags) };
        let inbound = InboundPlan {
            here,
            application: (from.ip(), from.port()),
            service: METRICS_SERVICE.to_owned(),
            protocol: Protocol::Http,
            traffic: self.policies.inbound(inbounds - 1, true),
            takes_plain: self.mesh.mtls.takes_plain || callers.is_none(),
            callers,
        };
        let (path, asks) =
            (conf.path().to_owned(), asks(&conf, &self.dataplane.networking.address));
        Some(Box::new(MetricsPlan { inbound, path, asks }))
    }

    pub(super) fn probes(&mut self, inbounds: &[InboundPlan]) -> Option<ProbesPlan> {
        let probes = self.dataplane.probes.as_ref()?;
        let here = self.address(probes.port).and_then(|here| self.bind(here).map(|()| here));
        let here = match here {
            Ok(here) => here,
            Err(why) => {
                self.problem(format!("probes on port {}: {why}", probes.port));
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
                asks: endpoint.inbound_path.clone(),
            })
        };
        Some(ProbesPlan { here, endpoints: probes.endpoints.iter().filter_map(endpoint).collect() })
    }

    /// A port of the proxy's own address.
    fn address(&self, port: u16) -> Result<(IpAddr, u16), LeftOut> {
        let text = &self.dataplane.networking.address;
        text.parse().map(|ip| (ip, port)).map_err(|_| LeftOut::NoAddress(text.clone()))
    }
}

/// What the proxy's process is asked for with each request. Applications default to the Dataplane's address, `own`.
fn asks(conf: &Prometheus, own: &str) -> String {
    let envoy = conf.envoy.clone().unwrap_or_default();
    let application = |one: &ApplicationMetrics| {
        let address = if one.address.is_empty() { own } else { &one.address };
        json!({"name": one.name, "address": address, "port": one.port, "path": one.path()})
    };
    let applications = conf.aggregate.iter().filter(|one| one.is_enabled()).map(application);
    let asks = json!({
        "filterRegex": envoy.filter_regex,
        "usedOnly": envoy.used_only.unwrap_or(false),
        "applications": applications.collect::<Vec<_>>(),
    });
    hex::encode(asks.to_string())
}
