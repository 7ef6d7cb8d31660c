//! The agent's DNS proxy, to which a transparent proxy's host redirects its queries.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use higuma_dns::{DnsProxy, NameTable, QueryCounts, Resolver, Sockets};
use higuma_model::printable;
use higuma_serve::{LogRateLimiter, Metrics, Tasks};
use rustix::net::netdevice::name_to_index;
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

use crate::health::is_listening;

const DNS_PORT: u16 = 53;
const RESOLV_CONF: &str = "/etc/resolv.conf";
const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;
const HOSTS: &str = "/etc/hosts";
/// A larger file, such as a block list, is ignored.
const MAX_HOSTS_BYTES: u64 = 256 << 10;
/// glibc ignores further servers.
const MAX_SERVERS: usize = 3;
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the host's resolver settings.
pub(crate) fn resolver() -> Resolver {
    let mut resolver = configured_resolver();
    // Without any, resolvers use the local host.
    if resolver.servers.is_empty() {
        resolver.servers.push(SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT)));
    }
    resolver
}

/// Like [`resolver`], but without a default server. At boot, the file may not be written yet.
pub(crate) fn configured_resolver() -> Resolver {
    let text = higuma_files::read_text(Path::new(RESOLV_CONF), MAX_RESOLV_CONF_BYTES);
    parse_resolver(&text.unwrap_or_default())
}

fn parse_resolver(text: &str) -> Resolver {
    let values = |keys: &'static [&str]| {
        let lines = text.lines().map(str::split_whitespace);
        lines.filter_map(move |mut words| keys.contains(&words.next()?).then_some(words))
    };
    let servers = values(&["nameserver"]).filter_map(|mut words| parse_server(words.next()?));
    let servers = servers.take(MAX_SERVERS).collect();
    let search = values(&["search", "domain"]).next_back().into_iter().flatten();
    let search = search.map(|domain| domain.trim_matches('.').to_ascii_lowercase());

    let options = values(&["options"]).flatten();
    let mut timeouts = options.filter_map(|option| option.strip_prefix("timeout:")?.parse().ok());
    // glibc waits for at least a second.
    let timeout = timeouts.next_back().map(|seconds: u64| Duration::from_secs(seconds.max(1)));

    let options = values(&["options"]).flatten();
    let mut ndots = options.filter_map(|option| option.strip_prefix("ndots:")?.parse().ok());
    let searches_first = ndots.next_back().is_some_and(|dots: u8| dots > 1);
    Resolver { servers, search: search.collect(), searches_first, timeout, hosts: BTreeSet::new() }
}

/// Returns the names in the hosts file.
fn listed_hosts() -> BTreeSet<String> {
    let bytes = higuma_files::read(Path::new(HOSTS), MAX_HOSTS_BYTES).unwrap_or_default();
    parse_hosts(&String::from_utf8_lossy(&bytes))
}

fn parse_hosts(text: &str) -> BTreeSet<String> {
    let mut hosts = BTreeSet::new();
    for line in text.lines() {
        let entry = line.split_once('#').map_or(line, |(entry, _comment)| entry);
        for name in entry.split_whitespace().skip(1) {
            hosts.insert(name.trim_end_matches('.').to_ascii_lowercase());
        }
    }
    hosts
}

/// Parses an address, or a link-local one with its interface.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        return Some((text.parse::<IpAddr>().ok()?, DNS_PORT).into());
    };
    let index = || name_to_index(std::net::UdpSocket::bind("[::]:0").ok()?, interface).ok();
    let scope = interface.parse().ok().or_else(index).unwrap_or_default();
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, scope).into())
}

/// Returns whether the host has IPv6.
pub(crate) fn has_ipv6() -> bool {
    std::net::UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// Starts the proxy on the loopback addresses. Each of the `control_planes` is a `HOST:PORT`.
///
/// # Errors
/// Fails if the port is in use.
pub(crate) fn start(
    port: u16,
    names: watch::Receiver<Arc<NameTable>>,
    control_planes: &[String],
    metrics: &Metrics,
    (tasks, done): (&mut Tasks, &tokio_util::sync::CancellationToken),
) -> anyhow::Result<()> {
    let current = move || {
        let settings = Resolver { hosts: listed_hosts(), ..resolver() };
        for server in &settings.servers {
            announce(*server, port);
        }
        Arc::new(settings)
    };
    let (sender, resolver) = watch::channel(current());
    let (counts, limiter) = (QueryCounts::default(), LogRateLimiter::default());
    metrics.register(|registry| counts.register(registry));
    let on_unknown = move |name: &str| {
        limiter.log(|suppressed| {
            tracing::warn!(
                suppressed,
                "{} is not reachable from this proxy: the service does not exist, no permission \
                 allows the call, or reachableServices or reachableBackends omits it",
                printable(name)
            );
        });
    };
    let addresses = control_planes.iter().filter_map(|address| address.trim().rsplit_once(':'));
    let hosts = addresses.map(|(host, _port)| host.to_owned());
    let proxy = DnsProxy::new(names, resolver, counts, on_unknown).with_control_planes(hosts);
    let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let proxy = Arc::new(proxy.with_open_file_limit(open_files));
    let v6 = has_ipv6().then_some(IpAddr::from(Ipv6Addr::LOCALHOST));
    for ip in [Ipv4Addr::LOCALHOST.into()].into_iter().chain(v6) {
        let serve = proxy.clone().serve(bind(SocketAddr::new(ip, port))?);
        let done = done.clone();
        // The application resolves names until Envoy has drained.
        tasks.spawn("DNS", async move {
            done.run_until_cancelled(serve).await;
            Ok(())
        });
    }
    let stop = tasks.token();
    tasks.spawn("resolv.conf", async move {
        while stop.run_until_cancelled(tokio::time::sleep(RELOAD_INTERVAL)).await.is_some() {
            // A change empties the proxy's cache.
            let settings = current();
            if settings != *sender.borrow() {
                sender.send_replace(settings);
            }
        }
        Ok(())
    });
    Ok(())
}

/// Relays queries until the result is dropped, unless a predecessor still does. A cache such as nscd resolves the
/// agent's own names as another user, so its queries come here.
///
/// # Errors
/// Fails if the port is in use.
pub(crate) fn relay_while_starting(port: u16, control_planes: &[String]) -> anyhow::Result<Tasks> {
    let mut tasks = Tasks::new();
    if !is_listening((Ipv4Addr::LOCALHOST, port).into()) {
        let (sender, names) = watch::channel(Arc::new(NameTable::unloaded()));
        let done = tasks.token();
        start(port, names, control_planes, &Metrics::new(), (&mut tasks, &done))?;

        // Without a sender, queries would not wait.
        tasks.spawn("names", async move {
            done.cancelled().await;
            drop(sender);
            Ok(())
        });
    }
    Ok(tasks)
}

/// Makes the redirect rules capture the queries to `server`.
fn announce(mut server: SocketAddr, dns_port: u16) {
    server.set_port(dns_port);
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };

    // The rules drop the datagram, so even success is an error. The next reload repeats it.
    if let Ok(socket) = std::net::UdpSocket::bind((any, 0)) {
        drop(socket.send_to(&[], server));
    }
}

/// Binds with `SO_REUSEPORT`, as Envoy does, so that a successor can start while this proxy drains.
/// The claims on Envoy's ports keep a second proxy out.
fn bind(address: SocketAddr) -> anyhow::Result<Sockets> {
    use anyhow::Context as _;
    use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
    let open = |kind| -> std::io::Result<_> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket =
            net::socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
        sockopt::set_socket_reuseport(&socket, true)?;
        net::bind(&socket, &address)?;
        Ok(socket)
    };
    let both = || -> std::io::Result<_> {
        let (udp, tcp) = (open(SocketType::DGRAM)?, open(SocketType::STREAM)?);
        net::listen(&tcp, 128)?;
        let udp = tokio::net::UdpSocket::from_std(udp.into())?;
        Ok(Sockets { udp, tcp: tokio::net::TcpListener::from_std(tcp.into())? })
    };
    both().with_context(|| format!("failed to listen for DNS queries on {address} (--dns-port)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_resolv_conf() {
        let text = "# nameserver 1.1.1.1\nnameserver fe80::1%lo\nnameserver bad\ndomain old\n\
                    nameserver\t10.0.0.1 # own\nsearch A.test. b.test\n";
        let Resolver { servers, search, .. } = parse_resolver(text);
        assert_eq!(format!("{servers:?}"), "[[fe80::1%1]:53, 10.0.0.1:53]");
        assert_eq!(search, ["a.test", "b.test"]);
        assert_eq!(parse_resolver("").servers, []);
    }

    #[test]
    fn parses_hosts() {
        let text = "# 192.0.2.1 old.test\n192.0.2.2\tPay.test. pay # main\n::1 localhost\n\n";
        assert_eq!(Vec::from_iter(parse_hosts(text)), ["localhost", "pay", "pay.test"]);
    }
}
