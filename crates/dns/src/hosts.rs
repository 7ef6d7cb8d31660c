//! Resolution of host names that are used as proxy addresses.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use hickory_resolver::config::{ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Resolver, TokioResolver};
use tokio::time::timeout;

use crate::forward::name_server;

/// Applies regardless of the timeouts and attempts in `/etc/resolv.conf`.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum addresses used per name.
const MAX_ADDRESSES: usize = 16;

/// The addresses of a host. Empty if the name does not exist or has no address records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAddresses {
    /// Sorted, regardless of their order in the response.
    pub ips: Vec<IpAddr>,
    /// The time for which the result may be cached.
    pub ttl: Duration,
}

/// Looks up the addresses of hosts.
#[derive(Debug, Clone)]
pub enum HostResolver {
    /// Uses the current `/etc/hosts` and `/etc/resolv.conf`.
    System,
    /// Uses only these name servers.
    Servers(Vec<SocketAddr>),
    /// Uses only these name servers and search domains.
    Configured(Box<ResolverConfig>),
}

/// A lookup that produced neither a positive nor a negative answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LookupError {
    #[error("lookup timed out after {} s", QUERY_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Resolver(#[from] NetError),
}

impl HostResolver {
    /// Returns a resolver for each server in `/etc/resolv.conf`, in its order. [`Self::System`] prefers the quickest
    /// server instead, although a later one may not know the same names.
    pub(crate) fn each_system_server() -> Result<Vec<Self>, LookupError> {
        let (system, _options) = read_system_conf()?;
        let mut resolvers = Vec::new();
        for server in &system.name_servers {
            let mut config = system.clone();
            config.name_servers = vec![server.clone()];
            resolvers.push(Self::Configured(Box::new(config)));
        }
        Ok(resolvers)
    }

    /// Returns the host's IPv4 addresses, or its IPv6 addresses if it has none.
    ///
    /// # Errors
    /// Fails on a timeout or a resolver error.
    pub async fn lookup(&self, host: &str) -> Result<HostAddresses, LookupError> {
        let resolver = self.resolver()?;
        // Query both the absolute name and the search list. Either may be intended, and they can
        // fail independently.
        let absolute = format!("{}.", host.trim_end_matches('.'));
        let mut negative = HostAddresses { ips: Vec::new(), ttl: Duration::ZERO };
        for record_type in [RecordType::A, RecordType::AAAA] {
            let (first, second) = tokio::join!(
                query(&resolver, &absolute, record_type),
                query(&resolver, host, record_type)
            );
            match (first, second) {
                (Ok(found), _) | (_, Ok(found)) if !found.ips.is_empty() => return Ok(found),
                (Err(error), _) | (_, Err(error)) => return Err(error),
                (Ok(empty), Ok(_)) => negative = empty,
            }
        }
        Ok(negative)
    }

    /// Builds a resolver per lookup, because the system files may change and callers cache results.
    fn resolver(&self) -> Result<TokioResolver, NetError> {
        let config = match self {
            Self::System => return Resolver::builder_tokio()?.build(),
            Self::Servers(servers) => {
                let servers = servers.iter().map(name_server).collect();
                ResolverConfig::from_parts(None, Vec::new(), servers)
            }
            Self::Configured(config) => ResolverConfig::clone(config),
        };
        let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.options_mut().use_hosts_file = ResolveHosts::Never;
        builder.build()
    }
}

async fn query(
    resolver: &TokioResolver,
    name: &str,
    record_type: RecordType,
) -> Result<HostAddresses, LookupError> {
    let (records, ttl) = match timeout(QUERY_TIMEOUT, resolver.lookup(name, record_type)).await {
        Err(_) => return Err(LookupError::Timeout),
        Ok(Ok(found)) => {
            let ttl = found.answers().iter().map(|record| record.ttl).min();
            (found.answers().to_vec(), ttl)
        }
        Ok(Err(NetError::Dns(DnsError::NoRecordsFound(negative))))
            if is_negative_answer(negative.response_code) =>
        {
            (Vec::new(), negative.negative_ttl)
        }
        Ok(Err(error)) => return Err(error.into()),
    };
    let mut ips: Vec<IpAddr> = records.iter().filter_map(|record| address(&record.data)).collect();
    ips.sort_unstable();
    ips.dedup();
    ips.truncate(MAX_ADDRESSES);
    Ok(HostAddresses { ips, ttl: Duration::from_secs(ttl.unwrap_or(0).into()) })
}

/// Returns whether the code means that no records exist, as opposed to a server failure.
fn is_negative_answer(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

fn address(data: &RData) -> Option<IpAddr> {
    match data {
        RData::A(ip) => Some(IpAddr::V4(ip.0)),
        RData::AAAA(ip) => Some(IpAddr::V6(ip.0)),
        _ => None,
    }
}
