//! Detection of listening TCP ports, mostly through `sock_diag(7)`, without connecting to them.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
/// Size of `struct nlmsghdr` followed by `struct inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The offset of `idiag_rqueue` in a response, which is `struct nlmsghdr` followed by `struct inet_diag_msg`.
const QUEUE_OFFSET: usize = 72;
/// The offset of `idiag_uid` in a response.
const UID_OFFSET: usize = 80;

/// What the kernel reports about a listening socket.
struct ListeningSocket {
    accept_queue_length: u32,
    uid: u32,
}

/// Returns whether a socket in this network namespace would accept a connection to `address`.
///
/// `false` is not conclusive: the address may be on another host or translated by NAT, and a
/// sandbox may not support the query.
pub(crate) fn is_listening(address: SocketAddr) -> bool {
    listener_owner(address).is_some()
}

/// Returns the user ID of the socket that [`is_listening`] finds.
pub(crate) fn listener_owner(address: SocketAddr) -> Option<u32> {
    let socket = lookup(address).ok()??;
    // A wildcard listener matches any address, including those of other hosts.
    is_own_address(address.ip()).then_some(socket.uid)
}

/// Returns whether the only sockets that other hosts can reach on the port of `address` are IPv4 ones, although it is
/// an IPv6 address.
pub(crate) fn listens_only_on_ipv4(address: SocketAddr) -> bool {
    /// The state of a listening socket. The table lists those first.
    const TCP_LISTEN: &str = "0A";

    if address.is_ipv4() || is_listening(address) {
        return false;
    }

    // A query of `sock_diag` for one socket needs its address.
    let Ok(table) = File::open("/proc/thread-self/net/tcp") else { return false };
    let port = format!(":{:04X}", address.port());
    for line in BufReader::new(table).lines().skip(1).map_while(Result::ok) {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, TCP_LISTEN, ..] = columns[..] else { break };
        let Some(hex) = local.strip_suffix(&port) else { continue };
        let Ok(bits) = u32::from_str_radix(hex, 16) else { continue };

        if !Ipv4Addr::from(bits.to_ne_bytes()).is_loopback() {
            return true;
        }
    }
    false
}

/// Returns whether an address belongs to this host. With `ip_nonlocal_bind`, any address can be bound.
pub(crate) fn is_own_address(ip: IpAddr) -> bool {
    /// Connecting a UDP socket sends nothing.
    const ANY_PORT: u16 = 9;

    if ip.is_loopback() || ip.is_unspecified() {
        return true;
    }

    // IPv4 refuses to route from a foreign address. IPv6 selects the destination as the source only if it is local.
    let source = if ip.is_ipv4() { ip } else { Ipv6Addr::UNSPECIFIED.into() };
    let Ok(socket) = UdpSocket::bind((source, 0)) else { return false };
    socket.connect((ip, ANY_PORT)).is_ok() && socket.local_addr().is_ok_and(|own| own.ip() == ip)
}

/// Returns how many connections a listener has yet to accept, or 0 if that is unknown. Of several sockets that share
/// the address, it always examines the same one.
pub(crate) fn accept_queue_length(address: SocketAddr) -> u32 {
    lookup(address).ok().flatten().map_or(0, |socket| socket.accept_queue_length)
}

/// Returns `None` if there is no listener.
fn lookup(address: SocketAddr) -> io::Result<Option<ListeningSocket>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let protocol = Some(netlink::SOCK_DIAG);
    let socket = net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol)?;
    // The kernel queues its response before `send` returns: the socket, or an error message.
    net::send(&socket, &request(address), SendFlags::empty())?;
    let mut response = [0; UID_OFFSET + size_of::<u32>()];
    net::recv(&socket, &mut response, RecvFlags::empty())?;

    if response[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Ok(None);
    }
    let field = |offset: usize| {
        let bytes =
            response[offset..].first_chunk().expect("invariant: the buffer has every field");
        u32::from_ne_bytes(*bytes)
    };
    Ok(Some(ListeningSocket { accept_queue_length: field(QUEUE_OFFSET), uid: field(UID_OFFSET) }))
}

/// Encodes a lookup of the socket with this local address and no peer. The kernel resolves it like
/// an incoming connection, so wildcard and dual-stack listeners match.
fn request(address: SocketAddr) -> Vec<u8> {
    let (family, ip) = match address.ip() {
        IpAddr::V4(ip) => (AddressFamily::INET, u128::from(ip.to_bits()) << 96),
        IpAddr::V6(ip) => (AddressFamily::INET6, ip.to_bits()),
    };
    let family = u8::try_from(family.as_raw()).expect("invariant: address families fit a byte");
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8], // sequence number and sender
        &[family, IPPROTO_TCP, 0, 0],
        &[0xff; 4], // any state
        &address.port().to_be_bytes(),
        &[0; 2], // peer port
        &ip.to_be_bytes(),
        &[0; 20],   // peer address and interface
        &[0xff; 8], // INET_DIAG_NOCOOKIE
    ]
    .concat()
}
