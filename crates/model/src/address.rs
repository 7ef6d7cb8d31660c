//! Validation of advertised addresses, which must identify the same host to every client.

use std::net::IpAddr;

use crate::spec::{Dataplane, ZoneEgress, ZoneIngress};
use crate::violation::path;
use crate::{Kind, Spec, vip};

/// The policy for advertising loopback addresses. They work only if all proxies and control planes
/// share one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loopback {
    Denied,
    Allowed,
}

/// Returns the reason why `ip` cannot be advertised, phrased to follow the address in a message.
pub fn advertise_error(ip: IpAddr, loopback: Loopback) -> Option<&'static str> {
    let ip = ip.to_canonical();
    if ip.is_unspecified() {
        return Some("must not be 0.0.0.0 or ::");
    }
    if ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast()) {
        return Some("must be a unicast address");
    }
    if vip::is_in_range(ip) {
        return Some("must not be in 240.0.0.0/4, where callers would reach their own proxy");
    }
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if link_local {
        return Some("must not be link-local, because other networks cannot reach it");
    }
    (ip.is_loopback() && loopback == Loopback::Denied).then_some(
        "is a loopback address, which other hosts cannot reach. Use a routable address or, \
         for a single-host setup, start the zone control plane with \
         --allow-loopback-addresses",
    )
}

/// Returns the IP addresses in a proxy's spec that other hosts connect to, with their field paths.
pub fn advertised_addresses(kind: Kind, spec: &Spec) -> Vec<(String, IpAddr)> {
    let Spec::Json(json) = spec else { return Vec::new() };
    let mut fields = Vec::new();
    match kind {
        Kind::Dataplane => {
            let Ok(dataplane) = serde_json::from_str::<Dataplane>(json) else { return Vec::new() };
            let networking = dataplane.networking;
            fields.push(("networking.address".to_owned(), networking.address));
            let advertised = "networking.advertisedAddress".to_owned();
            fields.push((advertised, networking.advertised_address));
            for (index, inbound) in networking.inbound.into_iter().enumerate() {
                let field = path::index("networking.inbound", index);
                fields.push((path::field(&field, "address"), inbound.address));
            }
        }
        Kind::ZoneIngress => {
            let Ok(ingress) = serde_json::from_str::<ZoneIngress>(json) else { return Vec::new() };
            let advertised = ingress.networking.advertised_address;
            fields.push(("networking.advertisedAddress".to_owned(), advertised));
        }
        Kind::ZoneEgress => {
            let egress = serde_json::from_str::<ZoneEgress>(json).unwrap_or_default();
            fields.push(("networking.address".to_owned(), egress.networking.address));
        }
        _ => {}
    }
    let parsed = fields.into_iter().filter_map(|(field, text)| Some((field, text.parse().ok()?)));
    parsed.filter(|(_, ip): &(String, IpAddr)| !ip.is_unspecified()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_address_must_be_routable_unicast() {
        struct Case {
            address: &'static str,
            valid: bool,
            valid_with_loopback: bool,
        }
        let case =
            |address, valid, valid_with_loopback| Case { address, valid, valid_with_loopback };
        for case in [
            case("10.0.0.1", true, true),
            case("2001:db8::1", true, true),
            case("127.0.0.1", false, true),
            case("127.99.0.1", false, true),
            case("::1", false, true),
            case("::ffff:127.0.0.1", false, true),
            case("0.0.0.0", false, false),
            case("::", false, false),
            case("169.254.169.254", false, false),
            case("fe80::1", false, false),
            case("224.0.0.1", false, false),
            case("240.1.2.3", false, false),
            case("::ffff:254.1.2.3", false, false),
            case("ff02::1", false, false),
            case("255.255.255.255", false, false),
        ] {
            let ip = case.address.parse().unwrap();
            let is_valid = |loopback| advertise_error(ip, loopback).is_none();
            let actual = (is_valid(Loopback::Denied), is_valid(Loopback::Allowed));
            assert_eq!(actual, (case.valid, case.valid_with_loopback), "{}", case.address);
        }
    }
}
