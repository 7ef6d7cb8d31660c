//! The agent's DNS proxy, to which a transparent proxy's host redirects its queries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use higuma_dns::{DnsProxy, NameTable, QueryCounts, Sockets};
use higuma_model::printable;
use higuma_serve::{LogRateLimiter, Metrics, Tasks};
use tokio::sync::watch;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;
/// glibc ignores further servers.
const MAX_SERVERS: usize = 3;
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the host's name servers. Without any, resolvers use the local host.
pub(crate) fn name_servers() -> Vec<IpAddr> {
    let text = higuma_files::read_text(Path::new(RESOLV_CONF), MAX_RESOLV_CONF_BYTES);
    parse_name_servers(&text.unwrap_or_default())
}

fn parse_name_servers(text: &str) -> Vec<IpAddr> {
    let values = text.lines().filter_map(|line| line.strip_prefix("nameserver"));
    let servers = values.filter_map(|value| value.split_whitespace().next()?.parse().ok());
    let servers: Vec<_> = servers.take(MAX_SERVERS).collect();
    if servers.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { servers }
}

/// Returns whether the host has IPv6.
pub(crate) fn has_ipv6() -> bool {
    std::net::UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// Starts the proxy on the loopback addresses.
///
/// # Errors
/// Fails if the port is in use.
pub(crate) fn start(
    port: u16,
    names: watch::Receiver<Arc<NameTable>>,
    metrics: &Metrics,
    (tasks, done): (&mut Tasks, &tokio_util::sync::CancellationToken),
) -> anyhow::Result<()> {
    let current = || name_servers().into_iter().map(|ip| (ip, 53).into()).collect::<Arc<[_]>>();
    let (sender, servers) = watch::channel(current());
    let (counts, limiter) = (QueryCounts::default(), LogRateLimiter::default());
    metrics.register(|registry| counts.register(registry));
    let on_unknown = Box::new(move |name: &str| {
        limiter.log(|suppressed| {
            tracing::warn!(
                suppressed,
                "{} is not reachable from this proxy: the service does not exist, no permission \
                 allows the call, or reachableServices or reachableBackends omits it",
                printable(name)
            );
        });
    });
    let proxy = Arc::new(DnsProxy { names, servers, counts, on_unknown });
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
            sender.send_replace(current());
        }
        Ok(())
    });
    Ok(())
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
    fn parses_name_servers() {
        let parse = |text| format!("{:?}", parse_name_servers(text));
        assert_eq!(
            parse("# nameserver 1.1.1.1\nnameserver\t10.0.0.1 # a\nnameserver ::1"),
            "[10.0.0.1, ::1]"
        );
        assert_eq!(parse("search example.org\nnameserver invalid"), "[127.0.0.1]");
    }
}
