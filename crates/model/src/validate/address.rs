//! Address validation.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Report;
use crate::address::{Loopback, advertise_error};

/// Checks for an IP address or DNS name that other hosts can reach. Admission decides whether
/// loopback is allowed.
pub(super) fn check_reachable(address: &str, field: &str, report: &mut Report) {
    match address.parse::<IpAddr>() {
        Ok(ip) => {
            if let Some(reason) = advertise_error(ip, Loopback::Allowed) {
                report.reject(field, reason);
            }
        }
        Err(_) if is_host_name(address) => {}
        Err(_) => report.reject(field, "address has to be valid IP address or domain name"),
    }
}

/// Checks an inbound's listen address: a reachable IP address, a wildcard, or empty for the proxy's
/// address.
pub(super) fn check_inbound(address: &str, field: &str, report: &mut Report) {
    if is_host_name(address) && address.parse::<IpAddr>().is_err() {
        report.reject(field, "has to be a valid IP address");
    } else if !address.is_empty() && !is_wildcard(address) {
        check_reachable(address, field, report);
    }
}

/// Returns whether the address is `0.0.0.0` or `::`.
pub(super) fn is_wildcard(address: &str) -> bool {
    address.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

/// Returns whether the address is `127.0.0.1` or `::1`.
pub(super) fn is_localhost(address: &str) -> bool {
    let ip = address.parse::<IpAddr>();
    ip.is_ok_and(|ip| ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST)
}

/// Checks for an IP address or an empty string.
pub(super) fn check_optional_ip(address: &str, field: &str, report: &mut Report) {
    if !address.is_empty() && address.parse::<IpAddr>().is_err() {
        report.reject(field, "has to be a valid IP address");
    }
}

/// Returns whether `name` is a DNS name. Underscores are allowed because container names use them.
/// A numeric last label indicates a mistyped IP address.
fn is_host_name(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    let label = |label: &str| {
        let is_valid = |c: u8| c.is_ascii_alphanumeric() || c == b'-' || c == b'_';
        (1..=63).contains(&label.len())
            && label.bytes().all(is_valid)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    name.len() <= 253 && name.split('.').all(label) && !last.bytes().all(|c| c.is_ascii_digit())
}
