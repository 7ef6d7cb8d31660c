//! Prometheus metrics settings, which a Mesh defines and a Dataplane may override.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::lenient::{quoted, quoted_or_none};
use super::{Dataplane, SERVICE_TAG, Tags};

/// The service name under which permissions select the metrics listener, as in Kuma.
pub const METRICS_SERVICE: &str = "dataplane-metrics";

const DEFAULT_PORT: u16 = 5670;
const DEFAULT_PATH: &str = "/metrics";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Metrics {
    /// Empty if metrics are disabled.
    pub enabled_backend: String,
    pub backends: Vec<MetricsBackend>,
}

impl Metrics {
    pub fn enabled(&self) -> Option<&MetricsBackend> {
        self.backends.iter().find(|backend| backend.name == self.enabled_backend)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MetricsBackend {
    pub name: String,
    /// Must be `prometheus`.
    #[serde(rename = "type")]
    pub backend_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conf: Option<Prometheus>,
}

/// The configuration of a Prometheus backend. Omitted fields use Kuma's defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Prometheus {
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "quoted_or_none")]
    pub port: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Tags::is_empty")]
    pub tags: Tags,
    #[serde(rename = "skipMTLS", skip_serializing_if = "Option::is_none")]
    pub skip_mtls: Option<bool>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aggregate: Vec<ApplicationMetrics>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub envoy: Option<EnvoyMetrics>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<MetricsTls>,
    /// Unknown fields, which validation rejects.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// An application endpoint whose metrics are merged with the proxy's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ApplicationMetrics {
    pub name: String,
    #[serde(deserialize_with = "quoted")]
    pub port: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Defaults to `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// Defaults to the Dataplane's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// A filter for Envoy's metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EnvoyMetrics {
    /// A regular expression for metric names. Empty matches all.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter_regex: String,
    /// Whether to omit metrics that were never updated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_only: Option<bool>,
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricsTls {
    /// `activeMTLSBackend`, which is the default, or `disabled`.
    pub mode: String,
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

impl Prometheus {
    /// Returns these settings with a Dataplane's overrides applied.
    #[must_use]
    pub fn with_overrides(&self, overrides: &Self) -> Self {
        let mut merged = self.clone();
        merged.port = overrides.port.or(merged.port);
        merged.path = overrides.path.clone().or(merged.path);
        merged.skip_mtls = overrides.skip_mtls.or(merged.skip_mtls);
        merged.envoy = overrides.envoy.clone().or(merged.envoy);
        merged.tls = overrides.tls.clone().or(merged.tls);
        let names: Vec<_> =
            overrides.aggregate.iter().map(|application| &application.name).collect();
        merged.aggregate.retain(|application| !names.contains(&&application.name));
        merged.aggregate.extend(overrides.aggregate.iter().cloned());
        merged
    }

    /// Returns the effective settings for one proxy.
    #[must_use]
    pub fn for_proxy(&self, dataplane: &Dataplane) -> Self {
        let overrides = dataplane.metrics.as_ref().and_then(|metrics| metrics.conf.as_ref());
        overrides.map_or_else(|| self.clone(), |overrides| self.with_overrides(overrides))
    }

    pub fn port(&self) -> u16 {
        self.port.and_then(|port| u16::try_from(port).ok()).unwrap_or(DEFAULT_PORT)
    }

    pub fn path(&self) -> &str {
        self.path.as_deref().unwrap_or(DEFAULT_PATH)
    }

    /// Returns the tags that permissions match for the metrics listener.
    pub fn tags(&self) -> Tags {
        let mut tags = Tags::from([(SERVICE_TAG.to_owned(), METRICS_SERVICE.to_owned())]);
        tags.extend(self.tags.clone());
        tags
    }

    /// Returns whether metrics are served without authentication even in a mesh with mTLS. `tls`
    /// overrides `skipMTLS`.
    pub fn skips_mtls(&self) -> bool {
        self.tls.as_ref().map_or_else(|| self.skip_mtls == Some(true), |tls| tls.mode == "disabled")
    }
}

impl ApplicationMetrics {
    pub fn is_enabled(&self) -> bool {
        self.enabled != Some(false)
    }

    pub fn path(&self) -> &str {
        self.path.as_deref().unwrap_or(DEFAULT_PATH)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dataplane_overrides_mesh_settings() {
        let parse = |value: Value| serde_json::from_value::<Prometheus>(value).unwrap();
        let mesh = parse(json!({"port": 1234, "tags": {"a": "1"}, "skipMTLS": true,
            "aggregate": [{"name": "app", "port": 1}, {"name": "other", "port": 2}]}));
        let merged = mesh.with_overrides(&parse(json!({"path": "/m", "tls": {"mode": "activeMTLSBackend"}, "aggregate": [{"name": "app", "port": 3}]})));
        assert_eq!((merged.port(), merged.path(), merged.skips_mtls()), (1234, "/m", false));
        assert!(
            mesh.skips_mtls() && !merged.with_overrides(&mesh).skips_mtls(),
            "tls overrides skipMTLS"
        );
        assert_eq!(merged.tags().get("a").map(String::as_str), Some("1"));
        assert_eq!(merged.tags().get(SERVICE_TAG).map(String::as_str), Some(METRICS_SERVICE));
        let ports: Vec<_> = merged.aggregate.iter().map(|app| app.port).collect();
        assert_eq!(ports, [2, 3]);
        let default = Prometheus::default();
        assert_eq!(
            (default.port(), default.path(), default.skips_mtls()),
            (5670, "/metrics", false)
        );
    }
}
