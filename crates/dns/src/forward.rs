//! Forwarding of queries outside `.mesh` to upstream name servers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Resolver, TokioResolver};
use tokio::time::timeout;

use crate::limiter::{Limiter, Permit};

/// Timeout for one attempt on one upstream server.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
const RETRIES: usize = 1;

/// Below glibc's default 5 s retry timeout, so that clients get `SERVFAIL` and retries do not pile
/// up.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// Cached responses take a few hundred bytes each and expire with their TTL.
const CACHE_SIZE: u64 = 4_096;

/// Maximum concurrent forwarded queries, of which one client may use a quarter. Further queries get
/// `SERVFAIL` immediately. With the 4 s timeout, a dead upstream still admits 128 queries per
/// second. `.mesh` queries never wait and are not limited.
pub const MAX_FORWARDS: usize = 512;

/// A caching client for upstream name servers.
#[derive(Clone)]
pub struct Forwarder {
    resolver: TokioResolver,
    limiter: Arc<Limiter>,
}

/// No usable upstream name server was found.
#[derive(Debug, thiserror::Error)]
pub enum ForwarderError {
    #[error("failed to read /etc/resolv.conf: {0}")]
    Unreadable(String),
    #[error("/etc/resolv.conf lists no name server other than this one ({0})")]
    OnlySelf(SocketAddr),
    #[error("invalid name server configuration: {0}")]
    Unusable(String),
}

/// The response of an upstream name server.
#[derive(Debug, Default)]
pub(crate) struct UpstreamResponse {
    pub(crate) code: ResponseCode,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
}

/// Configures a name server for UDP with TCP fallback.
pub(crate) fn name_server(address: &SocketAddr) -> NameServerConfig {
    let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    connections.iter_mut().for_each(|connection| connection.port = address.port());
    NameServerConfig::new(address.ip(), true, connections)
}

impl Forwarder {
    /// Creates a forwarder for the servers in `/etc/resolv.conf`, excluding `own_address`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or lists no other server.
    pub fn system(own_address: SocketAddr) -> Result<Self, ForwarderError> {
        let config =
            read_system_conf().map_err(|error| ForwarderError::Unreadable(error.to_string()))?;
        let mut name_servers = config.0.name_servers;
        for server in &mut name_servers {
            let address = server.ip;
            server
                .connections
                .retain(|connection| SocketAddr::new(address, connection.port) != own_address);
        }
        name_servers.retain(|server| !server.connections.is_empty());
        if name_servers.is_empty() {
            return Err(ForwarderError::OnlySelf(own_address));
        }
        Self::from_configs(name_servers)
    }

    /// Creates a forwarder for `servers`, using UDP with TCP fallback.
    ///
    /// # Errors
    /// Fails if the resolver cannot be built.
    pub fn new(servers: &[SocketAddr]) -> Result<Self, ForwarderError> {
        Self::from_configs(servers.iter().map(name_server).collect())
    }

    fn from_configs(name_servers: Vec<NameServerConfig>) -> Result<Self, ForwarderError> {
        let config = ResolverConfig::from_parts(None, Vec::new(), name_servers);
        let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
        let options = builder.options_mut();
        options.timeout = ATTEMPT_TIMEOUT;
        options.attempts = RETRIES;
        options.cache_size = CACHE_SIZE;
        options.ndots = 0;
        // Clients run on other machines, so this host's hosts file does not apply.
        options.use_hosts_file = ResolveHosts::Never;
        let resolver = builder.build();
        let resolver = resolver.map_err(|error| ForwarderError::Unusable(error.to_string()))?;
        Ok(Self { resolver, limiter: Limiter::new(MAX_FORWARDS) })
    }

    /// Overrides [`MAX_FORWARDS`].
    #[must_use]
    pub fn max_forwards(mut self, max: usize) -> Self {
        self.limiter = Limiter::new(max);
        self
    }

    /// Acquires a permit for one query, or returns `None` if a limit is reached.
    pub(crate) fn try_acquire(&self, client: IpAddr) -> Option<Permit> {
        self.limiter.try_acquire(client)
    }

    /// Looks up a fully qualified name. Returns `None` on failure or timeout.
    pub(crate) async fn lookup(
        &self,
        name: Name,
        record_type: RecordType,
    ) -> Option<UpstreamResponse> {
        match timeout(LOOKUP_TIMEOUT, self.resolver.lookup(name.clone(), record_type)).await {
            Ok(Ok(lookup)) => Some(UpstreamResponse {
                code: lookup.message().metadata.response_code,
                answers: lookup.answers().to_vec(),
                authorities: Vec::new(),
            }),
            Ok(Err(NetError::Dns(DnsError::NoRecordsFound(negative)))) => Some(UpstreamResponse {
                code: negative.response_code,
                answers: Vec::new(),
                authorities: negative
                    .soa
                    .map(|soa| soa.into_record_of_rdata())
                    .into_iter()
                    .collect(),
            }),
            Ok(Err(error)) => {
                tracing::debug!(%name, %record_type, %error, "forwarding failed");
                None
            }
            Err(_) => {
                tracing::debug!(%name, %record_type, "forwarding timed out");
                None
            }
        }
    }
}
