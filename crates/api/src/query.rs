//! Queries for state that is not in the store (ADR 0102). They are encoded as JSON.
//!
//! ```text
//! REST ─► global node ─► the node with the zone's stream ─KDS─► zone leader ─► replica ─ADS─► agent
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::PolicyRef;
use crate::diagnose::Step;
use crate::insight::{Edge, Rates};
use crate::tokens::ZoneTokenRequest;

/// The type URL of ADS messages between a zone and an agent. They never reach Envoy. A query is the name
/// of a response's resource. The reply is the subscribed name of a request with the same nonce.
pub const AGENT_TYPE_URL: &str = "type.higuma.io/higuma.agent.v1.Query";
/// The node metadata key with which an agent declares that it answers queries.
pub const AGENT_QUERIES_KEY: &str = "higuma.queries";
/// Precedes the name of the mesh in a metadata key of each cluster of an egress, for its agent.
pub const CLUSTER_MESH_PREFIX: &str = "higuma.mesh/";
/// The nonce of [`AgentQuery::Traffic`], and of every report that follows.
pub const TRAFFIC_NONCE: &str = "traffic";
/// The maximum size of one traffic report, which a zone keeps in memory for each proxy.
pub const MAX_TRAFFIC_BYTES: usize = 16 << 10;
/// The longest time between the reports of a proxy that has traffic.
pub const TRAFFIC_INTERVAL: Duration = Duration::from_secs(30);

macro_rules! messages {
    ($($item:item)*) => {$(
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

/// The JSON of a query's result.
pub type Reply = Result<String, QueryError>;

pub type Tags = BTreeMap<String, String>;

messages! {
    /// A query to a zone. Each variant names its result.
    pub enum Query {
        /// [`Trace`]
        Trace(Call),
        /// [`Reception`]
        Receive(Arrival),
        /// A [`ProxyStatus`] for each of these proxies that is connected.
        Proxies(Vec<ProxyId>),
        Agent(ProxyId, AgentQuery),
        /// The [`ZoneTraffic`] of a mesh.
        Traffic(String),
        /// [`Versions`]
        Versions,
        /// A new zone token, for the named administrator of the global control plane.
        ZoneToken(ZoneTokenRequest, String),
        /// The [`ZoneHealth`] as the zone's leader sees it.
        Health,
        /// A `bool`: whether the replica that receives the query could sync from the global.
        ProbeGlobal,
        /// A `bool`: whether the global has stored the earlier changes of the zone's leader. That waits up to 5 s.
        Uploaded,
        /// The [`GlobalAccess`] of each replica, by replica ID.
        GlobalAccess,
        /// [`RetainedResources`]
        Retained,
    }

    /// A query to an agent. Each variant names its result.
    pub enum AgentQuery {
        /// A series of [`ClusterTraffic`] lists, for as long as the stream is open.
        Traffic,
        /// A string with the page, compressed with DEFLATE and encoded in Base64.
        Admin(AdminPage),
        /// [`ProbeResult`]
        Probe(Probe),
    }

    #[derive(thiserror::Error)]
    pub enum QueryError {
        #[error("the zone's control plane is not connected")]
        ZoneUnavailable,
        #[error("the proxy is not connected to its zone")]
        ProxyUnavailable,
        #[error("the query is not supported; upgrade the zone and the proxy's agent")]
        Unsupported,
        #[error("the query timed out")]
        Timeout,
        #[error("{0}")]
        Failed(String),
    }

    /// A proxy, by its name in its zone.
    #[derive(Default, Eq, PartialOrd, Ord)]
    pub struct ProxyId {
        /// The mesh of a Dataplane. It is empty for an ingress and `ZoneEgress` for an egress.
        pub scope: String,
        pub name: String,
    }

    #[derive(Copy, Eq)]
    pub enum AdminPage {
        ConfigDump { include_eds: bool },
        Stats,
        Clusters,
    }

    /// The state of a proxy's stream. Times are Unix milliseconds.
    #[derive(Default)]
    #[serde(default)]
    pub struct ProxyStatus {
        pub id: ProxyId,
        pub connected_at: i64,
        pub updated_at: i64,
        /// Numbers of xDS responses.
        pub sent: u64,
        pub acknowledged: u64,
        pub rejected: u64,
        pub agent_version: String,
        pub envoy_version: String,
        pub certificate: Option<Certificate>,
        /// Whether it runs with `--bind-outbounds`.
        pub binds_outbounds: bool,
        /// Whether Envoy has acknowledged everything that it was sent.
        pub is_current: bool,
        /// The resources that Envoy rejects, each with its error.
        pub rejections: Vec<(String, String)>,
        /// The parts of its configuration that were skipped.
        pub faults: Vec<String>,
    }

    /// A workload certificate. Times are Unix milliseconds.
    pub struct Certificate {
        pub issued_at: i64,
        pub expires_at: i64,
        /// The number of certificates issued on this stream.
        pub generation: u32,
        pub backend: String,
        pub trusted_backends: Vec<String>,
    }

    /// The problems of a zone's control plane.
    #[derive(Default)]
    #[serde(default)]
    pub struct ZoneHealth {
        /// The last error, while the zone is not connected to its global control plane.
        pub global_error: Option<String>,
        /// The reason the zone is fenced, if it is.
        pub fenced: Option<String>,
        /// Describes the changes that have not been exchanged with the global control plane in time.
        pub sync_problem: Option<String>,
        /// The error of a test write, if it failed.
        pub write_error: Option<String>,
        /// By replica ID, the reason why that replica cannot help to commit a write or to elect a leader.
        pub replica_problems: BTreeMap<u64, String>,
        /// By replica ID, the time on that replica's clock, in Unix milliseconds.
        pub replica_times: BTreeMap<u64, i64>,
        pub retained: RetainedResources,
    }

    /// The global nodes to which a zone replica can open a new connection.
    #[derive(Default)]
    #[serde(default)]
    pub struct GlobalAccess {
        /// The IDs of the nodes that responded. A node of an older release has ID 0.
        pub nodes: BTreeSet<u64>,
        /// The size of the global cluster, or 0 if it is unknown.
        pub members: u32,
        /// The error of each configured address that failed.
        pub errors: BTreeMap<String, String>,
    }

    /// Other zones' resources that a zone kept at an adoption, although the global control plane lacks
    /// them or has an older version.
    #[derive(Default)]
    pub struct RetainedResources {
        pub total: u64,
        /// Descriptions of the first few.
        pub first: Vec<String>,
    }

    /// Numbers of connected proxies by version.
    #[derive(Default)]
    pub struct Versions {
        pub agents: BTreeMap<String, usize>,
        pub envoys: BTreeMap<String, usize>,
    }

    /// The traffic of one Envoy cluster.
    pub struct ClusterTraffic {
        /// The cluster's name in statistics.
        pub cluster: String,
        /// The zones that answered.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        pub zones: BTreeSet<String>,
        pub rates: Rates,
    }

    #[derive(Default)]
    pub struct ZoneTraffic {
        pub edges: Vec<Edge>,
        /// The Dataplanes that run with `--bind-outbounds`.
        pub bind_outbounds: BTreeSet<String>,
        /// The number of connected proxies whose agents are too old to report.
        pub unreported: usize,
    }

    /// A call that an application makes.
    pub struct Call {
        pub mesh: String,
        pub proxy: String,
        /// Whether the proxy runs with `--bind-outbounds`, or `None` if only its zone knows that.
        pub binds_outbounds: Option<bool>,
        /// A service, a host name or an IP address.
        pub host: String,
        pub port: Option<u16>,
        pub method: String,
        /// With the query string.
        pub path: String,
        /// Names are lowercase.
        pub headers: Vec<(String, String)>,
    }

    /// What the calling proxy does with a [`Call`].
    #[derive(Default)]
    pub struct Trace {
        pub steps: Vec<Step>,
        /// The Envoy resources that the call passes through.
        pub resources: Vec<String>,
        pub backends: Vec<Backend>,
    }

    /// A destination that gets a share of the calls, with its most preferred endpoints.
    #[derive(Default)]
    pub struct Backend {
        pub arrival: Arrival,
        /// The route that selects it.
        pub policy: Option<PolicyRef>,
        /// The cluster's name in statistics.
        pub cluster: String,
        /// A known service with a similar name, if this one is unknown.
        pub suggestion: Option<String>,
        pub is_local: bool,
        pub zones: Vec<RemoteZone>,
        /// The egresses that the traffic to `zones` and `servers` passes through.
        pub egresses: Vec<(String, SocketAddr)>,
        /// `HOST:PORT` of each external server.
        pub servers: Vec<String>,
    }

    pub struct RemoteZone {
        pub name: String,
        pub is_offline: bool,
        pub ingresses: Vec<SocketAddr>,
        /// What its instances do according to the policies that the caller's zone has.
        pub predicted: Vec<Step>,
    }

    /// A call as it reaches a zone's instances.
    #[derive(Default)]
    pub struct Arrival {
        pub mesh: String,
        pub service: String,
        pub tags: Tags,
        /// The name of the calling service.
        pub from: String,
        /// The names in the caller's certificate.
        pub caller: BTreeSet<(String, String)>,
        pub is_tls: bool,
        pub is_http: bool,
        /// How long the caller's proxy waits for a response.
        pub timeout: Option<Duration>,
    }

    /// What a zone's instances do with an [`Arrival`].
    #[derive(Default)]
    pub struct Reception {
        pub steps: Vec<Step>,
        pub total: usize,
        /// The number that get traffic.
        pub ready: usize,
        /// Some of those that get traffic, or else of the others.
        pub instances: Vec<Instance>,
    }

    pub struct Instance {
        pub proxy: String,
        pub address: SocketAddr,
        /// The name of its inbound listener.
        pub listener: String,
        pub application: Option<Target>,
        pub limit: Option<RateLimit>,
    }

    pub struct RateLimit {
        pub count: u32,
        pub interval: Duration,
        /// Whether the proxy may have other limits, whose rejections it counts with those of this one.
        pub has_others: bool,
        pub policy: Option<PolicyRef>,
    }

    /// Connections for an agent to try.
    #[derive(Default)]
    pub struct Probe {
        pub targets: Vec<Target>,
        /// The name in statistics of a cluster whose health is wanted.
        pub cluster: Option<String>,
    }

    pub struct Target {
        /// `HOST:PORT`
        pub address: String,
        pub source: Option<IpAddr>,
        /// The protocol to verify after connecting.
        pub protocol: Option<HttpVersion>,
    }

    #[derive(Copy, Eq)]
    pub enum HttpVersion {
        Http1,
        Http2,
    }

    pub struct ProbeResult {
        /// One for each target.
        pub outcomes: Vec<ProbeOutcome>,
        /// The time since a rate limit last rejected a call.
        pub rate_limited: Option<Duration>,
        /// Whether the cluster has endpoints, and Envoy considers all of them unhealthy.
        pub is_unhealthy: bool,
    }

    #[derive(Eq)]
    pub enum ProbeOutcome {
        Reachable,
        Unreachable(String),
        WrongProtocol,
        /// The connection was accepted, but nothing was received in time.
        NoResponse,
    }
}

impl Query {
    /// Returns how long the querying node waits. Each further hop waits less than the one before.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(match self {
            Self::Agent(_, AgentQuery::Admin(_))
            | Self::ZoneToken(..)
            | Self::Health
            | Self::Uploaded
            | Self::GlobalAccess => 8,
            Self::Agent(..) | Self::ProbeGlobal => 4,
            _ => 2,
        })
    }
}

impl GlobalAccess {
    /// Returns whether a node remains after any failures that the global cluster tolerates.
    pub fn survives_failures(&self) -> bool {
        let tolerated = self.members.saturating_sub(1) / 2;
        self.nodes.len() > tolerated as usize
    }
}

impl RetainedResources {
    /// Names the resources that `zone` retains. Returns `None` if there are none.
    pub fn describe(&self, zone: &str) -> Option<String> {
        let mut names = self.first.join(", ");
        let omitted = self.total.saturating_sub(self.first.len() as u64);
        if omitted > 0 {
            names = format!("{names} and {omitted} more");
        }

        let description = format!(
            "zone {zone} retains resources that their owners have not confirmed since it adopted \
             the global control plane: {names}"
        );
        (self.total > 0).then_some(description)
    }

    /// Tells an operator how to remove the resources that `zone` retains.
    pub fn remedy(zone: &str) -> String {
        format!(
            "when all enabled zones are online, run `higuma zone adopt {zone} --prune` in the zone"
        )
    }
}

impl Target {
    pub fn tcp(address: &impl ToString) -> Self {
        Self { address: address.to_string(), source: None, protocol: None }
    }
}

/// Encodes a message.
pub fn encode(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("invariant: messages have only string keys")
}

/// Decodes a [`Reply`] from another process.
pub fn decode_reply(bytes: &[u8]) -> Reply {
    serde_json::from_slice(bytes).unwrap_or(Err(QueryError::Unsupported))
}

/// Parses the result in a [`Reply`].
///
/// # Errors
/// Returns the reply's error, or fails if the result has another type.
pub fn parse<T: serde::de::DeserializeOwned>(reply: Reply) -> Result<T, QueryError> {
    /// An empty object takes three bytes of a reply, and hundreds once decoded.
    const MAX_OBJECTS: usize = 1 << 18;

    let reply = reply?;
    if reply.matches('{').count() > MAX_OBJECTS {
        return Err(QueryError::Failed("the reply is too large".to_owned()));
    }
    serde_json::from_str(&reply).map_err(|_| QueryError::Failed("malformed reply".to_owned()))
}
