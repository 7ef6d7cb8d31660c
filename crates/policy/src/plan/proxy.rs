//! The settings of a whole proxy.

use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::policy::PolicyName;
use crate::tags::Tags;

/// The settings that apply to all of a proxy's traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxySettings {
    pub tracing: Option<Arc<Tracing>>,
    /// `None` leaves metrics to the Mesh.
    pub metrics: Option<MetricsSettings>,
    /// `None` leaves the decision to the Mesh.
    pub passthrough: Option<Passthrough>,
    /// For mTLS in both directions.
    pub tls: Option<Arc<TlsParams>>,
    /// Whether a policy for all of the proxy's ports lets them accept plaintext. `None` leaves that to the Mesh.
    pub is_permissive: Option<bool>,
    /// Applied in order.
    pub patches: Vec<Patch>,
}

/// A server that receives traces, logs or metrics.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Collector {
    /// A DNS name or an IP address. Empty for the proxy's node.
    pub host: String,
    pub port: u16,
    pub protocol: CollectorProtocol,
    /// The path of HTTP requests. OTLP appends that of the signal.
    pub path: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CollectorProtocol {
    /// Without TLS.
    Grpc,
    Http,
    /// Verified with the CAs of the proxy's host.
    Https,
}

impl Collector {
    /// Returns `HOST:PORT`.
    pub fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Returns the URL at which OTLP/HTTP sends `traces`, `logs` or `metrics`.
    pub fn url(&self, signal: &str) -> String {
        let scheme = if self.protocol == CollectorProtocol::Https { "https" } else { "http" };
        format!("{scheme}://{}{}/v1/{signal}", self.authority(), self.path.trim_end_matches('/'))
    }
}

/// The tracing of HTTP requests.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Tracing {
    pub collector: Collector,
    pub tracer: Tracer,
    /// The overall, client and random sampling, in parts per million.
    pub sampling: [u32; 3],
    pub tags: Vec<SpanTag>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Tracer {
    Zipkin {
        is_proto: bool,
        has_long_ids: bool,
        shares_spans: bool,
    },
    /// With `splits_service`, each direction and destination is a service of its own.
    Datadog {
        splits_service: bool,
    },
    OpenTelemetry,
}

/// A tag of each span.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SpanTag {
    pub name: String,
    /// The request header that has the value.
    pub header: Option<String>,
    /// The value otherwise.
    pub value: String,
}

/// The metrics of a proxy and its applications.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetricsSettings {
    pub endpoints: Vec<PrometheusEndpoint>,
    /// OpenTelemetry collectors, each with the interval between exports.
    pub exports: Vec<(Collector, Duration)>,
    /// What the agent collects, in its own format. See `crates/dp/src/scrape.rs`.
    pub scrape: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrometheusEndpoint {
    pub port: u16,
    pub path: String,
    pub uses_mtls: bool,
}

/// The destinations outside the mesh that a transparent proxy lets through.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Passthrough {
    All,
    Only(Vec<PassthroughMatch>),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PassthroughMatch {
    pub host: Host,
    pub port: Option<u16>,
    pub protocol: PassthroughProtocol,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Host {
    Network(IpNet),
    /// May start with `*.`.
    Name(String),
}

/// A protocol outside the mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PassthroughProtocol {
    #[default]
    Tcp,
    Tls,
    Grpc,
    Http,
    Http2,
    Mysql,
}

impl PassthroughProtocol {
    pub fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Http2 | Self::Grpc)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct TlsParams {
    pub min: TlsVersion,
    pub max: TlsVersion,
    /// For TLS 1.2 and earlier. Empty for Envoy's defaults.
    pub ciphers: Vec<String>,
}

/// A version of TLS.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, JsonSchema,
)]
pub enum TlsVersion {
    #[default]
    #[serde(rename = "TLSAuto")]
    Auto,
    #[serde(rename = "TLS10")]
    V1_0,
    #[serde(rename = "TLS11")]
    V1_1,
    #[serde(rename = "TLS12")]
    V1_2,
    #[serde(rename = "TLS13")]
    V1_3,
}

/// A change of Envoy resources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patch {
    pub policy: PolicyName,
    pub target: PatchTarget,
    pub operation: Operation,
    /// The conditions. Empty ones always hold.
    pub origin: String,
    pub name: String,
    /// The name of the listener or route configuration that contains the target.
    pub parent: String,
    pub listener_tags: Tags,
    pub change: PatchChange,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatchTarget {
    Cluster,
    Listener,
    NetworkFilter,
    HttpFilter,
    VirtualHost,
}

impl PatchTarget {
    /// Returns the full name of the target's protobuf message.
    pub fn message(self) -> &'static str {
        match self {
            Self::Cluster => "envoy.config.cluster.v3.Cluster",
            Self::Listener => "envoy.config.listener.v3.Listener",
            Self::NetworkFilter => "envoy.config.listener.v3.Filter",
            Self::HttpFilter => {
                "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter"
            }
            Self::VirtualHost => "envoy.config.route.v3.VirtualHost",
        }
    }
}

/// What to do. Only filters have a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
pub enum Operation {
    Add,
    AddFirst,
    AddLast,
    AddBefore,
    AddAfter,
    Remove,
    Patch,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PatchChange {
    /// The target's message in canonical JSON. Null for a removal.
    Value(Value),
    Json(json_patch::Patch),
}
