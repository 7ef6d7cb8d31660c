//! The plans of single xDS resources. Each is the whole input of its encoder, and its cache key.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use higuma_policy::Protocol;
use higuma_policy::plan::{
    Access, AccessLog, ClusterSettings, ConnectionSettings, Limit, LoadBalancer, RoutePlan,
};

use crate::cache::Shared;
use crate::names;
use crate::world::Fallback;

/// An IP address and a port.
pub(crate) type Address = (IpAddr, u16);

/// Connect timeout from the zone ingress to an instance. It is shorter than the caller's 5 s, so
/// the ingress tries another instance before the caller times out.
const INGRESS_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// As long as Linux retries a connection by default, so that the application's own timeout applies.
const PASSTHROUGH_CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
/// Connections to a service in other zones are replaced after this many requests, because an ingress
/// balances connections. Each handshake costs about two milliseconds of CPU time.
const MAX_REQUESTS_PER_CONNECTION: u32 = 100;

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
    /// Whether it only gets connections from a [`Handler::Redirected`], and binds no port.
    pub(crate) is_virtual: bool,
    pub(crate) handler: Handler,
}

impl ListenerPlan {
    /// Returns a plaintext listener.
    pub(super) fn new(direction: Direction, address: Address, handler: Handler) -> Self {
        let (service, mtls) = (None, None);
        Self {
            direction,
            address,
            service,
            mtls,
            accepts_plaintext: true,
            is_virtual: false,
            handler,
        }
    }

    pub(crate) fn name(&self) -> String {
        names::listener(self.direction == Direction::Inbound, self.address)
    }
}

/// The callers that are accepted over mTLS.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Authorization {
    pub(crate) mesh: Arc<str>,
    pub(crate) access: Arc<Access>,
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
        /// Applies only to mTLS connections.
        rbac: Option<Shared<FilterPlan>>,
        proxy: Shared<FilterPlan>,
        /// Whether the filters are separate resources, whose changes close no connection.
        ecds: bool,
    },
    /// Hands it to the listener with its original destination. Without one, passes it to this cluster
    /// or refuses it.
    /// It always closes those to the listed addresses.
    Redirected(Result<Arc<str>, Refusal>, Arc<[IpAddr]>),
    /// Forwards TCP to the instance at the listener's address.
    Direct(Shared<FilterPlan>),
    /// Serves a platform's health probes with this route table.
    Probes(Arc<str>),
    /// Passes TLS through to the one of these clusters that is named after its SNI, or else to the
    /// first whose fallback matches. Sorted by name.
    Sni(Vec<(Arc<str>, Option<Fallback>)>),
}

/// The reason a redirected connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Refusal {
    /// The destination is a VIP or a cluster IP without a listener.
    NotReachable,
    PassthroughDisabled,
    /// The mesh requires mTLS, and no inbound has the destination's address and port.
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
}

/// The HTTP routes of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct RouteTable {
    pub(crate) name: Arc<str>,
    /// The name in statistics.
    pub(crate) host: Arc<str>,
    pub(crate) routes: Vec<RoutePlan>,
    /// Applies only to mTLS connections.
    pub(crate) authorization: Option<Authorization>,
    /// Headers that only proxies exchange.
    pub(crate) remove_from_requests: &'static [&'static str],
    pub(crate) remove_from_responses: &'static [&'static str],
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
    TcpProxy {
        /// Cluster names with positive weights. Never empty.
        clusters: Vec<(Arc<str>, u32)>,
        connection: ConnectionSettings,
        /// Whether the filter logs failed connections. On an inbound, the listener does.
        logs_failures: bool,
        logs: Vec<AccessLog>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClusterPlan {
    pub(crate) name: Arc<str>,
    pub(crate) stat_name: String,
    pub(crate) discovery: Discovery,
    /// The source address of connections, if it matters.
    pub(crate) source: Option<IpAddr>,
    pub(crate) connect_timeout: Duration,
    /// `None` for a cluster that only carries TCP.
    pub(crate) http: Option<HttpPool>,
    pub(crate) tls: Option<UpstreamTls>,
    pub(crate) balancer: LoadBalancer,
    pub(crate) outliers: Option<OutlierDetection>,
    /// Whether the peers are proxies, whose loss must be noticed within seconds.
    pub(crate) probes_peers: bool,
}

/// The source of a cluster's endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Discovery {
    /// The endpoints with the cluster's name.
    Eds,
    Static(Address),
    Dns(String, u16),
    /// The address that a redirected connection was made to.
    OriginalDestination,
}

/// The HTTP connections of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct HttpPool {
    pub(crate) is_http2: bool,
    pub(crate) idle: Limit,
    pub(crate) max_duration: Limit,
    pub(crate) max_requests: Option<u32>,
}

/// mTLS to the instances of a service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct UpstreamTls {
    pub(crate) mesh: Arc<str>,
    /// The service tags of which the server must have one. Never empty.
    pub(crate) services: Vec<Arc<str>>,
    /// `None` if it would be too long, which makes other zones unreachable.
    pub(crate) sni: Option<String>,
}

/// Ejection of endpoints after connection failures. Error responses never count, because behind an
/// ingress they may come from any instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct OutlierDetection {
    pub(crate) consecutive_failures: u32,
    pub(crate) interval: Duration,
    pub(crate) base_ejection: Duration,
    pub(crate) max_ejection: Duration,
    /// Ejected endpoints receive traffic again if fewer than this percentage is healthy.
    pub(crate) panic_percent: u8,
}

/// A dead ingress delays a client by about two seconds.
const OUTLIER_DETECTION: OutlierDetection = OutlierDetection {
    consecutive_failures: 3,
    interval: Duration::from_millis(500),
    base_ejection: Duration::from_secs(5),
    max_ejection: Duration::from_secs(30),
    panic_percent: 1,
};

impl HttpPool {
    fn new(is_http2: bool, settings: &ClusterSettings) -> Self {
        Self {
            is_http2,
            idle: settings.idle,
            max_duration: settings.max_duration,
            max_requests: None,
        }
    }
}

impl ClusterPlan {
    /// Returns the cluster with which an ingress passes TLS through to instances.
    pub(super) fn passthrough(name: &Arc<str>, stat_name: &str) -> Self {
        Self {
            name: name.clone(),
            stat_name: names::stat(stat_name),
            discovery: Discovery::Eds,
            source: None,
            connect_timeout: INGRESS_CONNECT_TIMEOUT,
            http: None,
            tls: None,
            balancer: LoadBalancer::default(),
            outliers: Some(OUTLIER_DETECTION),
            probes_peers: true,
        }
    }

    /// Returns a cluster that connects to the original destination of a redirected connection.
    pub(super) fn original_destination(name: &Arc<str>) -> Self {
        Self {
            discovery: Discovery::OriginalDestination,
            connect_timeout: PASSTHROUGH_CONNECT_TIMEOUT,
            outliers: None,
            probes_peers: false,
            ..Self::passthrough(name, name)
        }
    }

    /// Returns the cluster of other proxies. They speak HTTP/2, regardless of the service's version.
    pub(super) fn service(name: &Arc<str>, settings: &ClusterSettings, is_remote: bool) -> Self {
        let max_requests = is_remote.then_some(MAX_REQUESTS_PER_CONNECTION);
        Self {
            connect_timeout: settings.connect,
            http: Some(HttpPool { max_requests, ..HttpPool::new(true, settings) }),
            ..Self::passthrough(name, name)
        }
    }

    /// Returns the cluster of a local application. Its name in statistics matches Kuma's.
    pub(super) fn application(
        address: Address,
        protocol: Protocol,
        settings: &ClusterSettings,
    ) -> Self {
        let name = names::application(address.0, address.1, protocol).into();
        Self {
            discovery: Discovery::Static(address),
            connect_timeout: settings.connect,
            http: protocol.is_http().then(|| HttpPool::new(protocol != Protocol::Http, settings)),
            outliers: None,
            probes_peers: false,
            ..Self::passthrough(&name, &format!("localhost_{}", address.1))
        }
    }

    /// Returns the cluster of an OpenTelemetry collector.
    pub(super) fn collector(host: &str, port: u16) -> Self {
        let (name, settings) = (names::collector(host, port).into(), ClusterSettings::OUTBOUND);
        let dns = |_| Discovery::Dns(host.to_owned(), port);
        Self {
            discovery: host.parse().map_or_else(dns, |ip| Discovery::Static((ip, port))),
            connect_timeout: settings.connect,
            http: Some(HttpPool { max_duration: Limit::Never, ..HttpPool::new(true, &settings) }),
            outliers: None,
            probes_peers: false,
            ..Self::passthrough(&name, &name)
        }
    }
}
