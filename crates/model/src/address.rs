//! Which addresses may be announced: others connect to them, so they must mean the same host to
//! everyone.

use std::net::IpAddr;

use crate::spec::{Dataplane, ZoneIngress};
use crate::violation::path;
use crate::{Kind, Spec};

/// Whether addresses such as 127.0.0.1 may be announced: only where all proxies and control planes
/// are on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loopback {
    Refused,
    Allowed,
}

/// Why an address can't be announced, if it can't; goes on from the address.
pub fn unannounceable(ip: IpAddr, loopback: Loopback) -> Option<&'static str> {
    let ip = ip.to_canonical();
    if ip.is_unspecified() {
        return Some("must not be 0.0.0.0 or ::");
    }
    if ip.is_multicast() || matches!(ip, IpAddr::V4(ip) if ip.is_broadcast()) {
        return Some("must be the address of one host");
    }
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if link_local {
        return Some("must not be link-local: it means another host on each network");
    }
    (ip.is_loopback() && loopback == Loopback::Refused).then_some(
        "is a loopback address, which means another host to each proxy: give one that others reach. \
         Where all are on one host, start the zone's control plane with --allow-loopback-addresses",
    )
}

/// The fields of a proxy's spec that other hosts connect to, with the IP addresses in them.
pub fn announced(kind: Kind, spec: &Spec) -> Vec<(String, IpAddr)> {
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
                let at = path::index("networking.inbound", index);
                fields.push((path::field(&at, "address"), inbound.address));
            }
        }
        Kind::ZoneIngress => {
            let Ok(ingress) = serde_json::from_str::<ZoneIngress>(json) else { return Vec::new() };
            let advertised = ingress.networking.advertised_address;
            fields.push(("networking.advertisedAddress".to_owned(), advertised));
        }
        _ => {}
    }
    let parsed = fields.into_iter().filter_map(|(at, text)| Some((at, text.parse().ok()?)));
    parsed.filter(|(_, ip): &(String, IpAddr)| !ip.is_unspecified()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announced_address_means_one_host() {
        struct Case {
            address: &'static str,
            announced: bool,
            on_one_host: bool,
        }
        let case = |address, announced, on_one_host| Case { address, announced, on_one_host };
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
            case("ff02::1", false, false),
            case("255.255.255.255", false, false),
        ] {
            let ip = case.address.parse().unwrap();
            let may = |loopback| unannounceable(ip, loopback).is_none();
            let found = (may(Loopback::Refused), may(Loopback::Allowed));
            assert_eq!(found, (case.announced, case.on_one_host), "{}", case.address);
        }
    }
}
