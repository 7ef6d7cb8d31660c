//! MeshOpenTelemetryBackend, and the ways in which policies name an OpenTelemetry collector.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::evaluate::{Apply, Severity};
use crate::kind::{Conf, Usage};
use crate::plan::{Collector, CollectorProtocol};
use crate::schema::{Unsupported, formats};
use crate::target::Labels;
use crate::violation::Field;

const OTLP_PORT: u16 = 4317;

/// An OpenTelemetry collector that MeshTrace, MeshMetric and MeshAccessLog select by its labels.
#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("x-names" = "collector"))]
pub struct OpenTelemetryBackend {
    /// Where the collector listens.
    #[serde(default)]
    endpoint: Endpoint,
    /// The transport. With http, port 443 uses TLS.
    #[serde(default)]
    protocol: Transport,
    /// Proxies do not read OTEL_EXPORTER_OTLP variables. Set endpoint instead.
    #[serde(rename = "env")]
    _env: Option<Unsupported>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
struct Endpoint {
    /// A DNS name or an IP address. Defaults to a pod's node, and elsewhere to 127.0.0.1.
    #[schemars(extend("format" = "host", "examples" = ["otel.example.com"]))]
    address: Option<String>,
    /// Defaults to 4317.
    #[schemars(range(min = 1))]
    port: Option<u16>,
    /// For http, the path before /v1/traces, /v1/metrics and /v1/logs.
    #[schemars(extend("format" = "url-path", "examples" = ["/otlp"]))]
    path: Option<String>,
}

#[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Transport {
    #[default]
    Grpc,
    Http,
}

impl Conf for OpenTelemetryBackend {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let is_valid = self.endpoint.path.is_none() || self.protocol == Transport::Http;
        at.ensure(is_valid, "endpoint.path", "requires the protocol http");
    }
}

impl OpenTelemetryBackend {
    pub fn to_plan(self) -> Collector {
        let Endpoint { address, port, path } = self.endpoint;
        let protocol = match (self.protocol, port) {
            (Transport::Grpc, _) => CollectorProtocol::Grpc,
            (Transport::Http, Some(443)) => CollectorProtocol::Https,
            (Transport::Http, _) => CollectorProtocol::Http,
        };
        let (host, path) = (address.unwrap_or_default(), path.unwrap_or_default());
        Collector { host, port: port.unwrap_or(OTLP_PORT), protocol, path }
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct CollectorRef {
    /// The collector's `HOST` or `HOST:PORT`, for gRPC without TLS. The port defaults to 4317.
    #[schemars(extend("format" = "endpoint", "examples" = ["otel.example.com:4317"]))]
    endpoint: Option<String>,
    /// The collector, instead of endpoint. Of several matches, the oldest is used.
    backend_ref: Option<BackendRef>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("x-names" = "address"))]
struct BackendRef {
    /// The kind of the resource.
    #[serde(rename = "kind")]
    _kind: BackendKind,
    /// The labels that it must have. `kuma.io/display-name` is its name.
    labels: Labels,
}

#[derive(Debug, Deserialize, JsonSchema)]
enum BackendKind {
    MeshOpenTelemetryBackend,
}

impl CollectorRef {
    pub(super) fn validate(&self, at: &Field<'_>) {
        let reason = "must have exactly one of endpoint and backendRef";
        at.ensure(self.endpoint.is_some() != self.backend_ref.is_some(), "", reason);
        let has_labels = self.backend_ref.as_ref().is_none_or(|it| !it.labels.is_empty());
        at.ensure(has_labels, "backendRef.labels", "cannot be empty");
    }

    /// Returns the collector, or reports that no resource matches.
    pub(super) fn resolve(&self, cx: &mut Apply<'_>) -> Option<Collector> {
        let Some(BackendRef { labels, .. }) = &self.backend_ref else {
            let (host, port) = formats::host_port(self.endpoint.as_ref()?, Some(OTLP_PORT))?;
            let (host, protocol) = (host.to_owned(), CollectorProtocol::Grpc);
            return Some(Collector { host, port, protocol, path: String::new() });
        };
        let mut all = cx.cx.mesh.collectors.iter();
        let found =
            all.find(|(own, _)| labels.iter().all(|(key, value)| own.get(key) == Some(value)));
        if found.is_none() {
            let message = format!("no MeshOpenTelemetryBackend has the labels {labels:?}");
            cx.note("backends", Severity::Incomplete, message);
        }
        found.map(|(_, collector)| collector.clone())
    }
}
