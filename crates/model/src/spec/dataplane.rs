//! Dataplane: `kuma.mesh.v1alpha1.Dataplane`.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{BackendRef, MetricsBackend, Protocol, Tags, TransparentProxying};
use super::{PROTOCOL_TAG, SERVICE_TAG};
use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Dataplane {
    pub networking: Networking,
    /// Overrides for the mesh's metrics settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsBackend>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probes: Option<Probes>,
}

impl KindSpec for Dataplane {
    const KIND: Kind = Kind::Dataplane;
}

impl Dataplane {
    /// Returns the services of the proxy's inbounds and gateway.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        let inbound = self.networking.inbound.iter().map(|inbound| &inbound.tags);
        let gateway = self.networking.gateway.iter().map(|gateway| &gateway.tags);
        inbound.chain(gateway).filter_map(|tags| tags.get(SERVICE_TAG)).map(String::as_str)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Networking {
    /// The proxy's listen address, which is also advertised within the zone by default.
    pub address: String,
    /// The address to advertise instead, such as the host address of a container.
    #[serde(rename = "advertisedAddress", skip_serializing_if = "String::is_empty")]
    pub advertised_address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub inbound: Vec<Inbound>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outbound: Vec<Outbound>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<Gateway>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin: Option<Admin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transparent_proxying: Option<Box<TransparentProxying>>,
}

impl Networking {
    /// Returns the transparent proxy settings, if the host redirects traffic to the proxy.
    pub fn transparent(&self) -> Option<&TransparentProxying> {
        self.transparent_proxying.as_deref().filter(|settings| settings.is_enabled())
    }

    /// Returns the IP address or DNS name at which other proxies call this one by default.
    pub fn endpoint(&self) -> &str {
        if self.advertised_address.is_empty() { &self.address } else { &self.advertised_address }
    }

    /// Returns the IP address or DNS name at which other proxies call an inbound.
    pub fn endpoint_of<'a>(&'a self, inbound: &'a Inbound) -> &'a str {
        let has_own = inbound.address.parse::<IpAddr>().is_ok_and(|ip| !ip.is_unspecified());
        if has_own && self.advertised_address.is_empty() {
            return &inbound.address;
        }
        self.endpoint()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Inbound {
    /// The port of Envoy's listener.
    pub port: u16,
    /// The listener address. Defaults to `networking.address`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The application's port. Defaults to `port`.
    #[serde(skip_serializing_if = "is_zero")]
    pub service_port: u16,
    /// The application's address, or empty for the default.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_address: String,
    pub tags: Tags,
    /// The name that `sectionName` matches. An unnamed inbound is matched by its port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The application's health as reported by the agent or a platform. `None` means ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<InboundState>,
    /// The probe that determines `health`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_probe: Option<ServiceProbe>,
}

/// The states of an inbound that its health does not express.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InboundState {
    /// It is not ready, but has not failed either. It keeps its listener, and so its connections.
    Ignored,
    /// Stored only as the inbound's health.
    #[serde(other)]
    NotReady,
}

/// The health of an inbound. An empty object means not ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    pub ready: bool,
}

/// A periodic health check of the application's port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceProbe {
    /// The time between probes, such as `1s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// The number of consecutive failures that mark the inbound as not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unhealthy_threshold: Option<u32>,
    /// The number of consecutive successes that mark the inbound as ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy_threshold: Option<u32>,
    /// Without this, `http` or `grpc`, the probe only opens a TCP connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<TcpProbe>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpProbe>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcProbe>,
}

/// An exchange of text over TCP. Its fields are specific to Higuma.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TcpProbe {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub send: String,
    /// What the response must contain. If it is empty, the probe reads nothing.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub receive: String,
}

/// A call of `grpc.health.v1.Health/Check` that must return `SERVING`. Specific to Higuma.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GrpcProbe {
    /// The gRPC service to ask about, or empty for the server as a whole.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
}

/// A GET request that must be answered with a status from 200 to 399, or 429. Specific to Higuma.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpProbe {
    /// An absolute path, such as `/health`.
    pub path: String,
}

/// A [`ServiceProbe`] with defaults applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeSettings {
    pub interval: Duration,
    pub timeout: Duration,
    pub unhealthy_threshold: u32,
    pub healthy_threshold: u32,
}

impl Default for ProbeSettings {
    /// Detects a dead application within three seconds and tolerates one failed probe.
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            timeout: Duration::from_secs(1),
            unhealthy_threshold: 2,
            healthy_threshold: 1,
        }
    }
}

impl ServiceProbe {
    pub fn settings(&self) -> ProbeSettings {
        let default = ProbeSettings::default();
        let parse = |text: &Option<String>| text.as_deref().and_then(parse_duration);
        ProbeSettings {
            interval: parse(&self.interval).unwrap_or(default.interval),
            timeout: parse(&self.timeout).unwrap_or(default.timeout),
            unhealthy_threshold: self.unhealthy_threshold.unwrap_or(default.unhealthy_threshold),
            healthy_threshold: self.healthy_threshold.unwrap_or(default.healthy_threshold),
        }
    }
}

/// Parses a canonical duration such as `1.500s`. A negative one becomes 0, which fails validation.
fn parse_duration(text: &str) -> Option<Duration> {
    Some(crate::duration::parse_proto(text)?.try_into().unwrap_or_default())
}

impl Inbound {
    /// As in Kuma, the port of the inbound that gives a pod without a Service its identity. It gets no
    /// traffic.
    pub const UNUSED_PORT: u16 = 49_151;
    pub const MAX_PER_PROXY: usize = 128;

    pub fn service(&self) -> &str {
        self.tags.get(SERVICE_TAG).map_or("", String::as_str)
    }

    /// Returns the port that the application listens on.
    pub fn application_port(&self) -> u16 {
        if self.service_port == 0 { self.port } else { self.service_port }
    }

    /// Returns whether both inbounds expose one application port in the same way.
    pub fn is_alias_of(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|it| {
            let application = (&it.service_address, it.application_port());
            (&it.address, it.port, application, &it.name, it.protocol())
        });
        own == other
    }

    pub fn is_ready(&self) -> bool {
        self.health.is_none_or(|health| health.ready)
    }

    /// Returns whether it is not meant to get traffic, so that its health does not count.
    pub fn is_unused(&self) -> bool {
        self.port == Self::UNUSED_PORT || self.state == Some(InboundState::Ignored)
    }

    pub fn protocol(&self) -> Protocol {
        self.tags.get(PROTOCOL_TAG).map_or(Protocol::Tcp, |tag| Protocol::from_tag(tag))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Outbound {
    pub port: u16,
    /// Defaults to 127.0.0.1.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    pub tags: Tags,
    /// The destination, if there are no tags.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_ref: Option<Box<BackendRef>>,
}

impl Outbound {
    pub fn service(&self) -> &str {
        self.tags.get(SERVICE_TAG).map_or("", String::as_str)
    }

    pub fn bind_address(&self) -> &str {
        if self.address.is_empty() { "127.0.0.1" } else { &self.address }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Gateway {
    #[serde(rename = "type")]
    pub gateway_type: GatewayType,
    pub tags: Tags,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum GatewayType {
    #[default]
    Delegated,
}

/// Application paths that are exposed without mTLS for a platform's health probes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Probes {
    /// The port of the probe listener.
    pub port: u16,
    pub endpoints: Vec<ProbeEndpoint>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProbeEndpoint {
    /// The application port to forward the probe to.
    pub inbound_port: u16,
    pub inbound_path: String,
    /// The path exposed on the probe listener.
    pub path: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Admin {
    pub port: u16,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde's skip_serializing_if passes a reference"
)]
fn is_zero(port: &u16) -> bool {
    *port == 0
}
