//! Dataplane: `kuma.mesh.v1alpha1.Dataplane`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{MetricsBackend, Tags};
use super::{PROTOCOL_TAG, SERVICE_TAG};
use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Dataplane {
    pub networking: Networking,
    /// Refines what the mesh says of metrics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsBackend>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probes: Option<Probes>,
}

impl KindSpec for Dataplane {
    const KIND: Kind = Kind::Dataplane;
}

impl Dataplane {
    /// Every service this proxy stands for: its inbounds' or its gateway's.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        let inbound = self.networking.inbound.iter().map(|inbound| &inbound.tags);
        let gateway = self.networking.gateway.iter().map(|gateway| &gateway.tags);
        inbound.chain(gateway).filter_map(|tags| tags.get(SERVICE_TAG)).map(String::as_str)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Networking {
    /// Where the proxy listens, and where others of the zone reach it unless it says elsewhere.
    pub address: String,
    /// Where others of the zone reach it instead, such as a host's address before a container's.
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
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Inbound {
    /// Where Envoy listens.
    pub port: u16,
    /// Listener address; empty: `networking.address`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The application's port; 0: `port`.
    #[serde(skip_serializing_if = "is_zero")]
    pub service_port: u16,
    /// The application's address; empty: the listener's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_address: String,
    pub tags: Tags,
    /// The `sectionName` that selects it; if empty, the port number does.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Whether the application answers, as its proxy found out or a platform says; none: it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// How the proxy finds that out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_probe: Option<ServiceProbe>,
}

/// The health of an inbound; empty: not ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    pub ready: bool,
}

/// When an application counts as ready: a proxy connects to its port from time to time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceProbe {
    /// Between two attempts, a duration such as `1s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<String>,
    /// Failures in a row after which it is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unhealthy_threshold: Option<u32>,
    /// Connections in a row after which it is ready again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy_threshold: Option<u32>,
}

/// A [`ServiceProbe`] with defaults for what it leaves out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeTerms {
    pub interval: Duration,
    pub timeout: Duration,
    pub unhealthy_threshold: u32,
    pub healthy_threshold: u32,
}

impl Default for ProbeTerms {
    /// An application that died is out within three seconds, and one that misses a beat stays.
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
    pub fn terms(&self) -> ProbeTerms {
        let default = ProbeTerms::default();
        let read = |text: &Option<String>| text.as_deref().and_then(duration);
        ProbeTerms {
            interval: read(&self.interval).unwrap_or(default.interval),
            timeout: read(&self.timeout).unwrap_or(default.timeout),
            unhealthy_threshold: self.unhealthy_threshold.unwrap_or(default.unhealthy_threshold),
            healthy_threshold: self.healthy_threshold.unwrap_or(default.healthy_threshold),
        }
    }
}

/// A canonical duration, such as `1.500s`. A negative one is 0, which nothing takes.
fn duration(text: &str) -> Option<Duration> {
    let seconds = text.strip_suffix('s')?.parse().ok()?;
    Some(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}

impl Inbound {
    pub fn service(&self) -> &str {
        self.tags.get(SERVICE_TAG).map_or("", String::as_str)
    }

    /// Where the application listens.
    pub fn application_port(&self) -> u16 {
        if self.service_port == 0 { self.port } else { self.service_port }
    }

    pub fn is_ready(&self) -> bool {
        self.health.is_none_or(|health| health.ready)
    }

    pub fn protocol(&self) -> Protocol {
        self.tags.get(PROTOCOL_TAG).map_or(Protocol::Tcp, |tag| Protocol::from_tag(tag))
    }
}

/// How traffic of a service is treated; the less Envoy understands of it, the earlier in the order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Http,
    Http2,
    Grpc,
}

impl Protocol {
    /// The protocol that a tag's value names; what has no support of its own is carried as TCP.
    pub fn from_tag(value: &str) -> Self {
        match value {
            "http" => Self::Http,
            "http2" => Self::Http2,
            "grpc" => Self::Grpc,
            _ => Self::Tcp,
        }
    }

    /// Whether requests are seen one by one.
    pub fn is_http(self) -> bool {
        self != Self::Tcp
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Outbound {
    pub port: u16,
    /// Empty: 127.0.0.1.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    pub tags: Tags,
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

/// Paths of applications that are reached without a certificate, for probes of a platform.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Probes {
    /// Where the proxy listens for them.
    pub port: u16,
    pub endpoints: Vec<ProbeEndpoint>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProbeEndpoint {
    /// Of the inbound whose application is asked.
    pub inbound_port: u16,
    pub inbound_path: String,
    /// The one that the probe asks for.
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
