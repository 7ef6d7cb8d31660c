//! The nftables rules that redirect a host's traffic to its proxy. Performs no I/O.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use higuma_model::spec::TransparentProxying;
use ipnet::IpNet;

use super::args::PortRange;
use super::inbounds::{InboundSet, Operation};

/// Removes the table. Declaring it first makes that succeed if it does not exist.
pub(super) const DELETE: &str = "table inet higuma\ndelete table inet higuma\n";

/// Only new connections are redirected. Connection tracking may first see an open one mid-stream.
const NOT_SYN: &str = "tcp flags & (syn | ack) != syn return";
/// The VIPs: 240.0.0.0/4 without the broadcast address.
const VIPS: &str = "240.0.0.0-255.255.255.254";

/// A port of the VIPs that refuses the proxy's connections whenever the rules are installed.
pub(super) const INSTALLED_PROBE_PORT: u16 = 9;
/// Like [`INSTALLED_PROBE_PORT`], but it does not respond while the rules are on standby.
pub(super) const ACTIVE_PROBE_PORT: u16 = 10;

/// Removes the table's rules, but keeps the sets that the agent maintains: the host's current and former resolvers,
/// of which it has three at a time, and each [`InboundSet`].
const RESET: &str = "\
table inet higuma {
  set resolvers4 { type ipv4_addr; flags dynamic; size 256; }
  set resolvers6 { type ipv6_addr; flags dynamic; size 256; }
  set inbounds { type inet_service; flags dynamic; size 65535; }
  set strict { type inet_service; flags dynamic; size 65535; }
  set permissive { type pkt_type; flags dynamic; size 8; }
}
flush table inet higuma
";
/// Matches while [`InboundSet::Permissive`] is set. A lookup needs a key, which this is for all packets to the host.
const IS_PERMISSIVE: &str = "meta pkttype @permissive";

/// Rules that give a redirected packet the destination that its sender chose.
const TO_ORIGINAL: &[&str] = &[
    "meta l4proto tcp tcp dport set ct original proto-dst",
    "meta l4proto udp udp dport set ct original proto-dst",
    "meta nfproto ipv4 ip daddr set ct original ip daddr",
    "meta nfproto ipv6 ip6 daddr set ct original ip6 daddr",
];
/// Rules that undo [`TO_ORIGINAL`].
const TO_PROXY: &[&str] = &[
    "meta l4proto tcp tcp dport set ct reply proto-src",
    "meta l4proto udp udp dport set ct reply proto-src",
    "meta nfproto ipv4 ip daddr set ct reply ip saddr",
    "meta nfproto ipv6 ip6 daddr set ct reply ip6 saddr",
];

/// Which of the queries to the host's resolvers go to the proxy. Those to other servers never do.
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

/// A base chain of the table.
struct Chain {
    name: &'static str,
    /// The chain's type, hook and priority.
    hook: &'static str,
    rules: Vec<String>,
}

impl Chain {
    fn new(name: &'static str, hook: &'static str, rules: Vec<String>) -> Self {
        Self { name, hook, rules }
    }
}

/// Returns a script that adds the chains, even those without rules: a chain cannot get its hook later.
fn add_chains(chains: &[Chain]) -> String {
    let mut script = "table inet higuma {\n".to_owned();
    for Chain { name, hook, rules } in chains {
        script += &format!("  chain {name} {{\n    type {hook};\n");
        for rule in rules {
            script += &format!("    {rule}\n");
        }
        script += "  }\n";
    }
    script + "}\n"
}

/// Returns a script that stops redirecting new connections. The chains remain, because the kernel
/// translates the packets of open connections only while there is a NAT chain.
pub(super) fn stop_redirecting() -> String {
    let mut script = String::new();
    for name in ["inbound", "inbound_last", "inbound_guard", "outbound", "dns_zone"] {
        script += &format!("add chain inet higuma {name}\nflush chain inet higuma {name}\n");
    }
    script
}

/// Returns a script that captures the queries to `server` before the agent has announced it.
pub(super) fn add_resolver(server: IpAddr) -> String {
    let set = if server.is_ipv4() { "resolvers4" } else { "resolvers6" };
    format!("add element inet higuma {set} {{ {server} }}\n")
}

impl Rules {
    /// Returns a script for `nft -f` that replaces the rules in one transaction.
    pub(super) fn script(&self) -> String {
        let chains = [
            Chain::new("inbound", "nat hook prerouting priority -110", self.inbound_chain()),
            Chain::new(
                "inbound_last",
                "nat hook prerouting priority 1000",
                self.inbound_last_chain(),
            ),
            Chain::new(
                "inbound_guard",
                "filter hook input priority -170",
                self.inbound_guard_chain(),
            ),
            Chain::new("application", "nat hook output priority -120", self.application_chain()),
            Chain::new("outbound", "nat hook output priority -110", self.outbound_chain()),
            Chain::new("resolvers", "filter hook output priority raw", self.resolvers_chain()),
            Chain::new(
                "announcements",
                "filter hook output priority raw",
                self.announcements_chain(),
            ),
            Chain::new("dns_zone", "filter hook output priority raw", self.dns_zone_chain()),
            Chain::new("guard", "filter hook output priority -95", self.guard_chain()),
            Chain::new("source", "nat hook postrouting priority srcnat", self.source_chain()),
        ];
        format!("{RESET}{}", add_chains(&chains))
    }

    /// Returns a script with which the agent can start, but which leaves existing traffic alone.
    pub(super) fn standby_script(&self) -> String {
        let uid = self.proxy_uid;
        let rule = format!("add rule inet higuma outbound ip daddr {VIPS} meta l4proto tcp");

        let mut script = self.script() + &stop_redirecting();
        script += &format!("{rule} meta skuid != {uid} redirect to :{}\n", self.outbound_port);
        script += &format!("{rule} tcp dport {ACTIVE_PROBE_PORT} drop\n");
        script
    }

    /// Returns an addition to [`script`](Self::script) that keeps the host's firewall working.
    ///
    /// A firewall runs after the redirection, so it would see only the proxy's ports, and no table
    /// can override another's verdict. The first packet of a connection therefore gets its original
    /// destination back while it passes the firewall's priorities.
    pub(super) fn firewall_script(&self) -> String {
        let inbound = |destination: &[&str]| {
            let mut rules = vec!["iif lo return".to_owned()];
            rules.extend(for_redirected(&[self.inbound_port], destination));
            rules
        };
        let outbound_ports = [self.outbound_port, self.dns_port];
        let outbound = |destination: &[&str]| for_redirected(&outbound_ports, destination);

        add_chains(&[
            Chain::new(
                "before_prerouting",
                "filter hook prerouting priority -99",
                inbound(TO_ORIGINAL),
            ),
            Chain::new(
                "after_prerouting",
                "filter hook prerouting priority 1000",
                inbound(TO_PROXY),
            ),
            Chain::new("before_input", "filter hook input priority -160", inbound(TO_ORIGINAL)),
            Chain::new("after_input", "filter hook input priority 1000", inbound(TO_PROXY)),
            Chain::new("before_output", "filter hook output priority -90", outbound(TO_ORIGINAL)),
            Chain::new("after_output", "filter hook output priority 1000", outbound(TO_PROXY)),
        ])
    }

    /// Returns an addition to [`script`](Self::script) that overrides the host's `notrack` rules for the connections
    /// that the proxy needs. Those rules skip a packet that already has a zone.
    pub(super) fn tracking_script(&self) -> String {
        let Self { inbound_port, outbound_port, .. } = self;
        let track = |condition: &str| format!("{condition} ct zone set 0");

        let input = vec![track("tcp dport @inbounds fib daddr type local")];
        let output = vec![
            track("tcp sport @inbounds"),
            track("oif lo tcp dport @inbounds"),
            track(&format!("tcp sport {{ {inbound_port}, {outbound_port} }}")),
            track(&format!("ip daddr {VIPS} meta l4proto tcp")),
        ];
        add_chains(&[
            Chain::new("track_input", "filter hook prerouting priority -310", input),
            Chain::new("track_output", "filter hook output priority -310", output),
        ])
    }

    /// The proxy calls the application from a loopback address, which cannot be routed to a container.
    /// Translating the destination to itself skips the runtime's rule, and reaches its listening socket.
    fn application_chain(&self) -> Vec<String> {
        let proxy = format!("meta skuid {} meta l4proto tcp", self.proxy_uid);
        let v4 = TransparentProxying::source_for(Ipv4Addr::UNSPECIFIED.into());
        let v6 = TransparentProxying::source_for(Ipv6Addr::UNSPECIFIED.into());
        vec![
            format!("{proxy} ip saddr {v4} dnat ip to ip daddr"),
            format!("{proxy} ip6 saddr {v6} ip6 daddr != {v6} dnat ip6 to ip6 daddr"),
        ]
    }

    /// The host's resolvers can change, and the agent has no privileges to change rules. It announces
    /// each resolver by addressing an empty datagram to it, which never leaves the host.
    fn resolvers_chain(&self) -> Vec<String> {
        let Self { proxy_uid: uid, dns_port, .. } = self;
        let announcement = format!("udp dport {dns_port} udp length 8 meta skuid {uid}");
        vec![
            format!("{announcement} add @resolvers4 {{ ip daddr }}"),
            format!("{announcement} add @resolvers6 {{ ip6 daddr }}"),
            format!("{announcement} drop"),
        ]
    }

    /// Applies the datagrams of [`Inbounds`](super::Inbounds).
    fn announcements_chain(&self) -> Vec<String> {
        let mut rules = vec![format!("meta skuid != {} return", self.proxy_uid)];
        for set in InboundSet::ALL {
            let element = match set {
                InboundSet::Ports => "@inbounds { udp dport }",
                InboundSet::StrictPorts => "@strict { udp dport }",
                InboundSet::Permissive => "@permissive { meta pkttype }",
            };
            for (operation, verb) in [(Operation::Add, "add"), (Operation::Delete, "delete")] {
                let announcement = format!("udp length 8 ip daddr {}", set.address(operation));
                rules.push(format!("{announcement} {verb} {element}"));
                rules.push(format!("{announcement} drop"));
            }
        }
        rules
    }

    /// Precedes the host's own translations, such as a container's published ports, so that they cannot bypass mTLS.
    /// They come first only for a connection that the proxy would pass through.
    fn inbound_chain(&self) -> Vec<String> {
        let is_undeclared = format!("{IS_PERMISSIVE} tcp dport != @inbounds return");
        self.for_inbound("fib daddr type != local return", vec![is_undeclared, self.redirect()])
    }

    /// Redirects the connections that the host has not translated, so that strict mTLS can close them later.
    fn inbound_last_chain(&self) -> Vec<String> {
        self.for_inbound("fib daddr type != local return", vec![self.redirect()])
    }

    fn redirect(&self) -> String {
        format!("meta l4proto tcp redirect to :{}", self.inbound_port)
    }

    /// A client can avoid the redirection: a stray ACK creates a connection tracking entry, and a
    /// SYN that reuses it is not translated.
    fn inbound_guard_chain(&self) -> Vec<String> {
        let mut actions = Vec::new();
        // The host may translate an excluded port to another one.
        for ports in &self.inbound.ports {
            actions.push(format!("meta l4proto tcp ct original proto-dst {ports} return"));
        }
        for is_left_to_host in ["ct status dnat", "ct state untracked"] {
            actions.push(format!("{IS_PERMISSIVE} tcp dport != @strict {is_left_to_host} return"));
        }
        actions.push(format!("tcp dport != {} drop", self.inbound_port));
        self.for_inbound("iif lo return", actions)
    }

    /// Returns a chain that applies `actions` to the new connections that are not excluded.
    fn for_inbound(&self, first: &str, actions: Vec<String>) -> Vec<String> {
        if !self.redirects_inbound {
            return Vec::new();
        }

        let mut rules = vec![first.to_owned(), NOT_SYN.to_owned()];
        rules.extend(self.inbound.rules("saddr"));
        rules.extend(actions);
        rules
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
        // A socket for a link-local address is bound to its interface, and so cannot be redirected to loopback.
        for resolver in ["ip daddr @resolvers4", "ip6 daddr != fe80::/10 ip6 daddr @resolvers6"] {
            match self.dns {
                DnsCapture::None => {}
                DnsCapture::Local => rules.push(format!("{resolver} fib daddr type local {dns}")),
                DnsCapture::All => rules.push(format!("{resolver} {dns}")),
            }
        }
        if self.dns == DnsCapture::All {
            rules.push("ip6 daddr @resolvers6 tcp dport 53 return".to_owned());
        } else {
            rules.push("tcp dport 53 return".to_owned());
        }
        rules.push("fib daddr type local return".to_owned());
        rules.extend(set("tcp dport ", &self.outbound.ports, " return"));
        rules.push(format!("meta l4proto tcp redirect to :{outbound_port}"));
        rules
    }

    /// Queries from one port share a connection tracking entry, and thus a verdict. Zones separate
    /// those of the proxy, those of applications, and those sent while nothing is redirected.
    fn dns_zone_chain(&self) -> Vec<String> {
        if self.dns == DnsCapture::None {
            return Vec::new();
        }
        vec![
            format!("meta skuid {} udp dport 53 ct original zone set 1 return", self.proxy_uid),
            "udp dport 53 ct original zone set 2".to_owned(),
        ]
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

/// Returns a chain that applies `actions` to the new connections that were redirected to `ports`.
fn for_redirected(ports: &[u16], actions: &[&str]) -> Vec<String> {
    let mut rules = vec![
        "ct state != new return".to_owned(),
        "ct status & dnat == 0 return".to_owned(),
        "meta l4proto != { tcp, udp } return".to_owned(),
    ];

    // nft 1.0 would list a set of these ports in a form that it cannot load again.
    let is_other: String =
        ports.iter().map(|port| format!(" ct reply proto-src != {port}")).collect();
    for protocol in ["tcp", "udp"] {
        rules.push(format!("meta l4proto {protocol}{is_other} return"));
    }

    rules.extend(actions.iter().map(ToString::to_string));
    rules
}

/// Formats an anonymous set between two texts, or returns `None` if it is empty.
fn set(before: &str, items: impl IntoIterator<Item = impl Display>, after: &str) -> Option<String> {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| format!("{before}{{ {} }}{after}", items.join(", ")))
}
