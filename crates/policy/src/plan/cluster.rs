//! Connections to a service or an application, and the choice of an instance.

use std::sync::Arc;
use std::time::Duration;

use super::{CONNECT_TIMEOUT, HeaderUpdate, IDLE_TIMEOUT, Limit};

/// Connections between proxies are replaced after this time. An ingress balances connections, not
/// requests, so a new instance would get no traffic from a long-lived connection.
const MAX_CONNECTION_DURATION: Duration = Duration::from_secs(10);

/// The settings of the connections to a service or an application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClusterSettings {
    pub connect: Duration,
    /// For HTTP.
    pub idle: Limit,
    /// For HTTP. Requests in flight finish first.
    pub max_duration: Limit,
    pub limits: ConnectionLimits,
    pub outliers: Option<OutlierDetection>,
    pub health_check: Option<Arc<HealthCheck>>,
    /// `None` while no policy removes instances.
    pub panic: Option<Panic>,
    pub balancer: Option<LoadBalancer>,
    /// `None` leaves the choice of zones to the Mesh.
    pub locality: Option<Arc<Locality>>,
}

impl ClusterSettings {
    /// The defaults for connections to other proxies.
    pub const OUTBOUND: Self = {
        let mut settings = Self::new(CONNECT_TIMEOUT, Limit::After(IDLE_TIMEOUT));
        settings.max_duration = Limit::After(MAX_CONNECTION_DURATION);
        settings.outliers = Some(OutlierDetection::CONNECTION_FAILURES);
        settings
    };

    pub const fn new(connect: Duration, idle: Limit) -> Self {
        Self {
            connect,
            idle,
            max_duration: Limit::Never,
            limits: ConnectionLimits {
                connections: None,
                pools: None,
                pending: None,
                retries: None,
                requests: None,
            },
            outliers: None,
            health_check: None,
            panic: None,
            balancer: None,
            locality: None,
        }
    }
}

/// Upper bounds for one proxy's concurrent use of a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct ConnectionLimits {
    pub connections: Option<u32>,
    pub pools: Option<u32>,
    pub pending: Option<u32>,
    pub retries: Option<u32>,
    pub requests: Option<u32>,
}

/// Ejection of endpoints that fail. A detector that is `None` is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OutlierDetection {
    pub interval: Duration,
    pub base_ejection: Duration,
    pub max_ejection: Duration,
    pub max_percent: u32,
    /// Whether one endpoint may be ejected even if that exceeds `max_percent`.
    pub always_ejects_one: bool,
    /// Whether connection failures count only for `local_failures`.
    pub splits_errors: bool,
    /// Numbers of consecutive failures.
    pub total_failures: Option<u32>,
    pub gateway_failures: Option<u32>,
    pub local_failures: Option<u32>,
    /// The threshold is in thousandths of a standard deviation.
    pub success_rate: Option<RateDetector>,
    /// The threshold is in percent.
    pub failure_percentage: Option<RateDetector>,
}

impl OutlierDetection {
    /// The default between proxies. Error responses never count, because behind an ingress they may come
    /// from any instance. A dead ingress delays a client by about two seconds.
    pub const CONNECTION_FAILURES: Self = Self {
        // Envoy shortens a host's next ejection for each interval in which it is not ejected. The
        // interval must therefore outlast a connect timeout, or a host that drops packets would
        // return every five seconds.
        interval: CONNECT_TIMEOUT.saturating_add(Duration::from_secs(2)),
        base_ejection: Duration::from_secs(5),
        max_ejection: Duration::from_secs(30),
        max_percent: 100,
        always_ejects_one: true,
        splits_errors: true,
        total_failures: None,
        gateway_failures: None,
        local_failures: Some(3),
        success_rate: None,
        failure_percentage: None,
    };
}

/// A detector that compares the requests of one interval with a threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RateDetector {
    pub min_hosts: u32,
    pub min_requests: u32,
    pub threshold: u32,
}

/// What happens if too few endpoints are healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Panic {
    /// The required share of healthy endpoints, in parts per million.
    pub threshold: u32,
    /// Whether requests fail, instead of going to all endpoints.
    pub fails: bool,
}

impl Panic {
    /// The default between proxies: only if all are ejected.
    pub const LAST_RESORT: Self = Self { threshold: 10_000, fails: false };
}

impl Default for Panic {
    /// As in Kuma.
    fn default() -> Self {
        Self { threshold: 500_000, fails: false }
    }
}

/// An active health check of each endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HealthCheck {
    pub probe: HealthProbe,
    pub interval: Duration,
    /// The interval while the cluster has had no traffic.
    pub idle_interval: Duration,
    pub timeout: Duration,
    pub initial_jitter: Option<Duration>,
    pub jitter: Option<Duration>,
    pub jitter_percent: u32,
    pub unhealthy_threshold: u32,
    pub healthy_threshold: u32,
    pub reuses_connection: bool,
    pub log_path: Option<String>,
    pub logs_all_failures: bool,
}

/// Envoy takes no further clusters until the first checks of a new one have finished. These are the limits
/// for a check that runs in another owner's proxy.
impl HealthCheck {
    pub const MAX_SHARED_TIMEOUT: Duration = Duration::from_secs(15);
    pub const MAX_SHARED_INITIAL_JITTER: Duration = Duration::from_secs(5);
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HealthProbe {
    /// Without `statuses`, only 200 is healthy.
    Http {
        path: String,
        headers: Vec<HeaderUpdate>,
        statuses: Vec<u16>,
    },
    Tcp {
        send: Vec<u8>,
        receive: Vec<Vec<u8>>,
    },
    Grpc {
        service: String,
        authority: String,
    },
}

impl HealthProbe {
    /// The size of a request that adds one to its [`weight`](Self::weight).
    pub const BYTES_PER_CHECK: usize = 8 << 10;

    /// Returns how many ordinary checks one of these counts as: one more for each 8 KiB that its request can have.
    pub fn weight(&self) -> u64 {
        /// How much a time format can grow.
        const OPERATOR_EXPANSION: usize = 32;

        let header_bytes = |header: &HeaderUpdate| {
            let expansion = if header.value.contains('%') { OPERATOR_EXPANSION } else { 1 };
            header.name.len() + header.value.len() * expansion
        };
        let bytes = match self {
            Self::Http { path, headers, .. } => {
                path.len() + headers.iter().map(header_bytes).sum::<usize>()
            }
            Self::Tcp { send, receive } => send.len() + receive.iter().map(Vec::len).sum::<usize>(),
            Self::Grpc { service, authority } => service.len() + authority.len(),
        };
        1 + (bytes / Self::BYTES_PER_CHECK) as u64
    }
}

/// The algorithm that selects an instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum LoadBalancer {
    #[default]
    RoundRobin,
    /// The least busy of some random instances. `bias` is in thousandths.
    LeastRequest {
        choices: u32,
        bias: Option<u32>,
    },
    RingHash {
        is_murmur: bool,
        min_size: u64,
        max_size: u64,
    },
    Random,
    /// With the size of the table.
    Maglev(Option<u64>),
}

impl LoadBalancer {
    /// Envoy's default for the maximum size of a ring. It is more than a policy can specify.
    pub(crate) const DEFAULT_MAX_RING_SIZE: u64 = 8 << 20;

    /// Returns the memory of the algorithm's hash table in Envoy, for one cluster with equal weights.
    pub fn min_table_bytes(mut self) -> u64 {
        if let Self::RingHash { min_size, max_size, .. } = &mut self {
            *max_size = *min_size;
        }
        self.table_bytes()
    }

    /// Returns the memory of the largest hash table that the policy asks for, for one cluster.
    pub fn table_bytes(self) -> u64 {
        const RING_ENTRY_BYTES: u64 = 48;
        const MAGLEV_ENTRY_BYTES: u64 = 8;
        const DEFAULT_MAGLEV_SIZE: u64 = 65_537;

        match self {
            Self::RoundRobin | Self::LeastRequest { .. } | Self::Random => 0,
            Self::RingHash { min_size, max_size: Self::DEFAULT_MAX_RING_SIZE, .. } => {
                min_size * RING_ENTRY_BYTES
            }
            Self::RingHash { max_size, .. } => max_size * RING_ENTRY_BYTES,
            Self::Maglev(size) => size.unwrap_or(DEFAULT_MAGLEV_SIZE) * MAGLEV_ENTRY_BYTES,
        }
    }
}

/// A part of a request that selects its instance.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HashPolicy {
    pub source: HashSource,
    /// Whether later policies are skipped if this one yields a hash.
    pub is_terminal: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HashSource {
    Header(String),
    /// With a `ttl`, the proxy sets a missing cookie.
    Cookie {
        name: String,
        ttl: Option<Duration>,
        path: String,
    },
    SourceIp,
    QueryParameter(String),
    FilterState(String),
}

/// The order in which a client uses instances and zones.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Locality {
    /// Whether all zones get traffic alike. The other fields then have no effect.
    pub is_disabled: bool,
    /// Tags, each with the weight of the local instances that have the client's value. The first match
    /// counts, and the remaining instances have the weight 1.
    pub affinity: Vec<(String, u32)>,
    /// The first rule that matches a zone gives its priority. A zone without one gets no traffic.
    pub failover: Vec<Failover>,
    /// Traffic spills over once a smaller share of instances is healthy, in parts per million.
    pub threshold: u32,
}

/// The zones that some zones fail over to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Failover {
    /// Empty for all.
    pub from: Vec<String>,
    /// The only zones that match, if it is set.
    pub only: Option<Vec<String>>,
    pub except: Vec<String>,
    /// Whether later rules are ignored.
    pub is_last: bool,
}

impl Locality {
    /// Returns the priority of another zone for clients in `own`, where 0 is that of local instances.
    pub fn priority(&self, own: &str, zone: &str) -> Option<u32> {
        if self.is_disabled {
            return Some(0);
        }
        let has = |zones: &[String], zone: &str| zones.iter().any(|listed| listed == zone);
        let rules =
            self.failover.iter().filter(|rule| rule.from.is_empty() || has(&rule.from, own));
        let mut rules = rules.take_while(|rule| !rule.is_last).zip(1..);
        let matches = |rule: &Failover| {
            rule.only.as_ref().is_none_or(|only| has(only, zone)) && !has(&rule.except, zone)
        };
        rules.find(|(rule, _)| matches(rule)).map(|(_, priority)| priority)
    }
}
