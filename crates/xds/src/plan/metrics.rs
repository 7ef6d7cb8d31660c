//! Listeners for metrics and platform health probes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{
    ApplicationMetrics, METRICS_SERVICE, ProbeEndpoint, Prometheus, Protocol,
};
use higuma_policy::plan::{Action, HeaderUpdate, Limit, PathMatch, PathRewrite, RoutePlan};
use serde_json::json;

use super::inbound::{Application, BoundInbound};
use super::{Direction, Handler, ListenerPlan, RouteTable, Sidecar, SkipReason};
use crate::cache::Shared;
use crate::names;

/// Carries the scrape configuration to the agent (`dp`).
const SCRAPE_CONFIG_HEADER: &str = "x-higuma-metrics";
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns a route that forwards requests for `path` to `application_path`.
fn path_route(application: Application, path: &str, application_path: &str) -> RoutePlan {
    let mut route = application.route();
    route.matches.path = PathMatch::Exact(path.to_owned());
    if let Action::Forward(forward) = &mut route.action {
        forward.path = Some(PathRewrite::Prefix(application_path.to_owned()));
    }
    route
}

impl Sidecar<'_> {
    /// Adds the metrics listener, which forwards to the agent. Policies select it as the inbound at
    /// `index`.
    pub(super) fn add_metrics(&mut self, index: usize) {
        let Some(conf) = self.mesh.metrics(self.dataplane) else {
            if self.dataplane.metrics.is_some() {
                self.report(
                    "metrics: ignored because the mesh has no enabled metrics backend".to_owned(),
                );
            }
            return;
        };
        let addresses = self.address(conf.port()).and_then(|address| {
            let agent = self.proxy.metrics.ok_or(SkipReason::MetricsUnsupported)?;
            self.bind(address).map(|()| (address, agent))
        });
        let (address, agent) = match addresses {
            Ok(addresses) => addresses,
            Err(reason) => {
                return self.report(format!("metrics on port {}: {reason}", conf.port()));
            }
        };
        let application =
            Application { address: (agent.ip(), agent.port()), protocol: Protocol::Http };
        let mut route = path_route(application, conf.path(), "/metrics");
        let scrape_config = scrape_config(&conf, &self.dataplane.networking.address);
        route.request_headers.update.push(HeaderUpdate::new(
            SCRAPE_CONFIG_HEADER,
            &scrape_config,
            false,
        ));
        let (service, uses_mtls) = (METRICS_SERVICE, !conf.skips_mtls());
        let listener = self.add_inbound(&BoundInbound {
            index,
            service,
            address,
            application,
            uses_mtls,
            route,
        });
        self.plan.listeners.push(Shared::new(listener));
    }

    /// Adds the listener that exposes paths of `applications` to a platform's health probes.
    pub(super) fn add_probes(&mut self, applications: &[Application]) {
        let Some(probes) = &self.dataplane.probes else { return };
        let address = match self.address(probes.port).and_then(|at| self.bind(at).map(|()| at)) {
            Ok(address) => address,
            Err(reason) => return self.report(format!("probes on port {}: {reason}", probes.port)),
        };
        let route = |probe: &ProbeEndpoint| {
            let application =
                applications.iter().find(|app| app.address.1 == probe.inbound_port)?;
            let mut route = path_route(*application, &probe.path, &probe.inbound_path);
            route.timeouts.request = Limit::After(PROBE_TIMEOUT);
            Some(route)
        };
        let name = Arc::<str>::from(names::listener(true, address));
        self.plan.routes.push(Shared::new(RouteTable {
            name: name.clone(),
            host: "probes".into(),
            routes: probes.endpoints.iter().filter_map(route).collect(),
            authorization: None,
            remove_from_requests: &[],
            remove_from_responses: &[],
        }));
        let listener = ListenerPlan::new(Direction::Inbound, address, Handler::Probes(name));
        self.plan.listeners.push(Shared::new(listener));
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
