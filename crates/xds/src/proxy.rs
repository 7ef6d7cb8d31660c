//! Proxy descriptors, identities and configuration problems.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use higuma_api::enforcement::Enforcement;
use higuma_model::capability::is_local_host;
use higuma_model::hostname::filtered_name;
use higuma_model::{Capabilities, Capability, Key, Kind, Loopback};

use crate::patch::PatchStatus;
use crate::rejected::RejectedServices;
use crate::{PlanState, Reduction, ServiceMoves, Session};

/// A proxy: the key of its resource, and the zone that serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    pub key: Key,
    pub kind: ProxyKind,
    pub zone: Arc<str>,
    /// Whether Envoy serves the VIPs of mesh names, although it is not transparent.
    pub bind_outbounds: bool,
    /// Whether its agent redirects those calls to [`higuma_model::vip::REDIRECT`]. Older agents have Envoy bind the VIPs.
    pub redirects_vips: bool,
    /// The inbound port that its agent has picked. Only proxies learn of it, so no other client needs it.
    pub automatic_port: Option<u16>,
    /// The address on which the agent serves Envoy and application metrics, if it does.
    pub metrics: Option<SocketAddr>,
    /// Whether the agent forwards access logs to TCP collectors.
    pub forwards_logs: bool,
    /// The access log files that Envoy failed to open.
    pub unwritable_logs: BTreeSet<String>,
    /// The file with the CAs that its host trusts.
    pub system_roots: Option<Arc<str>>,
    /// The address of its Kubernetes node.
    pub node_address: Option<IpAddr>,
    /// The `serviceAddress` values of a transparent proxy that belonged to its host when it started.
    pub local_service_addresses: Vec<IpAddr>,
    /// For an ingress or an egress, the connections that its limits of open files and memory allow.
    pub max_connections: Option<u32>,
    /// Whether Envoy's overload manager limits its inbound connections.
    pub limits_connections: bool,
    pub revision: ListenerRevision,
    pub enforcement: Enforcement,
    pub patches: PatchStatus,
    pub rejected: RejectedServices,
    pub moves: ServiceMoves,
    pub host: HostPolicy,
    pub reduction: Option<Reduction>,
}

/// The form of a proxy's listeners. Changing it would close their connections, so an Envoy keeps the revision in its
/// bootstrap when its zone is upgraded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ListenerRevision {
    V1,
    /// Adds internal listeners, isolates HTTP/2 streams and TCP clients, hides timeouts from outlier detection, and samples traces regardless of request IDs.
    V2,
    /// Probes idle clients every 30 s.
    V3,
}

impl ListenerRevision {
    /// The node metadata key with the revision's number.
    pub const KEY: &str = "higuma.listener-revision";
    pub(crate) const LATEST_NUMBER: &str = "3";

    /// Returns the latest known revision that is not after the number in the node metadata.
    pub fn from_metadata(number: Option<&str>) -> Self {
        match number.map(str::parse::<u32>) {
            Some(Ok(3..)) => Self::V3,
            Some(Ok(2)) => Self::V2,
            _ => Self::V1,
        }
    }
}

/// What the operator of a proxy's host lets policies do there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostPolicy {
    /// Only files, code and local addresses concern a host.
    pub capabilities: Capabilities,
    /// Whether the whole zone runs on one host, where loopback addresses are ordinary.
    pub loopback: Loopback,
}

impl HostPolicy {
    /// The policy of an agent that predates capabilities.
    pub const UNRESTRICTED: Self =
        Self { capabilities: Capabilities::ALL, loopback: Loopback::Allowed };

    pub(crate) fn allows(self, capability: Capability) -> bool {
        self.capabilities.contains(capability)
    }

    /// Returns whether other proxies' and applications' calls may be sent to `host`.
    pub(crate) fn allows_external_server(self, host: &str) -> bool {
        if !is_local_host(host) || self.allows(Capability::LocalAddresses) {
            return true;
        }
        let is_loopback = host.parse().map_or(true, |ip: IpAddr| ip.to_canonical().is_loopback());
        is_loopback && self.loopback == Loopback::Allowed
    }

    /// Returns the name for Envoy to resolve, if the agent must keep `host` from leading to a local address.
    pub(crate) fn filtered_name(self, host: &str, mesh: &str) -> Option<String> {
        let is_name = host.parse::<IpAddr>().is_err() && !is_local_host(host);
        (is_name && !self.allows(Capability::LocalAddresses)).then(|| filtered_name(host, mesh))
    }
}

impl Proxy {
    /// Returns whether its listeners may use the features of Envoy 1.40, the first version that checks handshakes.
    pub(crate) fn has_envoy_1_40(&self) -> bool {
        self.revision >= ListenerRevision::V2 && self.enforcement.checks_handshake()
    }

    /// Describes the proxy of a resource that uses no optional feature of its host.
    pub fn new(key: Key, zone: Arc<str>) -> Self {
        let kind = ProxyKind::of(key.kind());
        Self {
            key,
            kind,
            zone,
            bind_outbounds: false,
            redirects_vips: false,
            automatic_port: None,
            metrics: None,
            forwards_logs: true,
            unwritable_logs: BTreeSet::new(),
            system_roots: None,
            node_address: None,
            local_service_addresses: Vec::new(),
            max_connections: None,
            limits_connections: false,
            revision: ListenerRevision::V3,
            enforcement: Enforcement::Handshake,
            patches: PatchStatus::default(),
            rejected: RejectedServices::default(),
            moves: ServiceMoves::default(),
            host: HostPolicy::UNRESTRICTED,
            reduction: None,
        }
    }

    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again, without something that Envoy has rejected.
    pub fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        match self.kind {
            ProxyKind::Sidecar | ProxyKind::Ingress => self.patches.update(state, session),
            ProxyKind::Egress => self.rejected.update(state, session),
        }
    }
}

/// The role of a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyKind {
    /// A proxy that runs next to a workload.
    Sidecar,
    /// The entry point for traffic from other zones.
    Ingress,
    /// The exit point for traffic to other zones and to external services.
    Egress,
}

impl ProxyKind {
    /// Returns the role of a proxy that registers as `kind`.
    pub fn of(kind: Kind) -> Self {
        match kind {
            Kind::ZoneIngress => Self::Ingress,
            Kind::ZoneEgress => Self::Egress,
            _ => Self::Sidecar,
        }
    }
}

/// A proxy's certificate chain, private key, trust roots, and the CRLs of the root and zone CAs,
/// all in PEM. Empty ([`Identity::default`]) without mTLS and for ingresses, which do not terminate
/// TLS.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Identity {
    pub cert_chain_pem: Arc<[u8]>,
    pub key_pem: Arc<[u8]>,
    pub ca_pem: Arc<[u8]>,
    /// Empty if nothing is revoked. Otherwise every CA needs a CRL, or Envoy rejects its
    /// certificates.
    pub crl_pem: Arc<[u8]>,
}

/// Returns the certificates of `pem` that fit in an egress, or `None` if even the first does not.
fn first_certificates(pem: &Arc<[u8]>) -> Option<Arc<[u8]>> {
    const END: &[u8] = b"-----END CERTIFICATE-----";

    if pem.len() <= Identity::MAX_EGRESS_PEM_BYTES {
        return Some(pem.clone());
    }
    let last =
        pem[..Identity::MAX_EGRESS_PEM_BYTES].windows(END.len()).rposition(|text| text == END)?;
    Some(pem[..last + END.len()].into())
}

impl Identity {
    /// The most that an egress takes of one mesh's CAs, and of its own chain. Envoy loads them once for each filter chain.
    pub const MAX_EGRESS_PEM_BYTES: usize = 64 << 10;

    /// Returns the identity without the last certificates, as far as they exceed the limit of an egress.
    #[must_use]
    pub fn for_egress(&self) -> Self {
        let cert_chain_pem =
            first_certificates(&self.cert_chain_pem).unwrap_or_else(|| self.cert_chain_pem.clone());
        // Envoy rejects an empty list. The own chain has only CAs of this mesh.
        let ca_pem = first_certificates(&self.ca_pem).unwrap_or_else(|| cert_chain_pem.clone());
        Self { cert_chain_pem, ca_pem, ..self.clone() }
    }

    pub fn is_empty(&self) -> bool {
        self.cert_chain_pem.is_empty() || self.key_pem.is_empty() || self.ca_pem.is_empty()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(..)")
    }
}

/// The reason that part of a configuration was skipped. Shown by `inspect`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The resource that causes the problem.
    pub key: Key,
    pub message: String,
    pub impact: Impact,
}

/// How much of a resource a [`Problem`] affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// The resource is in effect, but something that it refers to is missing or unsuitable.
    Degraded,
    /// The resource is not in effect as written.
    Skipped,
}

impl Problem {
    pub(crate) fn new(key: &Key, message: impl Into<String>) -> Self {
        Self { key: key.clone(), message: message.into(), impact: Impact::Degraded }
    }

    pub(crate) fn skipped(key: &Key, message: impl Into<String>) -> Self {
        Self { impact: Impact::Skipped, ..Self::new(key, message) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}
