//! The addresses at which a proxy is reached within its zone. They must be unique: Envoy listens
//! with SO_REUSEPORT, so two proxies on one address would split its connections at random.

use std::collections::BTreeSet;
use std::net::IpAddr;

use higuma_model::spec::Dataplane;
use higuma_model::{Document, Kind, Spec, check};

/// An address and a port.
pub(crate) type Address = (IpAddr, u16);

/// The addresses that a proxy asks for.
#[derive(Debug, Default)]
pub(crate) struct AddressClaims {
    /// See [`contestable`].
    pub(crate) addresses: Vec<Address>,
    pub(crate) services: BTreeSet<String>,
}

impl AddressClaims {
    /// Returns whether a running proxy with the services `held` keeps this one from an address without proving that it
    /// is there. Anyone can name an address, so that takes a credential for one of the same services.
    pub(super) fn shares_service<'a>(&self, mut held: impl Iterator<Item = &'a str>) -> bool {
        held.any(|service| self.services.contains(service))
    }
}

/// Returns whether a proxy that connects from `source` is on the host that has `address`.
pub(super) fn is_at(source: Option<IpAddr>, address: IpAddr) -> bool {
    source.is_some_and(|source| source == address || source.is_loopback() && address.is_loopback())
}

/// Returns the advertised inbound addresses of a Dataplane. Ignores DNS names, and ingresses, which
/// may advertise a shared load balancer.
pub(crate) fn addresses(document: &Document) -> Vec<Address> {
    match check(document, false) {
        Ok(checked) if document.kind == Kind::Dataplane => spec_addresses(&checked.spec),
        _ => Vec::new(),
    }
}

/// Returns the advertised inbound addresses of a stored Dataplane.
pub(crate) fn spec_addresses(spec: &Spec) -> Vec<Address> {
    let Spec::Json(json) = spec else { return Vec::new() };
    let networking = serde_json::from_str::<Dataplane>(json).unwrap_or_default().networking;
    let advertised = networking.advertised_address.parse().ok();
    let resolve = |(address, port): (&str, u16)| {
        if !networking.advertised_address.is_empty() {
            return Some((advertised?, port));
        }
        let inbound_ip = address.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified());
        Some((inbound_ip.or_else(|| networking.address.parse().ok())?, port))
    };
    let inbounds = networking.inbound.iter().map(|inbound| (&*inbound.address, inbound.port));
    inbounds.filter_map(resolve).collect()
}

/// Returns the addresses that a proxy gets only if no running proxy has claimed them. Claims are
/// unverified, so they do not lock a proxy out of an address that it is registered at, or that it
/// connects from: there, `dp run` has checked that the port is free.
pub(super) fn contestable(
    document: &Document,
    stored: Option<&Spec>,
    source: Option<IpAddr>,
) -> Vec<Address> {
    let registered = stored.map(spec_addresses).unwrap_or_default();
    let source = source.filter(|ip| !ip.is_loopback());
    let mut claimed = addresses(document);
    claimed.retain(|address| !registered.contains(address) && Some(address.0) != source);
    claimed
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::dataplane;
    use serde_json::json;

    use super::*;

    #[test]
    fn source_address_is_not_contestable() {
        let pay = dataplane("pay-1").address("10.1.0.3").tag("kuma.io/service", "pay");
        let pay = pay.inbound(80).document();
        assert_eq!(contestable(&pay, None, "10.1.0.3".parse().ok()), []);
        assert_eq!(contestable(&pay, None, "10.1.0.4".parse().ok()).len(), 1);
    }

    #[test]
    fn uses_advertised_inbound_addresses() {
        let at = |address: &str, port: u16| (address.parse::<IpAddr>().unwrap(), port);
        let web = dataplane("web-1").address("10.1.0.3").tag("kuma.io/service", "web");
        let mut document = web.inbound(80).inbound(81).inbound(82).outbound(90, "api").document();
        let inbounds = &mut document.spec["networking"]["inbound"];
        inbounds[1]["address"] = json!("0.0.0.0");
        inbounds[1]["servicePort"] = json!(8081);
        inbounds[2]["address"] = json!("10.1.0.4");
        let expected = [at("10.1.0.3", 80), at("10.1.0.3", 81), at("10.1.0.4", 82)];
        assert_eq!(addresses(&document), expected);
        document.spec["networking"]["address"] = json!("web.internal");
        assert_eq!(addresses(&document), [at("10.1.0.4", 82)]);
        document.spec["networking"]["advertisedAddress"] = json!("192.168.1.9");
        assert_eq!(addresses(&document), [80, 81, 82].map(|port| at("192.168.1.9", port)));
    }
}
