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
    Loopback,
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
    /// `None` leaves inbound traffic alone.
    pub(super) inbound_port: Option<u16>,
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
            ("outbound", "nat hook output priority -110", self.outbound_chain()),
            ("dns_zone", "filter hook output priority raw", self.dns_zone_chain()),
            ("guard", "filter hook output priority filter", self.guard_chain()),
        ];
        let chains = chains.into_iter().filter(|(.., rules)| !rules.is_empty());
        let chains = chains.map(|(name, hook, rules)| {
            format!("  chain {name} {{\n    type {hook};\n    {}\n  }}\n", rules.join("\n    "))
        });
        format!("{DELETE}table inet higuma {{\n{}}}\n", chains.collect::<String>())
    }

    fn inbound_chain(&self) -> Vec<String> {
        let Some(port) = self.inbound_port else { return Vec::new() };
        let mut rules = vec!["fib daddr type != local return".to_owned(), NOT_SYN.to_owned()];
        rules.extend(self.inbound.rules("saddr"));
        rules.push(format!("meta l4proto tcp redirect to :{port}"));
        rules
    }

    fn outbound_chain(&self) -> Vec<String> {
        let Self { proxy_uid: uid, outbound_port, dns_port, .. } = self;
        let mut rules = vec![NOT_SYN.to_owned()];
        // The proxy's call to its own instance must pass through its inbound, like any other.
        if let Some(port) = self.inbound_port {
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
        let servers: &[&str] = match self.dns {
            DnsCapture::None => &[],
            DnsCapture::Loopback => &["ip daddr 127.0.0.0/8 ", "ip6 daddr ::1 "],
            DnsCapture::All => &[""],
        };
        let dns = "meta l4proto { tcp, udp } th dport 53";
        rules.extend(servers.iter().map(|to| format!("{to}{dns} redirect to :{dns_port}")));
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

    /// Keeps the proxy from passing a connection through to itself, and VIPs from leaving the host.
    fn guard_chain(&self) -> Vec<String> {
        let ports = self.inbound_port.into_iter().chain([self.outbound_port]);
        let own = format!("meta skuid {} fib daddr type local tcp dport ", self.proxy_uid);
        let reject = " reject with tcp reset";
        let looped = set(&own, ports, &format!(" ct status & dnat == 0{reject}"));
        looped.into_iter().chain([format!("ip daddr {VIPS} meta l4proto tcp{reject}")]).collect()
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
