//! What an inbound or outbound does, in plain values that are independent of Envoy. A plan is
//! complete without any policy: every default is here.

mod access;
mod cluster;
mod limits;
mod log;
mod proxy;
mod retry;
mod route;

use std::time::Duration;

pub use access::{Access, Caller, Client, ClientSet, Decision, SPIFFE_ID_KEY};
pub use cluster::{
    ClusterSettings, ConnectionLimits, Failover, HashPolicy, HashSource, HealthCheck, HealthProbe,
    LoadBalancer, Locality, OutlierDetection, Panic, RateDetector,
};
pub use limits::{ClientFault, Fault, MAX_FAULTS, MAX_LIMIT_RESPONSES, Rate, RequestLimit};
pub use log::{AccessLog, LogFilter, LogFormat, LogSink, LogSource, LogValue};
pub use proxy::{
    Collector, CollectorProtocol, Host, MetricsSettings, Operation, Passthrough, PassthroughMatch,
    PassthroughProtocol, Patch, PatchChange, PatchTarget, PrometheusEndpoint, ProxySettings,
    SpanTag, TlsParams, TlsVersion, Tracer, Tracing,
};
pub use retry::{
    HostSelection, RETRY_POLICY_HEADER, RateLimitedBackOff, ResetFormat, Retry, RetryRule,
    UNDELIVERED_HEADER,
};
pub use route::{
    Action, Backend, CERTIFICATE_HEADER, Forward, HeaderChanges, HeaderMatch, HeaderUpdate,
    HostRewrite, Mirror, PathMatch, PathRewrite, Redirect, RegexReplace, RequestMatch, RoutePlan,
    RuleId, TAGS_HEADER, ValueMatch,
};

use crate::GoDuration;
use crate::destination::{Destination, Protocol};

/// Kuma's defaults for outbounds. Inbounds use twice these values.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// As in Kuma.
pub const CONNECT_ATTEMPTS: u32 = 5;

/// An optional time limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Limit {
    After(Duration),
    #[default]
    Never,
}

impl Limit {
    /// Overwrites the limit with a duration from a manifest, if it has one. Zero means no limit.
    pub(crate) fn set(&mut self, duration: Option<GoDuration>) {
        if let Some(GoDuration(duration)) = duration {
            *self = if duration.is_zero() { Self::Never } else { Self::After(duration) };
        }
    }
}

/// The timeouts of an HTTP request. There are none by default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RequestTimeouts {
    /// From the end of the request to the end of the response, including retries.
    pub request: Limit,
    pub stream_idle: Limit,
    /// From the start of the request to the end of the response.
    pub stream: Limit,
}

/// The settings of the connections that a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ConnectionSettings {
    pub idle: Limit,
    /// For receiving all headers of a request.
    pub request_headers: Limit,
    /// Attempts to connect upstream, for TCP.
    pub connect_attempts: u32,
}

impl ConnectionSettings {
    /// Returns the defaults. TCP has no idle timeout.
    fn new(is_http: bool, idle: Duration) -> Self {
        let idle = if is_http { Limit::After(idle) } else { Limit::Never };
        Self { idle, request_headers: Limit::Never, connect_attempts: CONNECT_ATTEMPTS }
    }
}

/// Traffic from other proxies to the application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct InboundPlan {
    pub protocol: Protocol,
    pub connection: ConnectionSettings,
    pub cluster: ClusterSettings,
    /// The first entry that matches the client applies. The last one matches all.
    pub timeouts: Vec<(Client, RequestTimeouts)>,
    pub retries: Vec<RetryRule>,
    /// The faults of all matching entries are injected.
    pub faults: Vec<ClientFault>,
    /// The faults of the first matching entry are injected as well.
    pub faults_by_client: Vec<(Client, Vec<Fault>)>,
    /// The first entry that matches the client applies. `None` exempts it.
    pub request_limits: Vec<(Client, Option<RequestLimit>)>,
    pub connection_limit: Option<Rate>,
    /// Whether to accept plaintext in a mesh with mTLS, if a policy decides that.
    pub is_permissive: Option<bool>,
    pub access: Access,
    pub logs: Vec<AccessLog>,
}

impl InboundPlan {
    /// Estimates the matchers in its routes. There is one route for each pair of a client with faults and a
    /// client with timeouts.
    pub fn route_matchers(&self) -> usize {
        const MATCHERS_PER_ROUTE: usize = 16;

        let common: usize = self.faults.iter().map(|(client, _)| client.matchers()).sum();
        let of_faults = self.faults_by_client.iter().map(|(client, _)| client.matchers()).max();
        let of_timeouts = self.timeouts.iter().map(|(client, _)| client.matchers()).max();
        let per_route =
            MATCHERS_PER_ROUTE + common + of_faults.unwrap_or(0) + of_timeouts.unwrap_or(0);
        (1 + self.faults_by_client.len()) * self.timeouts.len() * per_route
    }

    /// Returns the matchers in its rate limits. Each client's repeats the earlier clients.
    pub fn limit_matchers(&self) -> usize {
        let limits = self.request_limits.iter().rev().enumerate();
        limits.map(|(later, (client, _))| client.matchers() * (1 + later)).sum()
    }

    /// Returns the plan of an inbound that no policy selects.
    pub fn new(protocol: Protocol) -> Self {
        let connection = ConnectionSettings::new(protocol.is_http(), 2 * IDLE_TIMEOUT);
        let (connect, idle) = (2 * CONNECT_TIMEOUT, connection.idle);
        Self {
            protocol,
            connection,
            cluster: ClusterSettings::new(connect, idle),
            timeouts: vec![(Client::Any, RequestTimeouts::default())],
            retries: RetryRule::inbound(protocol),
            faults: Vec::new(),
            faults_by_client: Vec::new(),
            request_limits: Vec::new(),
            connection_limit: None,
            is_permissive: None,
            access: Access::default(),
            logs: Vec::new(),
        }
    }
}

/// Traffic from the application to a destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboundPlan {
    /// What the application calls, before any route applies.
    pub destination: Destination,
    /// `None` while no backend has an instance.
    pub protocol: Option<Protocol>,
    /// The backends of TCP connections, and of requests that no rule matches. Never empty.
    pub backends: Vec<Backend>,
    /// The first route that matches a request applies. The last one matches all.
    pub routes: Vec<RoutePlan>,
    pub balancer: LoadBalancer,
    pub connection: ConnectionSettings,
    pub logs: Vec<AccessLog>,
}

impl OutboundPlan {
    pub(crate) fn new(destination: &Destination) -> Self {
        Self {
            destination: destination.clone(),
            protocol: None,
            backends: vec![Backend { destination: Some(destination.clone()), weight: 1 }],
            routes: Vec::new(),
            balancer: LoadBalancer::default(),
            connection: ConnectionSettings::new(false, IDLE_TIMEOUT),
            logs: Vec::new(),
        }
    }

    pub fn is_http(&self) -> bool {
        self.protocol.is_some_and(Protocol::is_http)
    }

    /// Completes the routes. Unless a route policy chose the protocol, it is the least specific one
    /// of the `backends` that have instances.
    pub(crate) fn finish_routes(&mut self, protocol_of: impl Fn(&str) -> Option<Protocol>) {
        let backends = self.backends.iter().filter_map(|backend| backend.destination.as_ref());
        let common = backends.filter_map(|backend| protocol_of(&backend.service)).min();
        self.protocol = self.protocol.or(common);
        self.connection = ConnectionSettings::new(self.is_http(), IDLE_TIMEOUT);
        if self.routes.iter().any(RoutePlan::depends_on_path) {
            self.routes.insert(0, RoutePlan::reject_dot_segments());
        }
        if self.routes.last().is_none_or(|route| route.matches != RequestMatch::default()) {
            let action = Action::Forward(Forward::new(self.backends.clone()));
            self.routes.push(RoutePlan::new(RequestMatch::default(), action));
        }
    }

    /// Moves the access logs of routes to the outbound, each with a filter for its requests.
    pub(crate) fn finish_logs(&mut self) {
        let common = self.logs.clone();
        let own =
            self.routes.iter().filter(|route| route.logs.as_ref().is_some_and(|l| *l != common));
        let (mut names, mut by_log) = (Vec::new(), Vec::<(AccessLog, Vec<String>)>::new());
        for (name, logs) in own.filter_map(|route| Some((route.name()?, route.logs.as_ref()?))) {
            if names.contains(&name) {
                continue;
            }
            for log in logs {
                match by_log.iter_mut().find(|(known, _)| known == log) {
                    Some((_, routes)) => routes.push(name.clone()),
                    None => by_log.push((log.clone(), vec![name.clone()])),
                }
            }
            names.push(name);
        }
        self.routes.iter_mut().for_each(|route| route.logs = None);
        if names.is_empty() {
            return;
        }
        // The filters are part of the listener, which must not change when routes are reordered.
        names.sort();
        self.logs.iter_mut().for_each(|log| log.filter = LogFilter::OtherRoutes(names.clone()));
        self.logs.extend(by_log.into_iter().map(|(log, mut routes)| {
            routes.sort();
            AccessLog { filter: LogFilter::Routes(routes), ..log }
        }));
    }

    /// Returns every destination that receives traffic from this outbound, possibly more than once.
    pub fn destinations(&self) -> impl Iterator<Item = &Destination> {
        // A listener without a protocol may still be running as TCP.
        let tcp = self.backends.iter().filter(|_| !self.is_http());
        let tcp = tcp.filter_map(|backend| backend.destination.as_ref());
        let routes = self.routes.iter().filter(|_| self.protocol != Some(Protocol::Tcp));
        tcp.chain(routes.flat_map(RoutePlan::destinations))
    }
}
