//! Host names that stand for addresses of proxies, as this host resolves them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{RData, RecordType};
use hickory_resolver::config::{ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::{Resolver, TokioResolver};
use tokio::time::timeout;

use crate::forward::name_server;

/// How long one question may take, whatever `/etc/resolv.conf` says of timeouts and attempts.
const DEADLINE: Duration = Duration::from_secs(5);

/// Addresses that are taken of one name.
const MAX_ADDRESSES: usize = 16;

/// What there is for a name. Without addresses: there is no such name, or it has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAddresses {
    /// In their order, whatever that of the answer is.
    pub ips: Vec<IpAddr>,
    /// How long this may be taken for true.
    pub ttl: Duration,
}

/// Looks up the addresses of hosts.
#[derive(Debug, Clone)]
pub enum HostResolver {
    /// As `/etc/hosts` and `/etc/resolv.conf` are at that time.
    System,
    /// By these name servers alone.
    Servers(Vec<SocketAddr>),
}

/// Why nobody says whether a name has addresses.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LookupError {
    #[error("no answer within {} s", DEADLINE.as_secs())]
    Timeout,
    #[error(transparent)]
    Resolver(#[from] NetError),
}

impl HostResolver {
    /// IPv4 addresses, or IPv6 ones where there are none.
    ///
    /// # Errors
    /// Nobody says whether the name has any.
    pub async fn lookup(&self, host: &str) -> Result<HostAddresses, LookupError> {
        let resolver = self.resolver()?;
        // As it is, and with the domains of the system's search list: either may be what is meant, and
        // that one of them fails says nothing of the other.
        let absolute = format!("{}.", host.trim_end_matches('.'));
        let mut none = HostAddresses { ips: Vec::new(), ttl: Duration::ZERO };
        for record_type in [RecordType::A, RecordType::AAAA] {
            let (first, second) = tokio::join!(
                ask(&resolver, &absolute, record_type),
                ask(&resolver, host, record_type)
            );
            match (first, second) {
                (Ok(found), _) | (_, Ok(found)) if !found.ips.is_empty() => return Ok(found),
                (Err(why), _) | (_, Err(why)) => return Err(why),
                (Ok(empty), Ok(_)) => none = empty,
            }
        }
        Ok(none)
    }

    /// Made anew for each question: the system's files may have changed, and who asks keeps answers.
    fn resolver(&self) -> Result<TokioResolver, NetError> {
        let Self::Servers(servers) = self else { return Resolver::builder_tokio()?.build() };
        let servers = servers.iter().map(name_server).collect();
        let config = ResolverConfig::from_parts(None, Vec::new(), servers);
        let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.options_mut().use_hosts_file = ResolveHosts::Never;
        builder.build()
    }
}

async fn ask(
    resolver: &TokioResolver,
    name: &str,
    record_type: RecordType,
) -> Result<HostAddresses, LookupError> {
    let (records, ttl) = match timeout(DEADLINE, resolver.lookup(name, record_type)).await {
        Err(_) => return Err(LookupError::Timeout),
        Ok(Ok(found)) => {
            let ttl = found.answers().iter().map(|record| record.ttl).min();
            (found.answers().to_vec(), ttl)
        }
        Ok(Err(NetError::Dns(DnsError::NoRecordsFound(no)))) if is_no(no.response_code) => {
            (Vec::new(), no.negative_ttl)
        }
        Ok(Err(error)) => return Err(error.into()),
    };
    let mut ips: Vec<IpAddr> = records.iter().filter_map(|record| address(&record.data)).collect();
    ips.sort_unstable();
    ips.dedup();
    ips.truncate(MAX_ADDRESSES);
    Ok(HostAddresses { ips, ttl: Duration::from_secs(ttl.unwrap_or(0).into()) })
}

/// Whether a name server says that there is nothing; others fail to say anything.
fn is_no(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

fn address(data: &RData) -> Option<IpAddr> {
    match data {
        RData::A(ip) => Some(IpAddr::V4(ip.0)),
        RData::AAAA(ip) => Some(IpAddr::V6(ip.0)),
        _ => None,
    }
}
