//! The agent's own metrics. Envoy exports its metrics separately.

use higuma_serve::Metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

pub(super) struct ProxyMetrics {
    /// 1 while the Envoy process is running. It is never restarted in place.
    pub(super) up: Gauge,
    /// 1 while Envoy is ready.
    pub(super) ready: Gauge,
    pub(super) bootstrap_requests: Counter,
    pub(super) rejected_connections: Counter,
}

impl ProxyMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let this = Self {
            up: Gauge::default(),
            ready: Gauge::default(),
            bootstrap_requests: Counter::default(),
            rejected_connections: Counter::default(),
        };
        metrics.register(|registry| {
            let registry = registry.sub_registry_with_prefix("higuma_dp");
            registry.register("envoy_up", "Whether the Envoy process is running", this.up.clone());
            registry.register("envoy_ready", "Whether Envoy is ready", this.ready.clone());
            let help = "Bootstrap requests, including failed ones";
            registry.register("bootstrap_requests", help, this.bootstrap_requests.clone());
            let help = "Inbound connections that Envoy rejected beyond its limit";
            registry.register("rejected_connections", help, this.rejected_connections.clone());
        });
        this
    }
}
