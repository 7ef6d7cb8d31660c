//! Metrics of the xDS server.

use std::time::Duration;

use higuma_xds::ResourceType;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::replica::connected::ConnectedProxies;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    r#type: &'static str,
}

/// Upper bounds of the latency buckets, in seconds.
const BOUNDS: [f64; 12] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// xDS counters and histograms. Clones share their values.
#[derive(Debug, Clone)]
pub(crate) struct XdsMetrics {
    stream_rejected: Counter,
    planned: Counter,
    sent: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
    acknowledged: Histogram,
}

impl Default for XdsMetrics {
    fn default() -> Self {
        Self {
            stream_rejected: Counter::default(),
            planned: Counter::default(),
            sent: Family::default(),
            rejected: Family::default(),
            acknowledged: Histogram::new(BOUNDS),
        }
    }
}

impl XdsMetrics {
    /// Registers the metrics with the prefix `higuma_xds`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("higuma_xds");
        registry.register(
            "proxies_refused",
            "Streams rejected because a resource limit was reached",
            self.stream_rejected.clone(),
        );
        registry.register(
            "configurations_planned",
            "Proxy configurations generated, including unchanged ones",
            self.planned.clone(),
        );
        registry.register("responses_sent", "Responses sent, by resource type", self.sent.clone());
        registry.register(
            "responses_rejected",
            "Responses rejected by a proxy (NACK), by resource type",
            self.rejected.clone(),
        );
        registry.register_with_unit(
            "change_to_ack",
            "Time from a state change to its acknowledgment by each affected proxy",
            Unit::Seconds,
            self.acknowledged.clone(),
        );
    }

    pub(crate) fn stream_rejected(&self) {
        self.stream_rejected.inc();
    }

    pub(crate) fn planned(&self) {
        self.planned.inc();
    }

    pub(crate) fn sent(&self, type_url: &str) {
        self.sent.get_or_create(&labels(type_url)).inc();
    }

    pub(crate) fn rejected(&self, type_url: &str) {
        self.rejected.get_or_create(&labels(type_url)).inc();
    }

    pub(crate) fn acknowledged(&self, latency: Duration) {
        self.acknowledged.observe(latency.as_secs_f64());
    }
}

/// Reads the proxy counts at scrape time.
impl Collector for ConnectedProxies {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let (proxies, max) = self.count();
        for (name, help, value) in [
            ("higuma_xds_proxies", "Connected proxies", proxies),
            ("higuma_xds_proxies_limit", "Maximum number of connected proxies", max),
        ] {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// Maps a type URL to a fixed label, so that clients cannot create label values.
fn labels(type_url: &str) -> Labels {
    let r#type = match ResourceType::from_url(type_url) {
        Some(ResourceType::Secret) => "secret",
        Some(ResourceType::Cluster) => "cluster",
        Some(ResourceType::Endpoints) => "endpoints",
        Some(ResourceType::Listener) => "listener",
        Some(ResourceType::Route) => "route",
        Some(ResourceType::Filter) => "filter",
        Some(ResourceType::Hostname) => "hostname",
        None => "unknown",
    };
    Labels { r#type }
}
