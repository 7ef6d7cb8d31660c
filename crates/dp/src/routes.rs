//! The routes that a proxy needs. They are changed with rtnetlink, because minimal images lack `ip`.

use std::net::{IpAddr, Ipv4Addr};

use higuma_model::capability::IPV6_CALLER;
use higuma_model::vip::RANGE as VIP_RANGE;
use ipnet::{IpNet, Ipv4Subnets};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
};

// From `linux/netlink.h` and `linux/rtnetlink.h`.
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_EXCL: u16 = 0x200;
const NLM_F_CREATE: u16 = 0x400;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const RTPROT_STATIC: u8 = 4;
const RT_TABLE_MAIN: u8 = 254;
const RT_TABLE_LOCAL: u8 = 255;
const RT_SCOPE_LINK: u8 = 253;
const RT_SCOPE_HOST: u8 = 254;
const RTN_UNICAST: u8 = 1;
const RTN_LOCAL: u8 = 2;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_PREFSRC: u16 = 7;
const MESSAGE_HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;

/// `lo` has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

#[derive(Clone, Copy)]
pub(crate) enum Change {
    /// Fails with `EXIST` if all routes already exist.
    Add,
    /// Fails with `SRCH` if none exists.
    Remove,
}

#[derive(Clone, Copy)]
enum Destination {
    Network {
        address: IpAddr,
        prefix: u8,
    },
    /// The range of the VIPs without its last address. A route for that would capture the host's broadcasts.
    Vips,
}

impl Destination {
    fn networks(self) -> Vec<IpNet> {
        match self {
            Self::Network { address, prefix } => vec![IpNet::new_assert(address, prefix)],
            Self::Vips => {
                let last = Ipv4Addr::from_bits(Ipv4Addr::BROADCAST.to_bits() - 1);
                Ipv4Subnets::new(VIP_RANGE.0, last, 0).map(IpNet::V4).collect()
            }
        }
    }
}

/// The routes through `lo` for one destination.
pub(crate) struct Route {
    destination: Destination,
    table: u8,
    scope: u8,
    kind: u8,
    source: Option<Ipv4Addr>,
}

impl Route {
    /// Makes packets to VIPs routable, so that they reach the redirect rules, but never leave the host.
    pub(crate) const REDIRECTED_VIPS: Self = Self {
        destination: Destination::Vips,
        table: RT_TABLE_LOCAL,
        scope: RT_SCOPE_LINK,
        kind: RTN_UNICAST,
        source: Some(Ipv4Addr::LOCALHOST),
    };

    /// What earlier builds added instead of [`REDIRECTED_VIPS`](Self::REDIRECTED_VIPS).
    pub(crate) const FORMER_REDIRECTED_VIPS: Self = Self {
        destination: Destination::Network { address: IpAddr::V4(VIP_RANGE.0), prefix: VIP_RANGE.1 },
        table: RT_TABLE_MAIN,
        ..Self::REDIRECTED_VIPS
    };

    /// Lets applications reply to [`IPV6_CALLER`] on a host without a default route. It is not an address of any interface.
    pub(crate) const IPV6_REPLIES: Self = Self {
        destination: Destination::Network { address: IpAddr::V6(IPV6_CALLER), prefix: 128 },
        table: RT_TABLE_LOCAL,
        scope: RT_SCOPE_HOST,
        kind: RTN_LOCAL,
        source: None,
    };

    /// Adds or removes the routes in the current network namespace.
    pub(crate) fn change(&self, change: Change) -> Result<(), Errno> {
        let unchanged = match change {
            Change::Add => Errno::EXIST,
            Change::Remove => Errno::SRCH,
        };

        // The first network comes last, so that all have a route once a probe finds one for it.
        let mut result = Err(unchanged);
        for network in self.destination.networks().into_iter().rev() {
            match self.change_network(network, change) {
                Ok(()) => result = Ok(()),
                Err(error) if error == unchanged => {}
                Err(error) => return Err(error),
            }
        }
        result
    }

    fn change_network(&self, network: IpNet, change: Change) -> Result<(), Errno> {
        // Protocol 0 is NETLINK_ROUTE.
        let socket =
            socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        let kernel = SocketAddrNetlink::new(0, 0);
        sendto(&socket, &self.request(network, change), SendFlags::empty(), &kernel)?;

        let mut response = [0_u8; 1024];
        let (length, _) = recv(&socket, &mut response, RecvFlags::empty())?;

        // An ACK is an error message with the code 0.
        let body = response[..length].get(MESSAGE_HEADER_BYTES..).unwrap_or_default();
        let code = body.first_chunk().ok_or(Errno::PROTO)?;
        match i32::from_ne_bytes(*code) {
            0 => Ok(()),
            error => Err(Errno::from_raw_os_error(-error)),
        }
    }

    fn request(&self, network: IpNet, change: Change) -> Vec<u8> {
        let family = if network.addr().is_ipv4() { AF_INET } else { AF_INET6 };
        let destination = match network.addr() {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };

        // A `struct rtmsg` without a source prefix, a type of service or flags.
        let mut body = vec![
            family,
            network.prefix_len(),
            0,
            0,
            self.table,
            RTPROT_STATIC,
            self.scope,
            self.kind,
        ];
        body.extend(0_u32.to_ne_bytes());
        body.extend(attribute(RTA_DST, &destination));
        body.extend(attribute(RTA_OIF, &LOOPBACK_INDEX.to_ne_bytes()));
        if let Some(source) = self.source {
            body.extend(attribute(RTA_PREFSRC, &source.octets()));
        }

        match change {
            Change::Add => message(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_EXCL, &body),
            Change::Remove => message(RTM_DELROUTE, 0, &body),
        }
    }
}

/// Returns a netlink request that the kernel acknowledges.
fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    const SEQUENCE_NUMBER: u32 = 1;
    /// The kernel assigns the sender's port ID.
    const PORT_ID: u32 = 0;

    let length = MESSAGE_HEADER_BYTES + body.len();
    let length = u32::try_from(length).expect("invariant: the message is small");

    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((NLM_F_REQUEST | NLM_F_ACK | flags).to_ne_bytes());
    message.extend(SEQUENCE_NUMBER.to_ne_bytes());
    message.extend(PORT_ID.to_ne_bytes());
    message.extend(body);
    message
}

/// Returns a `struct rtattr`. The length of `value` must be a multiple of four, because it gets no padding.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = ATTRIBUTE_HEADER_BYTES + value.len();
    let length = u16::try_from(length).expect("invariant: the attribute is small");

    let mut attribute = length.to_ne_bytes().to_vec();
    attribute.extend(kind.to_ne_bytes());
    attribute.extend(value);
    attribute
}
