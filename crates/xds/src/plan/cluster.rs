//! The plans of clusters. Each is the whole input of its encoder, and its cache key.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::Dataplane;
use higuma_policy::kinds::{MESH_RETRY, MESH_TIMEOUT, RETRY, TIMEOUT};
use higuma_policy::plan::{
    ClusterSettings, Collector, CollectorProtocol, ConnectionLimits, HealthCheck, HealthProbe,
    Host, Limit, LoadBalancer, Locality, OutlierDetection, Panic, PassthroughMatch,
    PassthroughProtocol, TlsParams,
};
use higuma_policy::{Protocol, Selection};

use super::{Address, Server};
use crate::names;
use crate::proxy::Proxy;
use crate::world::{
    EndpointChoice, Endpoints, Preference, Service, ServiceFacts, Subset, UnmeshedUse,
};

/// How many clusters it takes to use all connections of an ingress or an egress. This also ends a forwarding loop.
const CONNECTION_SHARES: u32 = 4;

/// Connect timeout from the zone ingress to an instance. The ingress must try another instance before the caller times
/// out, or the caller would eject the whole zone. A slower connection has lost a packet, and would take over a second.
const INGRESS_CONNECT_TIMEOUT: Duration = Duration::from_millis(750);
/// Connect timeout of a [timer](ClusterPlan::timer).
const TIMER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A server can receive a request for this long after its client has given up.
const PASSTHROUGH_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Connect timeout of each attempt at a passthrough name that the proxy resolves. No policy can change it, and a failure
/// counts only while its client still waits. It leaves time for one repeated SYN.
const NAMED_SERVER_CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Connections to a service in other zones are replaced after this many requests, because an ingress
/// balances connections. Each handshake costs about two milliseconds of CPU time.
const MAX_REQUESTS_PER_CONNECTION: u32 = 100;
/// Envoy keeps a client's own connections after that client has disconnected, so they must expire soon.
const PER_CLIENT_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time that the agent has for one export of metrics.
const TIMER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClusterPlan {
    pub(crate) name: Arc<str>,
    pub(crate) stat_name: String,
    /// At an ingress or an egress, the mesh that its connections are charged to.
    pub(crate) mesh: Option<Arc<str>>,
    pub(crate) discovery: Discovery,
    /// The source address of connections, if it matters.
    pub(crate) source: Option<IpAddr>,
    /// The `SO_PRIORITY` of connections, by which the host's rules recognize them.
    pub(crate) socket_priority: Option<u8>,
    pub(crate) connect_timeout: Duration,
    /// `None` for a cluster that only carries TCP.
    pub(crate) http: Option<HttpPool>,
    pub(crate) tls: Option<UpstreamTls>,
    pub(crate) balancer: LoadBalancer,
    pub(crate) locality: Option<Arc<Locality>>,
    pub(crate) limits: ConnectionLimits,
    pub(crate) outliers: Option<OutlierDetection>,
    pub(crate) health_check: Option<Arc<HealthCheck>>,
    /// The host name that callers use, if it is known. Health checks of an IP address send it.
    pub(crate) called_as: Option<String>,
    /// Whether outlier detection must ignore timeouts, which its listeners then report as successful responses.
    pub(crate) hides_timeouts: bool,
    pub(crate) panic: Option<Panic>,
    /// Whether the peers are proxies, whose loss must be noticed within seconds.
    pub(crate) probes_peers: bool,
    /// Whether its connections replace the application's own, and so must outlast the same network outages.
    pub(crate) is_passthrough: bool,
    /// Whether its endpoints can include unmeshed ones, to which `tls` does not apply.
    pub(crate) includes_unmeshed: bool,
}

/// The source of a cluster's endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Discovery {
    /// The endpoints with the cluster's name.
    Eds,
    Static(Address),
    Servers(Vec<Server>),
    /// The address that a redirected connection was made to.
    OriginalDestination,
    /// The internal listener with the cluster's name.
    InternalListener,
    /// The host name and port that a connection's filter chain selects.
    HostName(super::AddressFilter),
}

/// The HTTP version of a cluster's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum HttpVersion {
    Http1,
    Http2,
    /// Each request keeps the version of its client. The endpoints accept both.
    Downstream,
}

impl HttpVersion {
    /// Returns the version that the servers of a protocol speak, unless it is not HTTP.
    pub(super) fn of(protocol: Protocol) -> Option<Self> {
        match protocol {
            Protocol::Http => Some(Self::Http1),
            Protocol::Http2 | Protocol::Grpc => Some(Self::Http2),
            Protocol::Tcp => None,
        }
    }
}

/// The HTTP connections of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct HttpPool {
    pub(crate) version: HttpVersion,
    pub(crate) idle: Limit,
    pub(crate) max_duration: Limit,
    pub(crate) max_requests: Option<u32>,
    /// How long one request can last, whatever its route says.
    pub(crate) max_request_duration: Limit,
    /// Whether each of the clients' connections has its own connections to the server.
    pub(crate) is_per_client: bool,
    /// What a connection queues before its requests have to wait, if that differs from the usual limit.
    pub(crate) buffer_bytes: Option<u32>,
}

/// The limits of the requests that one proxy mirrors to one destination. No client waits for them, or cancels them.
#[derive(Clone, Copy)]
pub(super) struct MirrorLimits {
    requests: u32,
    duration: Limit,
    /// The original requests wait too once this is full.
    buffer_bytes: Option<u32>,
}

impl MirrorLimits {
    pub(super) const DEFAULT: Self =
        Self { requests: 128, duration: Limit::Never, buffer_bytes: Some(32 << 20) };
    /// In another owner's proxy. Each request can hold its whole body, and lets the server keep the proxy busy.
    pub(super) const PRODUCER: Self =
        Self { requests: 8, duration: Limit::After(Duration::from_secs(10)), buffer_bytes: None };
    pub(super) const DENIED: Self = Self { requests: 0, ..Self::DEFAULT };
}

/// mTLS to the instances of a service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct UpstreamTls {
    pub(crate) mesh: Arc<str>,
    /// The service tags of which the server must have one. If empty, it can have any in the mesh.
    pub(crate) services: Vec<Arc<str>>,
    /// `None` if it would be too long, which makes other zones unreachable.
    pub(crate) sni: Option<String>,
    /// The zone of a MeshService that is called through an egress. See [`ZonalSni`](crate::names::ZonalSni).
    pub(crate) zone: Option<Arc<str>>,
    pub(crate) params: Option<Arc<TlsParams>>,
}

impl HttpPool {
    pub(super) fn new(version: HttpVersion, settings: &ClusterSettings) -> Self {
        Self {
            version,
            idle: settings.idle,
            max_duration: settings.max_duration,
            max_requests: None,
            max_request_duration: Limit::Never,
            is_per_client: false,
            buffer_bytes: None,
        }
    }

    /// Returns whether its endpoints accept HTTP/2.
    pub(crate) fn accepts_http2(&self) -> bool {
        self.version != HttpVersion::Http1
    }

    /// Gives each client its own connections, as it would have without a proxy.
    fn separate_clients(&mut self) {
        self.is_per_client = true;
        self.idle = match self.idle {
            Limit::After(idle) => Limit::After(idle.min(PER_CLIENT_IDLE_TIMEOUT)),
            Limit::Never => Limit::After(PER_CLIENT_IDLE_TIMEOUT),
        };
    }
}

fn at_most(limit: Option<u32>, max: u32) -> Option<u32> {
    limit.filter(|limit| *limit < max).or(Some(max))
}

impl ClusterPlan {
    pub(crate) fn uses_eds(&self) -> bool {
        self.discovery == Discovery::Eds
    }

    pub(super) fn new(name: &Arc<str>, discovery: Discovery, settings: &ClusterSettings) -> Self {
        Self {
            name: name.clone(),
            stat_name: names::stat(name),
            probes_peers: discovery == Discovery::Eds,
            is_passthrough: false,
            includes_unmeshed: false,
            discovery,
            mesh: None,
            source: None,
            socket_priority: None,
            connect_timeout: settings.connect,
            http: None,
            tls: None,
            balancer: LoadBalancer::default(),
            locality: settings.locality.clone(),
            limits: settings.limits,
            outliers: settings.outliers,
            health_check: settings.health_check.clone(),
            called_as: None,
            hides_timeouts: false,
            panic: settings.panic.or_else(|| settings.outliers.map(|_| Panic::LAST_RESORT)),
        }
    }

    /// Returns the cluster with which an ingress passes TLS through to instances.
    pub(super) fn passthrough(name: &Arc<str>, stat_name: &str) -> Self {
        let cluster = Self::new(name, Discovery::Eds, &ClusterSettings::OUTBOUND);
        Self {
            stat_name: names::stat(stat_name),
            connect_timeout: INGRESS_CONNECT_TIMEOUT,
            ..cluster
        }
    }

    /// Limits the cluster to its share of the connections of an ingress or an egress.
    pub(super) fn with_share_of(mut self, proxy: &Proxy) -> Self {
        if let Some(total) = proxy.max_connections {
            self.limits.connections =
                at_most(self.limits.connections, total.div_ceil(CONNECTION_SHARES));
        }
        self
    }

    /// Returns the cluster for the requests that are mirrored to the same endpoints.
    pub(super) fn for_mirror(&self, max: MirrorLimits) -> Self {
        let mut mirror = Self { name: names::mirror(&self.name).into(), ..self.clone() };
        let limits = &mut mirror.limits;
        for limit in [&mut limits.connections, &mut limits.pending, &mut limits.requests] {
            *limit = at_most(*limit, max.requests);
        }
        if let Some(http) = &mut mirror.http {
            http.max_request_duration = max.duration;
            http.buffer_bytes = max.buffer_bytes;
        }
        mirror
    }

    /// Returns the cluster's endpoints, as `client` prefers them.
    pub(crate) fn endpoints(
        &self,
        service: &Service,
        subset: &Subset,
        client: &Dataplane,
    ) -> Arc<Endpoints> {
        let choice = EndpointChoice {
            preference: self.preference(client),
            unmeshed: self.unmeshed_use(),
            needs_healthy_endpoint: self
                .panic
                .is_some_and(|panic| panic.fails || panic.threshold == 0),
        };
        let mut endpoints = subset.endpoints_for(service, choice);
        if service.facts.has_session_affinity && self.balancer == LoadBalancer::default() {
            endpoints = endpoints.pinned_for(&client.networking.address);
        }
        if names::is_mirror(&self.name) { endpoints.for_mirror() } else { endpoints }
    }

    /// Health checks use HTTP/1.1, because an HTTP/2 server could answer with gigabytes of compressed
    /// headers. A proxy accepts both versions, but an unmeshed HTTP/2 server would fail every check.
    fn unmeshed_use(&self) -> UnmeshedUse {
        if !self.includes_unmeshed {
            return UnmeshedUse::Omit;
        }

        let probe = self.health_check.as_ref().map(|check| &check.probe);
        let has_http_check =
            matches!(probe, Some(HealthProbe::Http { .. } | HealthProbe::Grpc { .. }));
        let speaks_http2 = self.http.is_some_and(|pool| pool.accepts_http2());
        if has_http_check && speaks_http2 { UnmeshedUse::CallUnchecked } else { UnmeshedUse::Call }
    }

    /// Returns a cluster that connects to the original destination of a redirected connection.
    pub(super) fn original_destination(name: &Arc<str>) -> Self {
        let settings = ClusterSettings::new(PASSTHROUGH_CONNECT_TIMEOUT, Limit::Never);
        Self { is_passthrough: true, ..Self::new(name, Discovery::OriginalDestination, &settings) }
    }

    /// Returns the cluster for an allowed destination outside the mesh. The proxy resolves an exact name
    /// itself, so that a client cannot claim that name for another address.
    pub(super) fn outside(
        PassthroughMatch { host, port, protocol }: &PassthroughMatch,
        proxy: &Proxy,
    ) -> Self {
        let version = match protocol {
            PassthroughProtocol::Http => Some(HttpVersion::Http1),
            _ if protocol.is_http() => Some(HttpVersion::Http2),
            _ => None,
        };
        let name = match version {
            None => "meshpassthrough:tcp",
            Some(HttpVersion::Http1) => "meshpassthrough:http",
            Some(_) => "meshpassthrough:http2",
        };
        let mut cluster = match (host, port) {
            (Host::Name(host), Some(port)) if !host.starts_with('*') => {
                let cluster = Self::original_destination(&format!("{name}:{host}:{port}").into());
                let server = Server {
                    host: host.clone(),
                    port: *port,
                    priority: 0,
                    tls: None,
                    roots: None,
                    filtered_name: proxy.host.filtered_name(host, proxy.key.mesh()),
                };
                // The client would have skipped an address of that name that is down.
                Self {
                    discovery: Discovery::Servers(vec![server]),
                    connect_timeout: NAMED_SERVER_CONNECT_TIMEOUT,
                    outliers: ClusterSettings::OUTBOUND.outliers,
                    panic: Some(Panic::LAST_RESORT),
                    ..cluster
                }
            }
            _ => Self::original_destination(&name.into()),
        };
        let settings =
            ClusterSettings::new(cluster.connect_timeout, ClusterSettings::OUTBOUND.idle);
        cluster.http = version.map(|version| HttpPool::new(version, &settings));
        // All clients share an HTTP/2 connection, and their own pings do not test it.
        cluster.is_passthrough = version != Some(HttpVersion::Http2);
        cluster
    }

    /// Returns the cluster of other proxies. They speak HTTP/2, regardless of the service's version.
    pub(super) fn service(name: &Arc<str>, settings: &ClusterSettings, is_remote: bool) -> Self {
        let max_requests = is_remote.then_some(MAX_REQUESTS_PER_CONNECTION);
        let http = Some(HttpPool { max_requests, ..HttpPool::new(HttpVersion::Http2, settings) });
        Self { http, ..Self::new(name, Discovery::Eds, settings) }
    }

    /// Adds the unmeshed endpoints of a service. They speak only its own HTTP version, which proxies accept too.
    pub(super) fn include_unmeshed(&mut self, facts: &ServiceFacts) {
        self.includes_unmeshed = true;

        // Checks and calls to a cluster IP reach one of its pods, whose failure must not cut off the others.
        let has_cluster_ip = facts.unmeshed.iter().any(|address| address.is_endpoint);
        if has_cluster_ip && self.panic.is_some() {
            self.panic = Some(Panic::LAST_RESORT);
        }

        let Some(http) = &mut self.http else { return };
        http.version = facts.protocol.and_then(HttpVersion::of).unwrap_or(HttpVersion::Http1);
        // A load balancer of connections must choose again for each client.
        if has_cluster_ip {
            http.separate_clients();
        }
    }

    /// Keeps the default outlier detection from counting a gRPC server's statuses, where that is possible. Envoy can
    /// ignore either those or the timeouts that `policies` may set, but not both.
    pub(super) fn ignore_grpc_statuses(&mut self, policies: &Selection) {
        const KINDS: [&str; 4] = [MESH_TIMEOUT.name, MESH_RETRY.name, TIMEOUT.name, RETRY.name];

        if self.outliers != Some(OutlierDetection::CONNECTION_FAILURES) {
            return;
        }

        let has_timeouts = policies.policies().any(|policy| KINDS.contains(&policy.name().kind));
        if !has_timeouts {
            self.hides_timeouts = false;
        } else if self.health_check.is_some() {
            // The check finds failed instances, and its panic settings could turn a wrong ejection into an outage.
            self.outliers = None;
        }
    }

    /// Lifts the limit on HTTP/2 connections to other proxies. One for each instance is always allowed and carries all
    /// requests, so the limit would count only the replaced ones that still have streams, and then block every call.
    pub(super) fn allow_replaced_connections(&mut self) {
        if self.uses_eds() && self.http.is_some_and(|pool| pool.accepts_http2()) {
            self.limits.connections = None;
        }
    }

    /// Prepares the cluster of a TCP service for the connections that drain after it has stopped being HTTP. Its
    /// applications get their requests as they are sent.
    pub(super) fn keep_http_version(&mut self) {
        if let Some(pool) = &mut self.http
            && pool.accepts_http2()
        {
            pool.version = HttpVersion::Downstream;
        }
    }

    /// Returns the cluster of a local application. Its name in statistics matches Kuma's.
    pub(super) fn application(
        address: Address,
        protocol: Protocol,
        settings: &ClusterSettings,
    ) -> Self {
        let name = names::application(address.0, address.1, protocol).into();
        let mut http = HttpVersion::of(protocol).map(|version| HttpPool::new(version, settings));
        // A server may answer one bad request by closing its connection, which ends all other streams.
        if let Some(pool) = http.as_mut().filter(|pool| pool.accepts_http2()) {
            pool.separate_clients();
        }

        Self {
            stat_name: format!("localhost_{}", address.1),
            http,
            ..Self::new(&name, Discovery::Static(address), settings)
        }
    }

    /// Returns the cluster of a collector of traces, logs or metrics.
    pub(super) fn collector(collector: &Collector, server: Server) -> Self {
        let settings =
            ClusterSettings::new(ClusterSettings::OUTBOUND.connect, ClusterSettings::OUTBOUND.idle);
        let version = match collector.protocol {
            CollectorProtocol::Grpc => HttpVersion::Http2,
            _ => HttpVersion::Http1,
        };
        let http = Some(HttpPool::new(version, &settings));
        let (name, discovery) =
            (names::collector(collector).into(), Discovery::Servers(vec![server]));
        Self { http, ..Self::new(&name, discovery, &settings) }
    }

    /// Returns a cluster that gets no traffic, but sends `probe` to a local server at each interval.
    pub(super) fn timer(
        name: &Arc<str>,
        address: Address,
        probe: HealthProbe,
        interval: Duration,
    ) -> Self {
        let check = HealthCheck {
            probe,
            interval,
            idle_interval: interval,
            timeout: TIMER_TIMEOUT,
            initial_jitter: None,
            jitter: None,
            jitter_percent: 0,
            unhealthy_threshold: 1,
            healthy_threshold: 1,
            reuses_connection: true,
            log_path: None,
            logs_all_failures: false,
        };
        let settings = ClusterSettings::new(TIMER_CONNECT_TIMEOUT, Limit::Never);
        Self {
            health_check: Some(Arc::new(check)),
            ..Self::new(name, Discovery::Static(address), &settings)
        }
    }

    /// Returns what decides the order of the cluster's endpoints for one client.
    pub(crate) fn preference(
        &self,
        Dataplane { networking, .. }: &Dataplane,
    ) -> Option<Preference> {
        let locality = self.locality.clone()?;
        let own = networking
            .inbound
            .iter()
            .map(|it| &it.tags)
            .chain(networking.gateway.iter().map(|it| &it.tags));
        let values = locality
            .affinity
            .iter()
            .map(|(key, _)| own.clone().find_map(|tags| tags.get(key)).cloned());
        Some(Preference { values: values.collect(), locality })
    }
}
