//! Where proxies serve metrics to Prometheus: a section of Mesh, which a Dataplane may refine.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::lenient::{quoted, quoted_or_none};
use super::{Dataplane, SERVICE_TAG, Tags};

/// The service that a proxy's metrics are, for permissions (Kuma).
pub const METRICS_SERVICE: &str = "dataplane-metrics";

const PORT: u16 = 5670;
const PATH: &str = "/metrics";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Metrics {
    /// Empty: no metrics are served.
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
    /// `prometheus`.
    #[serde(rename = "type")]
    pub backend_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conf: Option<Prometheus>,
}

/// What is left out has Kuma's default.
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
    /// What it does not have.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// An application that has metrics of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ApplicationMetrics {
    pub name: String,
    #[serde(deserialize_with = "quoted")]
    pub port: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// None: it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// Empty: the Dataplane's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// Which of Envoy's metrics are served.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EnvoyMetrics {
    /// Those whose names match; empty: all.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter_regex: String,
    /// Only those that something was counted for.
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
    /// With what a Dataplane says, which counts more.
    #[must_use]
    pub fn refined(&self, by: &Self) -> Self {
        let mut refined = self.clone();
        refined.port = by.port.or(refined.port);
        refined.path = by.path.clone().or(refined.path);
        refined.skip_mtls = by.skip_mtls.or(refined.skip_mtls);
        refined.envoy = by.envoy.clone().or(refined.envoy);
        refined.tls = by.tls.clone().or(refined.tls);
        let names: Vec<_> = by.aggregate.iter().map(|application| &application.name).collect();
        refined.aggregate.retain(|application| !names.contains(&&application.name));
        refined.aggregate.extend(by.aggregate.iter().cloned());
        refined
    }

    /// The mesh's settings with the overrides of one proxy.
    #[must_use]
    pub fn for_proxy(&self, dataplane: &Dataplane) -> Self {
        let own = dataplane.metrics.as_ref().and_then(|metrics| metrics.conf.as_ref());
        own.map_or_else(|| self.clone(), |own| self.refined(own))
    }

    pub fn port(&self) -> u16 {
        self.port.and_then(|port| u16::try_from(port).ok()).unwrap_or(PORT)
    }

    pub fn path(&self) -> &str {
        self.path.as_deref().unwrap_or(PATH)
    }

    /// What permissions know it by.
    pub fn tags(&self) -> Tags {
        let mut tags = Tags::from([(SERVICE_TAG.to_owned(), METRICS_SERVICE.to_owned())]);
        tags.extend(self.tags.clone());
        tags
    }

    /// Whether whoever reaches the port reads them, also in a mesh with mTLS. `tls` overrides `skipMTLS`.
    pub fn is_open(&self) -> bool {
        self.tls.as_ref().map_or_else(|| self.skip_mtls == Some(true), |tls| tls.mode == "disabled")
    }
}

impl ApplicationMetrics {
    pub fn is_enabled(&self) -> bool {
        self.enabled != Some(false)
    }

    pub fn path(&self) -> &str {
        self.path.as_deref().unwrap_or(PATH)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_dataplane_refines_what_its_mesh_says() {
        let read = |value: Value| serde_json::from_value::<Prometheus>(value).unwrap();
        let mesh = read(json!({"port": 1234, "tags": {"a": "1"}, "skipMTLS": true,
            "aggregate": [{"name": "app", "port": 1}, {"name": "other", "port": 2}]}));
        let refined = mesh.refined(&read(json!({"path": "/m", "tls": {"mode": "activeMTLSBackend"}, "aggregate": [{"name": "app", "port": 3}]})));
        assert_eq!((refined.port(), refined.path(), refined.is_open()), (1234, "/m", false));
        assert!(mesh.is_open() && !refined.refined(&mesh).is_open(), "tls overrides skipMTLS");
        assert_eq!(refined.tags().get("a").map(String::as_str), Some("1"));
        assert_eq!(refined.tags().get(SERVICE_TAG).map(String::as_str), Some(METRICS_SERVICE));
        let ports: Vec<_> = refined.aggregate.iter().map(|one| one.port).collect();
        assert_eq!(ports, [2, 3]);
        let default = Prometheus::default();
        assert_eq!((default.port(), default.path(), default.is_open()), (5670, "/metrics", false));
    }
}
