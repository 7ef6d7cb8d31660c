//! The nftables rules that redirect a host's traffic to its proxy. Performs no I/O.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{Ipv4Addr, Ipv6Addr};

use higuma_model::spec::TransparentProxying;
use ipnet::IpNet;

use super::args::PortRange;

/// Removes the table. Declaring it first makes that succeed if it does not exist.
pub(super) const DELETE: &str = "table inet higuma\ndelete table inet higuma\n";

/// Only new connections are redirected. Connection tracking may first see an open one mid-stream.
const NOT_SYN: &str = "tcp flags & (syn | ack) != syn return";
/// The VIPs: 240.0.0.0/4 without the broadcast address.
const VIPS: &str = "240.0.0.0-255.255.255.254";

/// The queries that go to the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DnsCapture {
    None,
    /// Those to a resolver on this host. Capturing that resolver's own queries would create a loop.
    Local,
    All,
}

/// The traffic of one direction that bypasses the proxy.
#[derive(Debug, Clone, Default)]
pub(super) struct Exclusions {
    pub(super) ports: BTreeSet<PortRange>,
    pub(super) networks: Vec<IpNet>,
}

#[derive(Debug, Clone)]
pub(super) struct Rules {
    pub(super) proxy_uid: u32,
    pub(super) redirects_inbound: bool,
    pub(super) inbound_port: u16,
    pub(super) outbound_port: u16,
    pub(super) dns_port: u16,
    pub(super) dns: DnsCapture,
    pub(super) inbound: Exclusions,
    pub(super) outbound: Exclusions,
    pub(super) excluded_uids: BTreeSet<u32>,
}

impl Rules {
    /// Returns a script for `nft -f` that replaces the table in one transaction.
    pub(super) fn script(&self) -> String {
        // Container runtimes translate addresses at -100. Published ports are theirs, but DNS is not.
        let chains = [
            ("inbound", "nat hook prerouting priority -90", self.inbound_chain()),
            ("inbound_guard", "filter hook input priority filter", self.inbound_guard_chain()),
            ("outbound", "nat hook output priority -110", self.outbound_chain()),
            ("dns_zone", "filter hook output priority raw", self.dns_zone_chain()),
            ("guard", "filter hook output priority filter", self.guard_chain()),
            ("source", "nat hook postrouting priority srcnat", self.source_chain()),
        ];
        let chains = chains.into_iter().filter(|(.., rules)| !rules.is_empty());
        let chains = chains.map(|(name, hook, rules)| {
            format!("  chain {name} {{\n    type {hook};\n    {}\n  }}\n", rules.join("\n    "))
        });
        format!("{DELETE}table inet higuma {{\n{}}}\n", chains.collect::<String>())
    }

    fn inbound_chain(&self) -> Vec<String> {
        let redirect = format!("meta l4proto tcp redirect to :{}", self.inbound_port);
        self.for_inbound("fib daddr type != local return", redirect)
    }

    /// A client can avoid the redirection: a stray ACK creates a connection tracking entry, and a
    /// SYN that reuses it is not translated.
    fn inbound_guard_chain(&self) -> Vec<String> {
        self.for_inbound("iif lo return", format!("tcp dport != {} drop", self.inbound_port))
    }

    /// Returns a chain that applies `action` to the new connections that are not excluded.
    fn for_inbound(&self, first: &str, action: String) -> Vec<String> {
        let rules = [first, NOT_SYN].map(str::to_owned).into_iter();
        let rules = rules.chain(self.inbound.rules("saddr")).chain([action]);
        rules.filter(|_| self.redirects_inbound).collect()
    }

    /// Applications may trust `::1`, so they see the proxy's connections come from their own address.
    fn source_chain(&self) -> Vec<String> {
        let source = TransparentProxying::source_for(Ipv6Addr::UNSPECIFIED.into());
        let proxy = format!("meta skuid {} ip6 saddr {source}", self.proxy_uid);
        vec![format!("{proxy} ip6 daddr != {source} meta l4proto tcp snat ip6 to ip6 daddr")]
    }

    fn outbound_chain(&self) -> Vec<String> {
        let Self { proxy_uid: uid, outbound_port, dns_port, .. } = self;
        let mut rules = vec![NOT_SYN.to_owned()];
        // The proxy's call to its own instance must pass through its inbound, like any other.
        if self.redirects_inbound {
            let port = self.inbound_port;
            let v4 = TransparentProxying::source_for(Ipv4Addr::UNSPECIFIED.into());
            let v6 = TransparentProxying::source_for(Ipv6Addr::UNSPECIFIED.into());
            let ports = set("tcp dport != ", &self.inbound.ports, " ").unwrap_or_default();
            for addresses in
                [format!("ip daddr != 127.0.0.0/8 ip saddr != {v4}"), format!("ip6 saddr != {v6}")]
            {
                rules.push(format!(
                    "meta skuid {uid} meta l4proto tcp fib daddr type local {addresses} \
                     {ports}redirect to :{port}"
                ));
            }
        }
        rules.push(format!("meta skuid {uid} return"));
        rules.extend(set("meta skuid ", &self.excluded_uids, " return"));
        rules.push(format!("ip daddr {VIPS} meta l4proto tcp redirect to :{outbound_port}"));
        rules.extend(self.outbound.networks("daddr"));
        let dns = format!("meta l4proto {{ tcp, udp }} th dport 53 redirect to :{dns_port}");
        rules.extend(match self.dns {
            DnsCapture::None => None,
            DnsCapture::Local => Some(format!("fib daddr type local {dns}")),
            DnsCapture::All => Some(dns),
        });
        rules.push("tcp dport 53 return".to_owned());
        rules.push("fib daddr type local return".to_owned());
        rules.extend(set("tcp dport ", &self.outbound.ports, " return"));
        rules.push(format!("meta l4proto tcp redirect to :{outbound_port}"));
        rules
    }

    /// Without their own zone, the proxy's queries would share connection tracking entries, and thus
    /// verdicts, with earlier queries of the application from the same port.
    fn dns_zone_chain(&self) -> Vec<String> {
        let rule = format!("meta skuid {} udp dport 53 ct original zone set 1", self.proxy_uid);
        if self.dns == DnsCapture::None { Vec::new() } else { vec![rule] }
    }

    /// Keeps the proxy from passing a connection through to itself, other users from answering in its
    /// place, and VIPs from leaving the host. The agent relies on the first rule to check the ports.
    fn guard_chain(&self) -> Vec<String> {
        let Self { proxy_uid: uid, inbound_port, outbound_port, dns_port, .. } = self;
        let ports = format!("{{ {inbound_port}, {outbound_port}, {dns_port} }}");
        let (direct, reject) = ("ct status & dnat == 0", "reject with tcp reset");
        vec![
            format!("meta skuid {uid} fib daddr type local tcp dport {ports} {direct} {reject}"),
            format!("meta skuid != {uid} th sport {ports} ct status dnat ct direction reply drop"),
            format!("ip daddr {VIPS} meta l4proto tcp {reject}"),
        ]
    }
}

impl Exclusions {
    fn rules(&self, address: &str) -> impl Iterator<Item = String> {
        self.networks(address).chain(set("tcp dport ", &self.ports, " return"))
    }

    fn networks(&self, address: &str) -> impl Iterator<Item = String> {
        let (v4, v6): (Vec<_>, Vec<_>) = IpNet::aggregate(&self.networks)
            .into_iter()
            .partition(|net| matches!(net, IpNet::V4(_)));
        let rule = |family, networks| set(&format!("{family} {address} "), networks, " return");
        [rule("ip", v4), rule("ip6", v6)].into_iter().flatten()
    }
}

/// Formats an anonymous set between two texts, or returns `None` if it is empty.
fn set(before: &str, items: impl IntoIterator<Item = impl Display>, after: &str) -> Option<String> {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{before}{{ {} }}{after}", items.join(", ")))
}
