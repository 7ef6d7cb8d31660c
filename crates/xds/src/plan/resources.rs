//! The plans of single xDS resources. Each is the whole input of its encoder, and its cache key.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use higuma_api::enforcement::Enforcement;
use higuma_policy::plan::{
    Access, AccessLog, Client, ConnectionSettings, HeaderUpdate, Host, PassthroughMatch,
    PassthroughProtocol, Rate, RequestLimit, RoutePlan, TlsParams, Tracing,
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::cache::Shared;
use crate::config::digest;
use crate::names;
use crate::proxy::{ListenerRevision, Proxy};
use crate::world::{Fallback, IpsByPorts, MeshWorld, PodsByPorts};

/// An IP address and a port.
pub(crate) type Address = (IpAddr, u16);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Direction {
    Inbound,
    Outbound,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ListenerPlan {
    pub(crate) direction: Direction,
    pub(crate) address: Address,
    /// The service whose traffic it carries, if it carries an application's.
    pub(crate) service: Option<Arc<str>>,
    /// Set if the listener accepts mTLS.
    pub(crate) mtls: Option<Authorization>,
    pub(crate) accepts_plaintext: bool,
    pub(crate) tls: Option<Arc<TlsParams>>,
    pub(crate) connection_limit: Option<Rate>,
    /// Whether it serves metrics or probes. Those need no permission, so their requests have low limits.
    pub(crate) is_monitoring: bool,
    /// Whether it only gets connections from a [`Handler::Redirected`], and binds no port.
    pub(crate) is_virtual: bool,
    /// Whether it is the internal listener behind the [`Handler::Redirected`] at the same address.
    pub(crate) is_internal: bool,
    pub(crate) revision: ListenerRevision,
    /// See [`Proxy::limits_connections`].
    pub(crate) limits_connections: bool,
    /// Whether each TCP client waits only for its own connection to the server.
    pub(crate) separates_clients: bool,
    /// Whether it can make Envoy forget the last address of a host name that no longer resolves.
    pub(crate) expires_addresses: bool,
    /// Whether a producer policy has set its timeouts.
    pub(crate) has_producer_timeouts: bool,
    /// For an outbound, the sorted hashes of the external services that the sidecar connects to itself.
    pub(crate) external_servers: Vec<u64>,
    /// The same for those that it may still call, but that instances have replaced.
    pub(crate) replaced_servers: Vec<u64>,
    /// Set for an outbound to services with unmeshed endpoints.
    pub(crate) unmeshed: Option<UnmeshedAccess>,
    /// Set for an outbound at an address that may be one of the host's.
    pub(crate) inbound_fallback: Option<InboundFallback>,
    pub(crate) handler: Handler,
}

/// How an outbound treats the connections of other hosts, which Envoy hands to it by their destination alone.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct InboundFallback {
    /// The port to which the host redirects them.
    pub(crate) redirect_port: u16,
    /// The cluster for connections to undeclared ports, or the reason they are refused.
    pub(crate) cluster: Result<Arc<str>, Refusal>,
}

/// Whether a sidecar's passthrough settings let an outbound call all of its unmeshed endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum UnmeshedAccess {
    Denied,
    Allowed,
}

impl ListenerPlan {
    /// Returns whether it passes an application's connections through to destinations outside the mesh.
    pub(crate) fn passes_traffic_out(&self) -> bool {
        let Handler::Redirected(Unmatched { allowed, others, .. }) = &self.handler else {
            return false;
        };
        self.direction == Direction::Outbound && (others.is_ok() || !allowed.is_empty())
    }

    /// Estimates the memory that Envoy needs to recognize the [pods](Unmatched::pods) of a redirect listener.
    pub(crate) fn pod_bytes(&self) -> u64 {
        const RULE_BYTES: usize = 2 << 10;
        const PORT_BYTES: usize = 750;
        const ADDRESS_BYTES: usize = 200;

        let Handler::Redirected(unmatched) = &self.handler else { return 0 };
        let mut bytes = 0;
        for (ports, addresses) in &unmatched.pods {
            bytes += RULE_BYTES + ports.len() * PORT_BYTES + addresses.len() * ADDRESS_BYTES;
        }
        bytes as u64
    }

    /// Returns a plaintext listener.
    pub(super) fn new(
        proxy: &Proxy,
        direction: Direction,
        address: Address,
        handler: Handler,
    ) -> Self {
        Self {
            direction,
            address,
            service: None,
            mtls: None,
            accepts_plaintext: true,
            tls: None,
            connection_limit: None,
            is_monitoring: false,
            is_virtual: false,
            is_internal: false,
            revision: proxy.revision,
            limits_connections: proxy.limits_connections,
            separates_clients: proxy.has_envoy_1_40() && direction == Direction::Outbound,
            expires_addresses: proxy.has_envoy_1_40(),
            has_producer_timeouts: false,
            external_servers: Vec::new(),
            replaced_servers: Vec::new(),
            unmeshed: None,
            inbound_fallback: None,
            handler,
        }
    }

    pub(crate) fn name(&self) -> String {
        if self.is_internal {
            return names::inspection(self.address.0).to_owned();
        }
        names::listener(self.direction == Direction::Inbound, self.address)
    }
}

/// The callers that are accepted over mTLS.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Authorization {
    pub(crate) mesh: Arc<str>,
    pub(crate) access: Arc<Access>,
    /// While an external service [moves](crate::moves), the permissions that a caller needs as well.
    pub(crate) previous_access: Vec<Arc<Access>>,
    /// The trust domains of the mesh's MeshTrusts.
    pub(crate) trust_domains: BTreeSet<String>,
    pub(crate) enforcement: Enforcement,
    /// Whether only the RBAC filter has the rules, because the proxy has no room to check them at the handshake too.
    pub(crate) exceeds_handshake_limit: bool,
}

impl Authorization {
    pub(super) fn new(
        name: &Arc<str>,
        mesh: &MeshWorld,
        proxy: &Proxy,
        access: Arc<Access>,
    ) -> Self {
        Self {
            mesh: name.clone(),
            access,
            previous_access: Vec::new(),
            trust_domains: mesh.foreign_trust_domains(name, &proxy.zone),
            enforcement: proxy.enforcement,
            exceeds_handshake_limit: false,
        }
    }

    /// Returns the filters that precede the TCP proxy of the chain `name`.
    pub(super) fn tcp_filters(
        &self,
        name: &str,
        stat_prefix: &Arc<str>,
    ) -> Vec<Shared<FilterPlan>> {
        let mut kinds = vec![FilterKind::Rbac(self.clone())];
        if self.enforcement.checks_handshake() && !self.exceeds_handshake_limit {
            kinds.push(FilterKind::HandshakeCheck(self.clone()));
        }

        let filter = |kind: FilterKind| {
            let name = format!("{name}|{}", kind.envoy_name()).into();
            Shared::new(FilterPlan { name, stat_prefix: stat_prefix.clone(), kind })
        };
        kinds.into_iter().map(filter).collect()
    }
}

/// The filter chain in which an egress terminates mTLS for an external service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct EgressChain {
    pub(crate) sni: Arc<str>,
    /// Further SNIs that have no chain of their own.
    pub(crate) pattern: Option<SniPattern>,
    /// Whether instances have replaced its servers, so that it only keeps its open connections.
    pub(crate) is_replaced: bool,
    pub(crate) mtls: Authorization,
    pub(crate) tls: Option<Arc<TlsParams>>,
    pub(crate) connection_limit: Option<Rate>,
    /// HTTP, or TCP without ECDS.
    pub(crate) handler: Handler,
    /// For TCP, only the draining connections of an earlier HTTP chain use them. Those need the current permissions too.
    pub(crate) routes: Shared<RouteTable>,
}

/// The SNIs that match one regular expression, and none of some others.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SniPattern {
    pub(crate) included: String,
    pub(crate) excluded: Vec<String>,
}

impl EgressChain {
    /// How long a TCP client's handshake can take. Its proxy gives up after the same time by default.
    pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
}

/// What a listener does with a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Handler {
    /// Closes it, because the protocol is unknown. A TCP proxy would accept connections as soon as
    /// endpoints appear, then cut them mid-request when the listener switches to HTTP. A client that
    /// already has the listener keeps it, and needs one of these resources.
    Closed {
        route: Shared<RouteTable>,
        filter: Option<Shared<FilterPlan>>,
    },
    Http(HttpPlan),
    Tcp {
        /// These apply only to mTLS connections.
        rbac: Vec<Shared<FilterPlan>>,
        proxy: Shared<FilterPlan>,
        /// Whether the filters are separate resources, whose changes close no connection.
        ecds: bool,
    },
    /// Hands it to the listener with its original destination, if there is one.
    Redirected(Unmatched),
    /// Forwards TCP to the instance at the listener's address.
    Direct {
        proxy: Shared<FilterPlan>,
        ecds: bool,
    },
    /// Serves a platform's health probes with this route table.
    Probes(Arc<str>),
    /// Passes TLS through to the one of these clusters that is named after its SNI, or else to the
    /// first whose fallback matches. Sorted by name. An egress tries its own chains first.
    Sni(Vec<(Arc<str>, Option<Fallback>)>, Vec<EgressChain>),
}

/// What happens to a redirected connection that no listener takes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Unmatched {
    /// Destinations that are always refused.
    pub(crate) closed: Arc<[IpAddr]>,
    /// Destinations that are refused on some ports.
    pub(crate) closed_ports: Arc<IpsByPorts>,
    /// The pods that are called with mTLS, through the cluster [`names::PODS_CLUSTER`].
    pub(crate) pods: PodsByPorts,
    /// The exceptions to the rule that VIPs are refused. The first that matches applies.
    pub(crate) vips: Vec<VipRule>,
    /// Allowed destinations, each with its cluster.
    pub(crate) allowed: Vec<(PassthroughMatch, Arc<str>)>,
    /// Whether a safe request to an allowed HTTP name is sent only once, like any other.
    pub(crate) skips_default_retries: bool,
    /// The cluster for all others, or the reason they are refused.
    pub(crate) others: Result<Arc<str>, Refusal>,
}

impl Unmatched {
    /// Never inspected for a match without a port: FTP, SSH, SMTP, POP3, IMAP, MySQL and NATS.
    pub(crate) const SERVER_FIRST_PORTS: [u16; 8] = [21, 22, 25, 110, 143, 587, 3306, 4222];

    /// Treats all destinations alike.
    pub(super) fn new(others: Result<Arc<str>, Refusal>) -> Self {
        Self {
            closed: Arc::default(),
            closed_ports: Arc::default(),
            pods: PodsByPorts::new(),
            vips: Vec::new(),
            allowed: Vec::new(),
            skips_default_retries: false,
            others,
        }
    }

    /// Returns the distinct filters of the rules that resolve a host name. Each needs a cluster.
    pub(crate) fn address_filters(&self) -> BTreeSet<&AddressFilter> {
        let mut filters = BTreeSet::new();
        for rule in &self.vips {
            if let VipAction::Resolve { filter, .. } = &rule.action {
                filters.insert(filter);
            }
        }
        filters
    }

    /// Returns whether the cluster of a match resolves its name, and ignores a connection's original address.
    pub(crate) fn has_own_lookup(entry: &PassthroughMatch) -> bool {
        entry.port.is_some() && matches!(&entry.host, Host::Name(name) if !name.starts_with('*'))
    }

    /// Returns whether a match depends on the first bytes that the client sends.
    pub(crate) fn needs_inspection(entry: &PassthroughMatch) -> bool {
        !matches!(entry.protocol, PassthroughProtocol::Tcp | PassthroughProtocol::Mysql)
    }
}

/// What happens to a connection to the VIP of an ExternalService's host name, if it has no listener.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct VipRule {
    pub(crate) address: Ipv4Addr,
    pub(crate) matches: VipMatch,
    pub(crate) action: VipAction,
    pub(crate) stage: VipStage,
}

/// When a [`VipRule`] is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum VipStage {
    /// As soon as a connection is accepted.
    Accepted,
    /// After [`VipAction::Inspect`], when the client has sent its first bytes or has been silent for too long.
    Inspected,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum VipMatch {
    Any,
    Port(u16),
    Passthrough(PassthroughMatch),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum VipAction {
    Refuse,
    /// Treats it like a connection to any other address.
    Inspect,
    /// Passes it through to the same port of a host name.
    Resolve {
        name: Arc<str>,
        filter: AddressFilter,
    },
    /// Selects the filter chain of a `Domain` whose cluster resolves the name itself.
    Forward {
        entry: PassthroughMatch,
        cluster: Arc<str>,
    },
}

/// The addresses of a host name to which a connection may go.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum AddressFilter {
    Any,
    /// Those in one of these networks, which are sorted.
    Within(Arc<[IpNet]>),
}

impl AddressFilter {
    /// Returns the name of the cluster that connects to these addresses.
    pub(crate) fn cluster(&self) -> Arc<str> {
        let Self::Within(networks) = self else {
            return names::PASSTHROUGH_BY_NAME.into();
        };
        let networks = Vec::from_iter(networks.iter().map(IpNet::to_string));
        let digest = digest(networks.join(",").as_bytes());
        format!("{}:{digest}", names::PASSTHROUGH_BY_NAME).into()
    }
}

/// The reason a redirected connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Refusal {
    /// The destination is a VIP or a cluster IP without a listener.
    NotReachable,
    PassthroughDisabled,
    /// A MeshPassthrough selects the proxy, and has no match for the destination.
    NoPassthroughMatch,
    /// The mesh or one of the inbounds requires mTLS, and no inbound has the destination's address and port.
    UndeclaredPort,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct HttpPlan {
    /// The name of the route table.
    pub(crate) route: Arc<str>,
    pub(crate) stat_prefix: Arc<str>,
    /// The host of HTTP/1.0 requests that have none.
    pub(crate) default_host: Arc<str>,
    pub(crate) connection: ConnectionSettings,
    pub(crate) logs: Vec<AccessLog>,
    /// With the service name for its spans.
    pub(crate) tracing: Option<(Arc<Tracing>, String)>,
}

/// The HTTP routes of a listener.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct RouteTable {
    pub(crate) name: Arc<str>,
    /// The name in statistics.
    pub(crate) host: Arc<str>,
    pub(crate) routes: Vec<RoutePlan>,
    pub(crate) access: RouteAccess,
    /// The first entry that matches the client applies.
    pub(crate) limits: Vec<(Client, Option<RequestLimit>)>,
    /// Whether a request to a server with a DNS name gets that as its host, unless its route sets one.
    pub(crate) rewrites_host: bool,
    pub(crate) availability: Availability,
    /// Whether its servers speak HTTP/2, and so can have gRPC health checks.
    pub(crate) serves_grpc: bool,
    /// Whether it sends requests to other proxies, which reset those with a host that HTTP/2 does not allow.
    pub(crate) forwards_to_proxies: bool,
    /// Headers that only proxies exchange.
    pub(crate) add_to_requests: Option<HeaderUpdate>,
    pub(crate) remove_from_requests: &'static [&'static str],
    pub(crate) remove_from_responses: &'static [&'static str],
}

/// The callers that a route table allows on mTLS connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) enum RouteAccess {
    /// An outbound has no such connections.
    #[default]
    NotApplicable,
    /// The inbound has no mTLS. The connections from before it was disabled use these routes while they drain.
    Open,
    Restricted(Authorization),
}

impl RouteAccess {
    pub(crate) fn has_mtls(&self) -> bool {
        matches!(self, Self::Restricted(_))
    }
}

/// What an inbound does with the requests on its open connections, which an ingress does not balance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum Availability {
    #[default]
    Ready,
    /// Each response asks its client to reconnect, and so to choose another instance.
    Draining,
    /// The application may hang, so other proxies are told at once to choose another instance. Clients that call the
    /// instance's own address are served, as Kubernetes does with the connections to an unready pod.
    Unready,
    /// Like [`Self::Unready`], but those clients are asked to reconnect.
    OutOfService,
}

/// A host name and its VIP.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct HostnamePlan {
    pub(crate) name: Arc<str>,
    pub(crate) address: Ipv4Addr,
}

/// A network filter.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FilterPlan {
    pub(crate) name: Arc<str>,
    pub(crate) stat_prefix: Arc<str>,
    pub(crate) kind: FilterKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum FilterKind {
    Rbac(Authorization),
    /// Keeps a TCP proxy that awaits the handshake from connecting for a denied client.
    HandshakeCheck(Authorization),
    TcpProxy {
        /// Cluster names with positive weights. Never empty.
        clusters: Vec<(Arc<str>, u32)>,
        connection: ConnectionSettings,
        /// Whether the filter logs failed connections. On an inbound, the listener does.
        logs_failures: bool,
        logs: Vec<AccessLog>,
        /// Whether it connects only after the TLS handshake of its client, if there is one.
        awaits_handshake: bool,
        /// The base of the exponential backoff between its attempts to connect.
        backoff: Option<Duration>,
    },
}

impl FilterKind {
    pub(crate) fn envoy_name(&self) -> &'static str {
        match self {
            Self::Rbac(_) => names::RBAC_FILTER,
            Self::HandshakeCheck(_) => "envoy.filters.network.set_filter_state",
            Self::TcpProxy { .. } => names::TCP_PROXY_FILTER,
        }
    }
}
