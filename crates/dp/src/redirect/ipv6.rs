//! What redirection needs of a host that uses IPv6.
//!
//! The rules send outbound connections to `::1`. The proxy calls its application from that address, and the replies
//! need a route. A host without a routable IPv6 address needs neither.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result};
use higuma_model::capability::IPV6_CALLER;
use rustix::io::Errno;
use tokio::net::TcpSocket;

use super::{PROBE_TIMEOUT, host};
use crate::routes::{Change, Route};

/// Each line starts with an address in hexadecimal.
const ADDRESS_TABLE: &str = "/proc/thread-self/net/if_inet6";

/// The reason that IPv6 calls cannot pass through the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error(
        "the host uses IPv6, but its loopback interface lacks ::1: set \
         net.ipv6.conf.lo.disable_ipv6 to 0, then run `higuma install transparent-proxy` again"
    )]
    DisabledOnLoopback,
    #[error(
        "applications cannot reply to {IPV6_CALLER}: run `higuma install transparent-proxy` again to \
         restore its route, and let the firewall accept all loopback traffic"
    )]
    RepliesLost,
    #[error(
        "the host got IPv6 after the proxy had started: run `higuma install transparent-proxy` again, \
         and restart the proxy"
    )]
    EnabledAfterStart,
}

/// The address families in which a transparent proxy listens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Families {
    /// Those that its Dataplane asks for.
    #[default]
    Configured,
    /// Only IPv4, because the host had no IPv6 when it started.
    Ipv4Detected,
}

/// Checks that IPv6 calls can pass through the proxy, if the host has a routable address.
pub(super) async fn check_host(families: Families) -> Result<(), Fault> {
    let Some(address) = routable_address() else { return Ok(()) };
    check_loopback()?;
    if families == Families::Ipv4Detected {
        return Err(Fault::EnabledAfterStart);
    }
    check_path(address).await
}

/// Fails if the host uses IPv6, but not on its loopback interface.
pub(super) fn check_loopback() -> Result<(), Fault> {
    let addresses = addresses();
    if addresses.iter().any(is_routable) && !addresses.contains(&Ipv6Addr::LOCALHOST) {
        return Err(Fault::DisabledOnLoopback);
    }
    Ok(())
}

/// Adds the route for the replies to [`IPV6_CALLER`]. Kernels without IPv6 refuse it in several ways, which is no error.
pub(super) fn add_route() -> Result<()> {
    let result = Route::IPV6_REPLIES.change(Change::Add);
    if result == Err(Errno::EXIST) || routable_address().is_none() {
        return Ok(());
    }
    result.with_context(|| format!("failed to add the route for {IPV6_CALLER}"))
}

/// Ignores errors, because the route may never have existed.
pub(super) fn remove_route() {
    Route::IPV6_REPLIES.change(Change::Remove).ok();
}

/// Checks that the proxy can call an application at `address`, if that is one of the host's routable addresses.
/// No application notices: the check expects a refusal from a port that it has reserved.
pub(crate) async fn check_path(address: Ipv6Addr) -> Result<(), Fault> {
    if !is_routable(&address) || !addresses().contains(&address) {
        return Ok(());
    }
    check_loopback()?;

    // Other failures, such as too many open files, say nothing about the path.
    let Ok(reserved) = bind(address) else { return Ok(()) };
    let Ok(destination) = reserved.local_addr() else { return Ok(()) };
    let Ok(socket) = bind(Ipv6Addr::LOCALHOST) else { return Ok(()) };

    match tokio::time::timeout(PROBE_TIMEOUT, socket.connect(destination)).await {
        Ok(_) => Ok(()),
        Err(_) => Err(Fault::RepliesLost),
    }
}

/// Returns the host's addresses. Binding one would prove nothing with `ip_nonlocal_bind`.
fn addresses() -> Vec<Ipv6Addr> {
    let mut addresses = Vec::new();
    for line in host::read(ADDRESS_TABLE).lines() {
        let hex = line.split_whitespace().next().unwrap_or_default();
        if let Ok(bits) = u128::from_str_radix(hex, 16) {
            addresses.push(Ipv6Addr::from_bits(bits));
        }
    }
    addresses
}

fn routable_address() -> Option<Ipv6Addr> {
    addresses().into_iter().find(is_routable)
}

fn is_routable(address: &Ipv6Addr) -> bool {
    !address.is_loopback() && !address.is_unicast_link_local()
}

fn bind(address: Ipv6Addr) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v6()?;
    socket.bind(SocketAddr::new(IpAddr::V6(address), 0))?;
    Ok(socket)
}
