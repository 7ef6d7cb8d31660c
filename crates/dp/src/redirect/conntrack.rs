//! Removal of the connection tracking entries that the rules leave behind for DNS queries.
//!
//! A query that reuses the port of an entry in another zone collides with it. The kernel resolves
//! that only while there is a NAT chain, and otherwise drops the query.
//!
//! The constants are those of `linux/netlink.h` and `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

const NLMSG_DONE: u16 = 3;
const IPCTNL_MSG_CT_NEW: u16 = 0x100;
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const NLA_TYPE_MASK: u16 = 0x3fff;

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;

// Paths of attributes within a tuple.
const SOURCE_V4: &[u16] = &[1, 1];
const DESTINATION_V4: &[u16] = &[1, 2];
const SOURCE_V6: &[u16] = &[1, 3];
const DESTINATION_V6: &[u16] = &[1, 4];
const PROTOCOL: &[u16] = &[2, 1];
const SOURCE_PORT: &[u16] = &[2, 2];
const DESTINATION_PORT: &[u16] = &[2, 3];
const ZONE: &[u16] = &[3];

const IPPROTO_UDP: u8 = 17;
const DNS_PORT: u16 = 53;
const NLMSGHDR_BYTES: usize = 16;
const NFGENMSG_BYTES: usize = 4;
const NLATTR_BYTES: usize = 4;
/// The kernel sends a dump in datagrams of at most this size.
const MAX_DATAGRAM_BYTES: usize = 32 << 10;

/// Deletes the entries of DNS queries that have a zone, or that collided with such an entry.
///
/// # Errors
/// Fails if the kernel does not list its entries.
pub(super) fn delete_dns_entries() -> io::Result<()> {
    let dump = open()?;
    // Its only responses are errors for entries that have just expired, so it is never read.
    let deletions = open()?;
    send(&dump, IPCTNL_MSG_CT_GET, NLM_F_DUMP, &[0; NFGENMSG_BYTES])?;

    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let (received, _) = net::recv(&dump, &mut buffer[..], RecvFlags::empty())?;
        let mut messages = &buffer[..received];
        while let Some(header) = messages.first_chunk::<NLMSGHDR_BYTES>() {
            match u16::from_ne_bytes([header[4], header[5]]) {
                IPCTNL_MSG_CT_NEW => {}
                NLMSG_DONE => return Ok(()),
                _ => return Err(io::Error::other("the kernel refused to list them")),
            }

            let length = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
            let entry = messages.get(NLMSGHDR_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if depends_on_rules(entry) == Some(true) {
                send(&deletions, IPCTNL_MSG_CT_DELETE, 0, entry)?;
            }
            messages = messages.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// Returns `None` for an entry without ports.
fn depends_on_rules(entry: &[u8]) -> Option<bool> {
    let attributes = entry.get(NFGENMSG_BYTES..)?;
    let query = find(attributes, &[CTA_TUPLE_ORIG])?;
    let reply = find(attributes, &[CTA_TUPLE_REPLY])?;

    let is_udp = find(query, PROTOCOL)? == [IPPROTO_UDP];
    let is_dns = find(query, DESTINATION_PORT)? == DNS_PORT.to_be_bytes();
    let has_zone = find(query, ZONE).is_some();
    let has_collided = find(query, SOURCE_PORT) != find(reply, DESTINATION_PORT)
        && find(query, SOURCE_V4) == find(reply, DESTINATION_V4)
        && find(query, SOURCE_V6) == find(reply, DESTINATION_V6);
    Some(is_udp && is_dns && (has_zone || has_collided))
}

/// Returns the value of a nested attribute.
fn find<'a>(mut attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    let Some((wanted, rest)) = path.split_first() else { return Some(attributes) };
    loop {
        let header = attributes.first_chunk::<NLATTR_BYTES>()?;
        let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let value = attributes.get(NLATTR_BYTES..length)?;
        if u16::from_ne_bytes([header[2], header[3]]) & NLA_TYPE_MASK == *wanted {
            return find(value, rest);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn open() -> io::Result<OwnedFd> {
    let protocol = Some(netlink::NETFILTER);
    Ok(net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?)
}

fn send(socket: &OwnedFd, kind: u16, flags: u16, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(NLMSGHDR_BYTES + payload.len()).map_err(io::Error::other)?;
    let message = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &(NLM_F_REQUEST | flags).to_ne_bytes(),
        &[0; 8], // sequence number and sender
        payload,
    ];
    net::send(socket, &message.concat(), SendFlags::empty())?;
    Ok(())
}
