//! Local routing for the VIPs of `.mesh` names. One route covers the whole range, so new services
//! need no change on the host (ADR 0016). The control plane configures Envoy's listeners.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use higuma_model::vip::RANGE as VIP_RANGE;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
};

use crate::ports::Listener;

/// Never allocated to a name, because its last octet is 0.
const RESERVED_VIP: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);
/// The port that Envoy listens on for each VIP.
const PORT: u16 = 80;

/// A guard that routes the VIP range to this host until dropped.
#[derive(Debug)]
pub struct BoundOutbounds {
    /// Whether this process added the route and must remove it.
    owns_route: bool,
}

/// A failure to set up `--bind-outbounds`.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "--bind-outbounds needs CAP_NET_ADMIN to route .mesh addresses to `lo`: run the \
         container with `--cap-add NET_ADMIN` (as root, or with the file capability), or \
         omit the flag and use the Dataplane's outbounds"
    )]
    NotPermitted,
    #[error("--bind-outbounds: interface `lo` is down; run `ip link set lo up`")]
    LoopbackDown,
    #[error("--bind-outbounds: `ip route add local 240.0.0.0/4 dev lo` failed: {0}")]
    Route(Errno),
    #[error(
        "--bind-outbounds: Envoy needs port {PORT} for .mesh names, but another process in \
         this network namespace has bound it on all addresses; move that process to \
         127.0.0.1 or another port"
    )]
    PortInUse,
    #[error(
        "--bind-outbounds: permission denied for port {PORT}: grant Envoy \
         CAP_NET_BIND_SERVICE, or set net.ipv4.ip_unprivileged_port_start=0"
    )]
    PortDenied,
    #[error("--bind-outbounds: failed to bind port {PORT} for .mesh names: {0}")]
    Port(std::io::Error),
}

impl BoundOutbounds {
    /// Adds the route and checks that Envoy can bind its port.
    ///
    /// # Errors
    /// Fails if a capability is missing or the port is unavailable. The route is not leaked.
    pub fn bind() -> Result<Self, BindError> {
        let owns_route = match route(Change::Add, RouteType::Local) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(Errno::PERM | Errno::ACCESS) => return Err(BindError::NotPermitted),
            Err(Errno::NETDOWN) => return Err(BindError::LoopbackDown),
            Err(error) => return Err(BindError::Route(error)),
        };
        let bound = Self { owns_route };
        match TcpListener::bind((RESERVED_VIP, PORT)) {
            Ok(_) => Ok(bound),
            Err(error) => Err(match error.kind() {
                ErrorKind::AddrInUse => BindError::PortInUse,
                ErrorKind::PermissionDenied => BindError::PortDenied,
                _ => BindError::Port(error),
            }),
        }
    }
}

impl BoundOutbounds {
    /// Returns a placeholder for all VIP listeners, to detect a second proxy in the network
    /// namespace.
    pub(crate) fn listener(&self) -> Listener {
        let address = SocketAddr::from((RESERVED_VIP, PORT));
        Listener { address, field: "--bind-outbounds".to_owned() }
    }
}

impl Drop for BoundOutbounds {
    fn drop(&mut self) {
        if self.owns_route
            && let Err(error) = route(Change::Remove, RouteType::Local)
        {
            let (range, length) = VIP_RANGE;
            tracing::warn!(%error, "failed to remove route `local {range}/{length} dev lo`");
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Change {
    /// Fails with `EXIST` if the route already exists.
    Add,
    Remove,
}

#[derive(Clone, Copy)]
pub(crate) enum RouteType {
    /// The VIPs are addresses of this host.
    Local,
    /// Packets to VIPs are routable, so that they reach the redirect rules, but never leave the host.
    Unicast,
}

/// Sends the rtnetlink (`linux/rtnetlink.h`) equivalent of `ip route add|del TYPE 240.0.0.0/4
/// dev lo`, because minimal images lack `ip`.
pub(crate) fn route(change: Change, route_type: RouteType) -> Result<(), Errno> {
    let family = AddressFamily::NETLINK;
    // Protocol 0 is NETLINK_ROUTE.
    let socket = socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    let kernel = SocketAddrNetlink::new(0, 0);
    sendto(&socket, &request(change, route_type), SendFlags::empty(), &kernel)?;
    let mut response = [0_u8; 1024];
    let (length, _) = recv(&socket, &mut response, RecvFlags::empty())?;
    // An ACK is an error message (type 2) with code 0.
    let code = response[..length].get(16..20).and_then(|bytes| bytes.try_into().ok());
    match code.map(i32::from_ne_bytes) {
        Some(0) => Ok(()),
        Some(error) => Err(Errno::from_raw_os_error(-error)),
        None => Err(Errno::PROTO),
    }
}

fn request(change: Change, route_type: RouteType) -> Vec<u8> {
    const REQUEST_AND_ACK: u16 = 0x1 | 0x4;
    const CREATE_EXCL: u16 = 0x400 | 0x200;
    let (kind, flags): (u16, u16) = match change {
        Change::Add => (24, REQUEST_AND_ACK | CREATE_EXCL),
        Change::Remove => (25, REQUEST_AND_ACK),
    };
    let (range, prefix) = VIP_RANGE;
    let (table, scope, route_type, source) = match route_type {
        RouteType::Local => (255, 254, 2, None),
        RouteType::Unicast => (254, 253, 1, Some(Ipv4Addr::LOCALHOST)),
    };
    // IPv4, protocol `static`.
    let route = [2, prefix, 0, 0, table, 4, scope, route_type, 0, 0, 0, 0];
    let attribute = |kind: u16, value: [u8; 4]| {
        [&8_u16.to_ne_bytes()[..], &kind.to_ne_bytes(), &value].concat()
    };
    let source = source.map(|ip| attribute(7, ip.octets())).unwrap_or_default();
    // `lo` is interface 1 of every network namespace.
    let attributes =
        [attribute(1, range.octets()), attribute(4, 1_u32.to_ne_bytes()), source].concat();
    let length = u32::try_from(16 + route.len() + attributes.len())
        .expect("invariant: the message is small");
    let header = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &1_u32.to_ne_bytes(),
        &0_u32.to_ne_bytes(),
    ];
    [&header.concat()[..], &route, &attributes].concat()
}
