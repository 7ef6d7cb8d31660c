//! Addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Findings;
use crate::address::{Loopback, unannounceable};

/// An IP address or a DNS name that others can reach. Whether that may be a loopback address is for
/// the zone to say.
pub(super) fn reachable(address: &str, at: &str, findings: &mut Findings) {
    match address.parse::<IpAddr>() {
        Ok(ip) => {
            if let Some(reason) = unannounceable(ip, Loopback::Allowed) {
                findings.refuse(at, reason);
            }
        }
        Err(_) if is_host_name(address) => {}
        Err(_) => findings.refuse(at, "address has to be valid IP address or domain name"),
    }
}

/// Where an inbound listens: an IP address that others can reach, `0.0.0.0` or `::` for all of the
/// host's, or empty for the proxy's.
pub(super) fn inbound(address: &str, at: &str, findings: &mut Findings) {
    if is_host_name(address) && address.parse::<IpAddr>().is_err() {
        findings.refuse(at, "has to be a valid IP address");
    } else if !address.is_empty() && !is_everywhere(address) {
        reachable(address, at, findings);
    }
}

/// Whether a listener has all addresses of its host.
pub(super) fn is_everywhere(address: &str) -> bool {
    address.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

/// Whether it is where applications are looked for that have their proxy's port.
pub(super) fn is_localhost(address: &str) -> bool {
    let ip = address.parse::<IpAddr>();
    ip.is_ok_and(|ip| ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST)
}

/// An IP address, or empty for its default.
pub(super) fn ip_or_default(address: &str, at: &str, findings: &mut Findings) {
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        findings.refuse(at, "has to be a valid IP address");
    }
}

/// Whether text is a DNS name; underscores occur in container names. A last label of digits only
/// is a mistyped IP address.
fn is_host_name(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    let label = |label: &str| {
        let legal = |c: u8| c.is_ascii_alphanumeric() || c == b'-' || c == b'_';
        (1..=63).contains(&label.len())
            && label.bytes().all(legal)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    name.len() <= 253 && name.split('.').all(label) && !last.bytes().all(|c| c.is_ascii_digit())
}
