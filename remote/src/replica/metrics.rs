//! What the xDS server counts, in the field's terms.

use std::time::Duration;

use higuma_xds::ResourceType;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::replica::live::Live;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    r#type: &'static str,
}

/// Upper bounds of buckets, in seconds: from a proxy nearby to one that hardly answers.
const BOUNDS: [f64; 12] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// Clones count together.
#[derive(Debug, Clone)]
pub(crate) struct XdsMetrics {
    refused: Counter,
    planned: Counter,
    sent: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
    acknowledged: Histogram,
}

impl Default for XdsMetrics {
    fn default() -> Self {
        Self {
            refused: Counter::default(),
            planned: Counter::default(),
            sent: Family::default(),
            rejected: Family::default(),
            acknowledged: Histogram::new(BOUNDS),
        }
    }
}

impl XdsMetrics {
    /// Registers them as `higuma_xds_…`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("higuma_xds");
        registry.register(
            "proxies_refused",
            "Streams that were refused for lack of room",
            self.refused.clone(),
        );
        registry.register(
            "configurations_planned",
            "Configurations made for a proxy, whether or not anything in them changed",
            self.planned.clone(),
        );
        registry.register("responses_sent", "Responses, by type of resource", self.sent.clone());
        registry.register(
            "responses_rejected",
            "Responses that a proxy refused (NACK), by type of resource",
            self.rejected.clone(),
        );
        registry.register_with_unit(
            "change_to_ack",
            "From a change in the zone's state to the acknowledgement of each proxy that it concerns",
            Unit::Seconds,
            self.acknowledged.clone(),
        );
    }

    pub(crate) fn refused(&self) {
        self.refused.inc();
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

    pub(crate) fn acknowledged(&self, after: Duration) {
        self.acknowledged.observe(after.as_secs_f64());
    }
}

/// Read when it is scraped.
impl Collector for Live {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let (proxies, most) = self.count();
        for (name, help, value) in [
            ("higuma_xds_proxies", "Proxies that are connected", proxies),
            ("higuma_xds_proxies_limit", "Proxies that may be connected at one time", most),
        ] {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// As people know the types; a client chooses no label.
fn labels(type_url: &str) -> Labels {
    let r#type = match ResourceType::from_url(type_url) {
        Some(ResourceType::Secret) => "secret",
        Some(ResourceType::Cluster) => "cluster",
        Some(ResourceType::Endpoints) => "endpoints",
        Some(ResourceType::Listener) => "listener",
        Some(ResourceType::Route) => "route",
        Some(ResourceType::Filter) => "filter",
        None => "unknown",
    };
    Labels { r#type }
}
