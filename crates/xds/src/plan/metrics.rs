//! Listeners for metrics and platform health probes.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{
    ApplicationMetrics, METRICS_SERVICE, ProbeEndpoint, Prometheus, Protocol,
};
use higuma_policy::plan::{
    Action, Collector, CollectorProtocol, HeaderUpdate, HealthProbe, HostRewrite, Limit, PathMatch,
    PathRewrite, PrometheusEndpoint, RoutePlan,
};
use serde_json::{Value, json};

use super::inbound::{Application, BoundInbound, route_to};
use super::{
    Address, ClusterPlan, Direction, Handler, ListenerPlan, RouteTable, Sidecar, SkipReason,
    policy_key,
};
use crate::cache::Shared;
use crate::names;
use crate::proxy::Problem;

/// Carries the scrape configuration to the agent (`dp`).
const SCRAPE_CONFIG_HEADER: &str = "x-higuma-metrics";
/// Tells the agent the address of a scraper.
const SCRAPER_HEADER: &str = "x-higuma-scraper";
/// Exports use the agent's port on the loopback addresses from this one.
const FIRST_EXPORT_HOST: u8 = 100;
const EXPORT_METHOD: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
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
    /// Adds what exposes and exports metrics. Policies select the Mesh's endpoint as the inbound at `index`.
    pub(super) fn add_metrics(&mut self, index: usize) {
        let (whole, own_address) = (self.whole.clone(), &self.dataplane.networking.address);
        if let Some(settings) = &whole.settings.metrics {
            let mut scrape = settings.scrape.clone();
            for application in scrape["applications"].as_array_mut().into_iter().flatten() {
                application["address"] =
                    application["address"].as_str().unwrap_or(own_address).into();
            }
            let (key, service) =
                (&self.proxy.key, self.dataplane.services().next().unwrap_or_default());
            scrape["labels"] = json!({"mesh": key.mesh(), "zone": self.world.zone(), "service": service, "dataplane": key.name()});
            settings
                .endpoints
                .iter()
                .for_each(|endpoint| self.add_scrape_endpoint(None, endpoint, &scrape));
            return settings
                .exports
                .iter()
                .zip(0..)
                .for_each(|(export, number)| self.add_export(number, export, scrape.clone()));
        }
        match self.mesh.metrics(self.dataplane) {
            Some(conf) => {
                let endpoint = PrometheusEndpoint {
                    port: conf.port(),
                    path: conf.path().to_owned(),
                    uses_mtls: !conf.skips_mtls(),
                };
                self.add_scrape_endpoint(
                    Some(index),
                    &endpoint,
                    &scrape_config(&conf, own_address),
                );
            }
            None if self.dataplane.metrics.is_some() => {
                self.report(
                    "metrics: ignored because the mesh has no enabled metrics backend".to_owned(),
                );
            }
            None => {}
        }
    }

    /// Reports an endpoint that the proxy does not serve, and the policies that configure its metrics.
    fn skip_metrics(&mut self, message: String) {
        for policy in self.whole.policies().filter(|policy| policy.name().kind == "MeshMetric") {
            self.plan
                .report(Problem::skipped(&policy_key(&self.mesh_name, policy.name()), &message));
        }
        self.report(message);
    }

    /// Returns the agent's metrics server, and reserves the address of a listener that needs it.
    fn bind_for_agent(
        &mut self,
        address: impl FnOnce(Address) -> Result<Address, SkipReason>,
    ) -> Result<(Address, Application), SkipReason> {
        let agent = self.proxy.metrics.ok_or(SkipReason::MetricsUnsupported)?;
        let agent = Application { address: (agent.ip(), agent.port()), protocol: Protocol::Http };
        let address = address(agent.address)?;
        self.bind(address).map(|()| (address, agent))
    }

    /// Adds a listener that forwards scrapes to the agent.
    fn add_scrape_endpoint(
        &mut self,
        index: Option<usize>,
        endpoint: &PrometheusEndpoint,
        scrape: &Value,
    ) {
        let PrometheusEndpoint { port, ref path, uses_mtls } = *endpoint;
        if uses_mtls && index.is_none() && !self.mesh.mtls.takes_tls {
            return self
                .skip_metrics(format!("metrics on port {port}: the mesh has no mTLS; skipped"));
        }
        let address = self.address(port);
        let (address, application) = match self.bind_for_agent(|_| address) {
            Ok(bound) => bound,
            Err(reason @ SkipReason::AddressInUse) => {
                return self.skip_metrics(format!("metrics on port {port}: {reason}"));
            }
            Err(reason) => return self.report(format!("metrics on port {port}: {reason}")),
        };
        let mut route = path_route(application, path, "/metrics");
        route.request_headers.update.push(scrape_header(scrape));
        route.request_headers.update.push(HeaderUpdate {
            name: SCRAPER_HEADER.to_owned(),
            value: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%".to_owned(),
            append: false,
        });
        let service = METRICS_SERVICE;
        let mut listener = self.add_inbound(&BoundInbound {
            index,
            service,
            address,
            application,
            uses_mtls,
            route,
        });
        listener.is_monitoring = true;
        listener.accepts_plaintext &= index.is_some() || !uses_mtls;
        self.plan.listeners.push(Shared::new(listener));
    }

    /// Makes the agent export to a collector. A health check tells it when and what, so that the schedule
    /// is part of the cached configuration. It sends through a loopback listener, so that no other local
    /// process can make it reach a host outside the mesh.
    fn add_export(
        &mut self,
        number: u8,
        (collector, interval): &(Collector, Duration),
        mut scrape: Value,
    ) {
        let Some(collector) = self.add_collector(collector) else { return };
        let ip = Ipv4Addr::new(127, 0, 0, FIRST_EXPORT_HOST + number);
        let (address, agent) = match self.bind_for_agent(|(_, port)| Ok((ip.into(), port))) {
            Ok(bound) => bound,
            Err(reason) => return self.report(format!("metrics export: {reason}")),
        };
        let is_grpc = collector.protocol == CollectorProtocol::Grpc;
        let mut route = route_to(names::collector(&collector).into());
        if let Action::Forward(forward) = &mut route.action {
            let path = format!("{}/v1/metrics", collector.path.trim_end_matches('/'));
            forward.host = Some(HostRewrite::Literal(collector.authority()));
            forward.path = (!is_grpc).then_some(PathRewrite::Prefix(path));
        }
        route.matches.path = PathMatch::Exact(if is_grpc { EXPORT_METHOD } else { "/" }.to_owned());
        self.add_plain_listener(address, "metrics", vec![route]);
        scrape["export"] = json!({"address": SocketAddr::from(address), "grpc": is_grpc});
        let probe = HealthProbe::Http {
            path: "/export".to_owned(),
            headers: vec![scrape_header(&scrape)],
            statuses: Vec::new(),
        };
        let name = format!("metrics:export:{number}").into();
        self.plan.clusters.push(Shared::new(ClusterPlan::timer(
            &name,
            agent.address,
            probe,
            *interval,
        )));
    }

    /// Adds a listener to which no policy applies.
    fn add_plain_listener(&mut self, address: Address, host: &str, routes: Vec<RoutePlan>) {
        let name = Arc::<str>::from(names::listener(true, address));
        self.plan.routes.push(Shared::new(RouteTable {
            name: name.clone(),
            host: host.into(),
            routes,
            ..RouteTable::default()
        }));
        let mut listener =
            ListenerPlan::new(self.proxy, Direction::Inbound, address, Handler::Probes(name));
        listener.is_monitoring = true;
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
        self.add_plain_listener(
            address,
            "probes",
            probes.endpoints.iter().filter_map(route).collect(),
        );
    }

    /// Combines the Dataplane's address with `port`.
    fn address(&self, port: u16) -> Result<(IpAddr, u16), SkipReason> {
        let text = &self.dataplane.networking.address;
        text.parse().map(|ip| (ip, port)).map_err(|_| SkipReason::InvalidAddress(text.clone()))
    }
}

fn scrape_header(scrape: &Value) -> HeaderUpdate {
    HeaderUpdate::new(SCRAPE_CONFIG_HEADER, &hex::encode(scrape.to_string()), false)
}

/// Returns the scrape configuration that is sent to the agent with each request.
fn scrape_config(conf: &Prometheus, default_address: &str) -> Value {
    let envoy = conf.envoy.clone().unwrap_or_default();
    let application = |app: &ApplicationMetrics| {
        let address = if app.address.is_empty() { default_address } else { &app.address };
        json!({"name": app.name, "address": address, "port": app.port, "path": app.path()})
    };
    let applications = conf.aggregate.iter().filter(|app| app.is_enabled()).map(application);
    json!({
        "filterRegex": envoy.filter_regex,
        "usedOnly": envoy.used_only.unwrap_or(false),
        "applications": applications.collect::<Vec<_>>(),
    })
}
