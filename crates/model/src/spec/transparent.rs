//! A Dataplane's `networking.transparentProxying`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use higuma_policy::services::{ServiceKind, ServiceRef};
use higuma_policy::{Proxy, Tags};
use serde::{Deserialize, Serialize};

use crate::labels;

/// The settings of a proxy whose host redirects traffic to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TransparentProxying {
    /// The port that receives redirected inbound connections, or 0 if there is no redirection.
    pub redirect_port_inbound: u16,
    /// The port that receives redirected outbound connections, or 0 if there is no redirection.
    pub redirect_port_outbound: u16,
    /// The services whose instances the application calls by IP address. `*` stands for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub direct_access_services: Vec<String>,
    /// The services that the application calls by name. If empty, permissions decide.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reachable_services: Vec<String>,
    pub ip_family_mode: IpFamilyMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachable_backends: Option<ReachableBackends>,
}

/// The MeshServices and MeshMultiZoneServices that an application calls by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReachableBackends {
    pub refs: Vec<BackendRef>,
}

/// A Dataplane's reference to a MeshService or MeshMultiZoneService.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendRef {
    pub kind: String,
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    pub labels: Tags,
}

impl BackendRef {
    /// Returns the reference as seen from `proxy`, or `None` if its kind is not supported.
    pub fn to_service_ref(&self, proxy: &Proxy<'_>) -> Option<ServiceRef> {
        let if_set = |text: &String| (!text.is_empty()).then(|| text.clone());
        Some(ServiceRef {
            name: if_set(&self.name),
            namespace: if_set(&self.namespace),
            labels: self.labels.clone(),
            port: self.port,
            own_namespace: proxy.labels.get(labels::NAMESPACE).cloned(),
            own_zone: Some(proxy.zone.into()),
            ..ServiceRef::new(ServiceKind::from_name(&self.kind)?)
        })
    }
}

/// The address families whose redirected connections the proxy accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpFamilyMode {
    /// Same as `DualStack`, except that the agent selects `IPv4` on a host without IPv6.
    #[default]
    UnSpecified,
    DualStack,
    IPv4,
    IPv6,
}

impl TransparentProxying {
    pub const DEFAULT_INBOUND_PORT: u16 = 15_006;
    pub const DEFAULT_OUTBOUND_PORT: u16 = 15_001;
    pub const DEFAULT_DNS_PORT: u16 = 15_053;

    /// Returns whether traffic is redirected. As in Kuma, that requires both ports.
    pub fn is_enabled(&self) -> bool {
        self.redirect_port_inbound != 0 && self.redirect_port_outbound != 0
    }

    /// Returns the addresses that receive redirected connections: the inbound one, then the
    /// outbound one, for each family. VIPs are IPv4 addresses, so that outbound one always exists.
    pub fn listeners(&self) -> impl Iterator<Item = (Redirect, IpAddr, u16)> {
        let (inbound, outbound) = (self.redirect_port_inbound, self.redirect_port_outbound);
        let [v4, v6] = [IpFamilyMode::IPv6, IpFamilyMode::IPv4].map(|m| self.ip_family_mode != m);
        [
            v4.then_some((Redirect::Inbound, Ipv4Addr::UNSPECIFIED.into(), inbound)),
            Some((Redirect::Outbound, Ipv4Addr::LOCALHOST.into(), outbound)),
            v6.then_some((Redirect::Inbound, Ipv6Addr::UNSPECIFIED.into(), inbound)),
            v6.then_some((Redirect::Outbound, Ipv6Addr::LOCALHOST.into(), outbound)),
        ]
        .into_iter()
        .flatten()
    }

    /// The source address of the health checks that must not share a limit with the application's callers. It is in
    /// one /31 network with [`source_for`](Self::source_for).
    pub const PROBE_SOURCE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 7));

    /// The `SO_PRIORITY` of the proxy's connections to an application that may be on another host. If it is not, the
    /// host's rules give them a loopback source. Unlike a mark, this needs no privileges, and it selects the default queue.
    pub const APPLICATION_PRIORITY: u8 = 4;

    /// Returns the source address of the proxy's connections to an application on its own host.
    /// Its connections from other networks are redirected to its inbounds.
    pub const fn source_for(application: IpAddr) -> IpAddr {
        match application {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::new(127, 0, 0, 6)),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        }
    }
}

/// The direction of redirected traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redirect {
    Inbound,
    Outbound,
}
