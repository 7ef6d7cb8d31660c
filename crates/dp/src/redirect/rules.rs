//! The nftables rules that redirect a host's traffic to its proxy. Performs no I/O.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use higuma_model::capability::IPV6_CALLER;
use higuma_model::spec::TransparentProxying;
use ipnet::IpNet;

use super::args::PortRange;
use super::inbounds::{Announcement, LIVENESS_ADDRESS, LIVENESS_TTL};

/// Removes the table. Declaring it first makes that succeed if it does not exist.
pub(super) const DELETE: &str = "table inet higuma\ndelete table inet higuma\n";

/// Like [`DELETE`], for the table of [`bound_outbounds_script`].
pub(super) const DELETE_BOUND_OUTBOUNDS: &str =
    "table ip higuma_outbounds\ndelete table ip higuma_outbounds\n";

/// Only new connections are redirected. Connection tracking may first see an open one mid-stream.
const NOT_SYN: &str = "tcp flags & (syn | ack) != syn return";
/// The VIPs: 240.0.0.0/4 without the broadcast address.
const VIPS: &str = "240.0.0.0-255.255.255.254";

/// The address from which applications get the proxy's IPv4 connections.
const IPV4_CALLER: IpAddr = TransparentProxying::source_for(IpAddr::V4(Ipv4Addr::UNSPECIFIED));

/// A port of the VIPs that refuses the proxy's connections whenever the rules are installed.
pub(super) const INSTALLED_PROBE_PORT: u16 = 9;
/// Like [`INSTALLED_PROBE_PORT`], but it does not respond while the rules are on standby.
pub(super) const ACTIVE_PROBE_PORT: u16 = 10;
/// A VIP that refuses the proxy's connections, except that it does not respond on the excluded inbound ports.
pub(super) const INBOUND_PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 1);

/// Empties the table, except for the [announcements](Announcement) of the agent. Its inbounds outlast its mode, so
/// that none bypasses the proxy while they expire. A registration outlasts the five minutes for which a zone keeps a
/// disconnected proxy. The other sets have the host's current and former resolvers.
const RESET: &str = "\
table inet higuma {
  set resolvers4 { type ipv4_addr; flags dynamic; size 256; }
  set resolvers6 { type ipv6_addr; flags dynamic; size 256; }
  set inbounds4 { type ipv4_addr . inet_service; flags dynamic, timeout; timeout 2m; size 65535; }
  set inbounds6 { type ipv6_addr . inet_service; flags dynamic, timeout; timeout 2m; size 65535; }
  set ports { type inet_service; flags dynamic, timeout; timeout 2m; size 65535; }
  set permissive { type pkt_type; flags dynamic, timeout; timeout 90s; size 8; }
  set without_tls { type pkt_type; flags dynamic, timeout; timeout 90s; size 8; }
  set registered { type inet_service; flags dynamic, timeout; timeout 6m; size 65535; }
  set listening { type nf_proto . inet_service; flags dynamic, timeout; timeout 2s; size 256; }
  set running { type pkt_type; flags dynamic, timeout; timeout 2s; size 8; }
  set deregistered { type pkt_type; flags dynamic; size 8; }
}
flush table inet higuma
flush set inet higuma resolvers4
flush set inet higuma resolvers6
";
/// Rules that skip the connections that the proxy would only pass through, so that servers keep seeing their clients'
/// addresses. The set `permissive` is a flag, whose key is the same for all packets to the host.
const PASSED_THROUGH: [&str; 2] = [
    "meta pkttype @permissive ip daddr . tcp dport != @inbounds4 return",
    "meta pkttype @permissive ip6 daddr . tcp dport != @inbounds6 return",
];
/// A rule that skips the connections to a port that no inbound has at any address.
const OTHER_PORT: &str = "tcp dport != @ports return";
const TO_INBOUND: [&str; 2] =
    ["ip daddr . tcp dport @inbounds4", "ip6 daddr . tcp dport @inbounds6"];
const FROM_INBOUND: [&str; 2] =
    ["ip saddr . tcp sport @inbounds4", "ip6 saddr . tcp sport @inbounds6"];
const UDP_HEADER_BYTES: usize = 8;
/// The largest packet of a TCP handshake over IPv6. Acknowledgments are smaller.
const HANDSHAKE_PACKET_BYTES: usize = 80;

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Platform {
    /// It may run other servers, such as the control plane. The agent [announces](Announcement) its inbounds.
    Host,
    Pod,
}

/// The traffic of one direction that bypasses the proxy.
#[derive(Debug, Clone, Default)]
pub(super) struct Exclusions {
    pub(super) ports: BTreeSet<PortRange>,
    pub(super) networks: Vec<IpNet>,
}

#[derive(Debug, Clone)]
pub(super) struct Rules {
    pub(super) platform: Platform,
    pub(super) proxy_uid: u32,
    pub(super) redirects_inbound: bool,
    pub(super) inbound_port: u16,
    pub(super) outbound_port: u16,
    pub(super) dns_port: u16,
    pub(super) dns: DnsCapture,
    /// Whether a resolver runs on this host, even if its queries are not captured.
    pub(super) has_local_resolver: bool,
    pub(super) inbound: Exclusions,
    pub(super) outbound: Exclusions,
    pub(super) excluded_uids: BTreeSet<u32>,
}

/// How long the kernel tracks an idle TCP connection in one state.
pub(super) struct TrackingTimeout {
    pub(super) state: &'static str,
    pub(super) seconds: u32,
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
    for name in [
        "inbound",
        "inbound_last",
        "inbound_guard",
        "outbound",
        "outbound_last",
        "outbound_guard",
        "dns_zone",
    ] {
        script += &format!("add chain inet higuma {name}\nflush chain inet higuma {name}\n");
    }
    script
}

/// A saved copy of the table can have the flag of a mesh that is no longer permissive.
pub(super) const FORGET_MODE: &str = "flush set inet higuma permissive\n";

/// Returns a script that redirects only the calls to VIPs, and rejects whatever else is sent to them. Only the user
/// `proxy_uid` can accept those calls, because anyone can take the port of a proxy that has crashed.
pub(super) fn bound_outbounds_script(proxy_uid: u32) -> String {
    let port = higuma_model::vip::REDIRECT.port();
    format!(
        "table ip higuma_outbounds
flush table ip higuma_outbounds
table ip higuma_outbounds {{
  chain output {{
    type nat hook output priority -110;
    {NOT_SYN}
    ip daddr {VIPS} meta l4proto tcp redirect to :{port}
  }}
  chain guard {{
    type filter hook output priority -95;
    ip daddr {VIPS} meta l4proto tcp reject with tcp reset
    ip daddr {VIPS} reject
    tcp flags & (syn | ack) != syn | ack return
    meta skuid {proxy_uid} return
    ct original ip daddr {VIPS} drop
  }}
}}
"
    )
}

/// Returns an addition to [`bound_outbounds_script`] that gives the redirected calls the `timeouts`.
pub(super) fn bound_outbounds_timeout_script(timeouts: &[TrackingTimeout]) -> String {
    let TimeoutPolicy { name, entries } = TimeoutPolicy::new("close: 10", timeouts);
    format!(
        "table ip higuma_outbounds {{
  ct timeout {name} {{ protocol tcp; l3proto ip; policy = {{ {entries} }}; }}
  chain timeouts {{
    type filter hook output priority -97;
    {NOT_SYN}
    meta l4proto tcp ct original ip daddr {VIPS} ct timeout set \"{name}\"
  }}
}}
"
    )
}

/// A `ct timeout` object. It cannot be changed, and deleting it gives its connections the host's timeouts again. So it is
/// named after its entries, and stays until the table is deleted.
struct TimeoutPolicy {
    name: String,
    entries: String,
}

impl TimeoutPolicy {
    /// Returns the policy with the entries `first`, followed by the `timeouts`.
    fn new(first: &str, timeouts: &[TrackingTimeout]) -> Self {
        let mut entries = first.to_owned();
        for TrackingTimeout { state, seconds } in timeouts {
            entries += &format!(", {state}: {seconds}");
        }

        let name = format!("policy_{:08x}", crc32fast::hash(entries.as_bytes()));
        Self { name, entries }
    }
}

/// Returns a script that captures the queries to `server` before the agent has announced it.
pub(super) fn add_resolver(server: IpAddr) -> String {
    let set = if server.is_ipv4() { "resolvers4" } else { "resolvers6" };
    format!("add element inet higuma {set} {{ {server} }}\n")
}

impl Rules {
    /// Returns a script for `nft -f` that replaces the rules in one transaction.
    pub(super) fn script(&self) -> String {
        let track_input = Vec::from(TO_INBOUND.map(track));
        let track_output = [TO_INBOUND.map(track), FROM_INBOUND.map(track)].concat();
        let chains = [
            Chain::new("inbound", "nat hook prerouting priority -110", self.inbound_chain()),
            Chain::new(
                "inbound_last",
                "nat hook prerouting priority 1000",
                self.inbound_last_chain(),
            ),
            Chain::new(
                "inbound_guard",
                "filter hook prerouting priority -190",
                self.inbound_guard_chain(&["drop".to_owned()]),
            ),
            Chain::new("application", "nat hook output priority -120", self.application_chain()),
            Chain::new("outbound", "nat hook output priority -110", self.outbound_chain()),
            Chain::new(
                "outbound_last",
                "nat hook output priority 1000",
                self.outbound_last_chain(),
            ),
            Chain::new(
                "outbound_guard",
                "filter hook output priority -96",
                self.outbound_guard_chain(&["drop"]),
            ),
            Chain::new("resolvers", "filter hook output priority raw", self.resolvers_chain()),
            Chain::new(
                "announcements",
                "filter hook output priority raw",
                self.announcements_chain(),
            ),
            Chain::new("dns_zone", "filter hook output priority -320", self.dns_zone_chain()),
            Chain::new("track_proxy", "filter hook output priority -310", self.track_proxy_chain()),
            Chain::new("track_input", "filter hook prerouting priority -310", track_input),
            Chain::new("track_output", "filter hook output priority -310", track_output),
            Chain::new("guard", "filter hook output priority -95", self.guard_chain()),
            Chain::new("source", "nat hook postrouting priority -110", self.source_chain()),
            Chain::new(
                "source_guard",
                "filter hook postrouting priority 1000",
                self.source_guard_chain(),
            ),
            Chain::new("caller_guard", "filter hook prerouting priority raw", caller_guard_chain()),
        ];
        format!("{RESET}{}", add_chains(&chains))
    }

    /// Returns a script with which the agent can start, but which leaves existing traffic alone.
    pub(super) fn standby_script(&self) -> String {
        let uid = self.proxy_uid;
        let rule = format!("add rule inet higuma outbound ip daddr {VIPS} meta l4proto tcp");

        let mut script = self.script() + &stop_redirecting();
        script += "flush chain inet higuma track_input\nflush chain inet higuma track_output\n";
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

    /// Returns the additions to [`script`](Self::script) that not every kernel supports. Each can fail on its own.
    pub(super) fn optional_scripts(&self, timeouts: &[TrackingTimeout]) -> [String; 5] {
        [
            self.refusal_script(),
            self.early_close_script(),
            self.timeout_script(timeouts),
            self.stale_entry_script(),
            self.collision_script(),
        ]
    }

    /// Returns an addition to [`script`](Self::script) that closes the entry which a SYN [collides](Self::outbound_guard_chain)
    /// with. The kernel can keep one established for minutes after a reset.
    ///
    /// Since Linux 6.2, rejecting a packet closes its entry, which then [expires](Self::timeout_script) before the SYN is
    /// repeated. The rejection itself must not reach the socket.
    fn collision_script(&self) -> String {
        /// An arbitrary connection mark for those entries.
        const MARK: &str = "0x68677561";

        let mut script = "flush chain inet higuma outbound_guard\n".to_owned();
        let hide_rejection = format!("tcp flags & rst == rst ct mark {MARK} drop");
        // A closed entry expires within 10 s. Closing it again would renew it.
        let close_entry = format!("ct expiration > 10s ct mark set {MARK} reject with tcp reset");
        let guard = self.outbound_guard_chain(&[&close_entry, "drop"]);
        for rule in [hide_rejection].into_iter().chain(guard) {
            script += &format!("add rule inet higuma outbound_guard {rule}\n");
        }
        script
    }

    /// Returns an addition to [`script`](Self::script) for a client that has forgotten a connection from before the
    /// redirection, and reuses its port. The [guard](Self::inbound_guard_chain) would keep its entry for days.
    ///
    /// Since Linux 6.2, a reset makes the entry expire in 10 s. Each further SYN would renew it, so none reaches it meanwhile.
    fn stale_entry_script(&self) -> String {
        const IS_STALE: &str = "meta l4proto tcp ct status seen-reply";

        let mut script = "flush chain inet higuma inbound_guard\n".to_owned();
        let mut verdicts = Vec::new();
        let mut quarantine = vec![NOT_SYN.to_owned()];
        for (ip, version) in [("ip", 4), ("ip6", 6)] {
            script += &format!(
                "add set inet higuma stale{version} {{ type ipv{version}_addr . inet_service . inet_service; \
                 flags dynamic, timeout; timeout 12s; size 65535; }}\n"
            );
            let client = format!("{ip} saddr . tcp sport . tcp dport");
            verdicts.push(format!("{IS_STALE} add @stale{version} {{ {client} }}"));
            quarantine.push(format!("{client} @stale{version} drop"));
        }
        verdicts.push(format!("{IS_STALE} reject with tcp reset"));
        verdicts.push("drop".to_owned());

        for rule in self.inbound_guard_chain(&verdicts) {
            script += &format!("add rule inet higuma inbound_guard {rule}\n");
        }
        let chain = Chain::new("quarantine", "filter hook prerouting priority raw", quarantine);
        script + &add_chains(&[chain])
    }

    /// Returns an addition to [`script`](Self::script) that gives the proxy's connections the `timeouts`, which `nft` would
    /// otherwise replace with its own defaults. Outbound ones are soon forgotten if they are reset or unanswered. A SYN that the
    /// [guard](Self::outbound_guard_chain) drops then passes when it is repeated.
    fn timeout_script(&self, timeouts: &[TrackingTimeout]) -> String {
        let short = TimeoutPolicy::new("close: 1, syn_sent: 2", timeouts);
        let usual = TimeoutPolicy::new("close: 10", timeouts);
        let mut script = String::new();
        for TimeoutPolicy { name, entries } in [&short, &usual] {
            script += &format!(
                "add ct timeout inet higuma {name} {{ protocol tcp; l3proto inet; policy = {{ {entries} }}; }}\n"
            );
        }

        let Self { proxy_uid: uid, inbound_port, outbound_port, .. } = self;
        let is_redirected_to = "meta l4proto tcp ct status dnat ct reply proto-src";
        let outbound = vec![
            NOT_SYN.to_owned(),
            format!("meta l4proto tcp meta skuid {uid} ct timeout set \"{}\" return", short.name),
            format!("{is_redirected_to} {outbound_port} ct timeout set \"{}\"", short.name),
        ];
        let inbound = vec![
            NOT_SYN.to_owned(),
            format!("{is_redirected_to} {inbound_port} ct timeout set \"{}\"", usual.name),
        ];
        script
            + &add_chains(&[
                Chain::new("timeouts", "filter hook output priority -97", outbound),
                Chain::new("inbound_timeouts", "filter hook prerouting priority -97", inbound),
            ])
    }

    /// Returns an addition to [`script`](Self::script) that leaves an undeclared destination alone unless something
    /// listens on all addresses. Its clients then get a refusal and can try their next address, or reach another server
    /// that sees their own.
    fn refusal_script(&self) -> String {
        let [v4, v6] = self.redirects().map(|redirect| format!("socket wildcard 1 {redirect}"));

        let mut script = "flush chain inet higuma inbound_last\n".to_owned();
        for rule in self.for_inbound(&[OTHER_PORT, &v4, &v6]) {
            script += &format!("add rule inet higuma inbound_last {rule}\n");
        }
        script
    }

    /// Returns an addition to [`script`](Self::script) that saves the data of a client that sends it and closes at once.
    ///
    /// Envoy drops a connection whose FIN arrives before it has looked for a TLS handshake. So the first FIN of a
    /// connection without a reply is removed from its packet. The client repeats it after about 200 ms.
    fn early_close_script(&self) -> String {
        /// Sets the flags to PSH and ACK. `tcp flags set` also writes the header's length, which some kernels refuse.
        /// If the unchanged checksum has yet to be verified, the packet is dropped instead.
        const REMOVE_FIN: &str = "@th,104,8 set 0x18";

        let port = self.inbound_port;
        let mut rules = vec![
            "meta l4proto != tcp return".to_owned(),
            format!("tcp dport != {port} return"),
            // A new connection can have the port of one that has just closed.
            "tcp flags & (syn | ack) == syn delete @closing4 { ip saddr . tcp sport }".to_owned(),
            "tcp flags & (syn | ack) == syn delete @closing6 { ip6 saddr . tcp sport }".to_owned(),
            "tcp flags & (fin | syn | rst | ack) != fin | ack return".to_owned(),
            "meta pkttype @without_tls return".to_owned(),
            format!("ct reply avgpkt > {HANDSHAKE_PACKET_BYTES} return"),
        ];

        let mut sets = String::new();
        for (ip, version) in [("ip", 4), ("ip6", 6)] {
            sets += &format!(
                "add set inet higuma closing{version} {{ type ipv{version}_addr . inet_service; \
                 flags dynamic, timeout; timeout 10s; size 65535; }}\n"
            );
            let client = format!("{ip} saddr . tcp sport");
            rules.push(format!("{client} @closing{version} return"));
            rules.push(format!("add @closing{version} {{ {client} }} {REMOVE_FIN} return"));
            // A kernel can refuse that for each packet. Dropping it saves the data of all earlier ones.
            rules.push(format!("{client} @closing{version} drop"));
        }

        let chain = Chain::new("early_close", "filter hook input priority 1010", rules);
        format!("{sets}{}", add_chains(&[chain]))
    }

    /// Overrides the host's `notrack` rules for the proxy's own ports, the VIPs, and its calls to applications.
    fn track_proxy_chain(&self) -> Vec<String> {
        let Self { inbound_port, outbound_port, dns_port, .. } = self;
        let ports = format!("{{ {inbound_port}, {outbound_port}, {dns_port} }}");
        let mut rules = vec![
            track(&format!("meta l4proto {{ tcp, udp }} th sport {ports}")),
            track(&format!("oif lo tcp dport {ports}")),
            track(&format!("ip daddr {VIPS} meta l4proto tcp")),
            "meta l4proto != tcp return".to_owned(),
            track(&format!("ip saddr {IPV4_CALLER}")),
            track(&format!("ip daddr {IPV4_CALLER}")),
            track(&format!("ip6 daddr {IPV6_CALLER}")),
        ];
        // The last packets of a closed socket have no owner, so this cannot be limited to the proxy's user.
        for TrustedSource { condition, .. } in trusted_sources() {
            rules.push(track(&condition));
        }
        rules
    }

    /// The proxy calls the application from a loopback address, which cannot be routed to a container.
    /// Translating the destination to itself skips the runtime's rule, and reaches its listening socket.
    fn application_chain(&self) -> Vec<String> {
        let proxy = format!("meta skuid {} meta l4proto tcp", self.proxy_uid);
        let v4 = TransparentProxying::source_for(Ipv4Addr::UNSPECIFIED.into());
        let v6 = TransparentProxying::source_for(Ipv6Addr::UNSPECIFIED.into());
        vec![
            format!("{proxy} ip saddr {v4}/31 dnat ip to ip daddr"),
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

    fn announcements_chain(&self) -> Vec<String> {
        let on_inbounds = |verb: &str| {
            vec![
                format!("{verb} @inbounds4 {{ ip daddr . udp dport }}"),
                format!("{verb} @inbounds6 {{ ip6 daddr . udp dport }}"),
                format!("{verb} @ports {{ udp dport }}"),
            ]
        };
        let on_flag = |verb: &str, set: &str| vec![format!("{verb} @{set} {{ meta pkttype }}")];

        let on_registration = |name_verb: &str, flag_verb: &str| {
            let mut actions = on_flag(flag_verb, "deregistered");
            actions.push(format!("{name_verb} @registered {{ udp dport }}"));
            actions
        };

        let mut on_listening = on_flag("update", "running");
        on_listening.push("update @listening { meta nfproto . udp dport }".to_owned());

        let is_closing = format!(
            "ip daddr {LIVENESS_ADDRESS} ip ttl {LIVENESS_TTL} meta skuid {} tcp flags & (fin | rst) != 0",
            self.proxy_uid
        );
        let mut rules = vec![format!("{is_closing} delete @running {{ meta pkttype }}")];
        for (announcement, actions) in [
            (Announcement::AddInbound, on_inbounds("update")),
            (Announcement::DeleteInbound, on_inbounds("delete")),
            (Announcement::Permissive, on_flag("update", "permissive")),
            (Announcement::Strict, on_flag("delete", "permissive")),
            (Announcement::Registered, on_registration("update", "delete")),
            (Announcement::Deregistered, on_registration("delete", "add")),
            (Announcement::Listening, on_listening),
            (Announcement::WithoutTls, on_flag("update", "without_tls")),
            (Announcement::WithTls, on_flag("delete", "without_tls")),
        ] {
            let length = UDP_HEADER_BYTES + announcement.payload_bytes();
            let datagram = format!("udp length {length} meta skuid {}", self.proxy_uid);
            for action in actions {
                rules.push(format!("{datagram} {action}"));
            }
            rules.push(format!("{datagram} drop"));
        }
        rules
    }

    /// Precedes the host's own translations, such as a container's published ports, so that they cannot bypass mTLS.
    fn inbound_chain(&self) -> Vec<String> {
        let redirects = self.redirects();
        let mut actions = Vec::from(PASSED_THROUGH);
        actions.extend(redirects.iter().map(String::as_str));
        self.for_inbound(&actions)
    }

    /// Redirects the connections to an inbound's port at the host's other addresses, unless the host has translated
    /// them. They usually reach the same application, so strict mTLS must be able to close them later. A rule cannot: its
    /// reset reaches only one end, and the other may keep a database's locks for hours.
    fn inbound_last_chain(&self) -> Vec<String> {
        let [v4, v6] = self.redirects();
        self.for_inbound(&[OTHER_PORT, &v4, &v6])
    }

    /// Changes only the port. The statement `redirect` would drop what arrives on an interface without an address.
    fn redirects(&self) -> [String; 2] {
        let port = self.inbound_port;
        ["ip", "ip6"].map(|ip| format!("meta l4proto tcp dnat {ip} to {ip} daddr : {port}"))
    }

    /// Applies `verdicts` to the connections that would avoid the redirection. For example, a stray ACK creates a connection tracking
    /// entry, and a SYN that reuses it goes where that went.
    fn inbound_guard_chain(&self, verdicts: &[String]) -> Vec<String> {
        let is_redirected =
            format!("meta l4proto tcp ct reply proto-src {} return", self.inbound_port);

        let mut actions = vec!["meta l4proto != tcp return", "iif lo return"];
        // The kernel rejects this destination only after the redirection has replaced it.
        actions.push("ip daddr 127.0.0.0/8 drop");
        actions.extend(PASSED_THROUGH);
        actions.push("ct state new ct status & confirmed == 0 return");
        actions.push(&is_redirected);
        actions.extend(verdicts.iter().map(String::as_str));
        self.for_inbound(&actions)
    }

    /// Returns a chain that applies `actions` to the new connections to this host that are not excluded.
    fn for_inbound(&self, actions: &[&str]) -> Vec<String> {
        if !self.redirects_inbound {
            return Vec::new();
        }

        let mut rules = vec![NOT_SYN.to_owned(), "fib daddr type != local return".to_owned()];
        rules.extend(self.inbound.rules("saddr"));
        rules.extend(actions.iter().map(ToString::to_string));
        rules
    }

    /// Decides how applications see the proxy, before the host's own rules can masquerade it.
    fn source_chain(&self) -> Vec<String> {
        let proxy = format!("meta skuid {} meta l4proto tcp", self.proxy_uid);
        let mut rules = vec![format!("{proxy} ip saddr {IPV4_CALLER}/31 snat ip to ip saddr")];
        for TrustedSource { condition, translation } in trusted_sources() {
            rules.push(format!("{proxy} {condition} {translation}"));
        }
        rules
    }

    /// Drops the connections that have avoided the [translation](Self::source_chain), as by reusing a connection tracking entry.
    fn source_guard_chain(&self) -> Vec<String> {
        let proxy = format!("meta skuid {} meta l4proto tcp", self.proxy_uid);
        let mut rules = vec![NOT_SYN.to_owned()];
        for TrustedSource { condition, .. } in trusted_sources() {
            rules.push(format!("{proxy} {condition} drop"));
        }
        rules
    }

    /// Redirects the calls that only the proxy can serve, before the host's own translations.
    fn outbound_chain(&self) -> Vec<String> {
        let Self { proxy_uid: uid, outbound_port, dns_port, .. } = self;
        let mut rules = vec![NOT_SYN.to_owned()];
        // The proxy's call to its own instance must pass through its inbound, like any other.
        if self.redirects_inbound {
            let port = self.inbound_port;
            let v4 = TransparentProxying::source_for(Ipv4Addr::UNSPECIFIED.into());
            let v6 = TransparentProxying::source_for(Ipv6Addr::UNSPECIFIED.into());
            let ports = set("tcp dport != ", &self.inbound.ports, " ").unwrap_or_default();
            let families = [
                format!("ip daddr != 127.0.0.0/8 ip saddr != {v4}/31"),
                format!("ip6 saddr != {v6}"),
            ];
            for (mut addresses, to_inbound) in families.into_iter().zip(TO_INBOUND) {
                if self.platform == Platform::Host {
                    addresses += &format!(" {to_inbound}");
                }
                rules.push(format!(
                    "meta skuid {uid} meta l4proto tcp fib daddr type local {addresses} \
                     {ports}redirect to :{port}"
                ));
            }
        }
        rules.extend(self.exempt_users());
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
        rules
    }

    /// Redirects the other connections unless the host has translated them. The proxy would repeat those as its own
    /// user, and so evade a rule that sends a user through a filter.
    fn outbound_last_chain(&self) -> Vec<String> {
        let mut rules = vec![NOT_SYN.to_owned()];
        rules.extend(self.outbound_exemptions());
        rules.push(format!("meta l4proto tcp redirect to :{}", self.outbound_port));
        rules
    }

    /// The application and the proxy connect to the same destinations. A SYN that has the source port of the other's
    /// reset or unanswered connection reuses its connection tracking entry, and so would get its translation. It gets
    /// `verdicts` until [that entry expires](Self::collision_script).
    fn outbound_guard_chain(&self, verdicts: &[&str]) -> Vec<String> {
        let Self { proxy_uid: uid, outbound_port, .. } = self;
        let is_redirected = format!("ct status dnat ct reply proto-src {outbound_port}");
        let is_not_redirected = "ct status & (confirmed | dnat) == confirmed";

        let mut rules = vec![NOT_SYN.to_owned()];
        for verdict in verdicts {
            rules.push(format!("meta skuid {uid} meta l4proto tcp {is_redirected} {verdict}"));
        }
        rules.extend(self.outbound_exemptions());
        for verdict in verdicts {
            rules.push(format!("meta l4proto tcp {is_not_redirected} {verdict}"));
        }
        rules
    }

    /// Returns rules that skip all but the applications' connections to other hosts that are not excluded.
    fn outbound_exemptions(&self) -> Vec<String> {
        let mut rules = self.exempt_users();
        rules.extend(self.outbound.networks("daddr"));
        if self.dns == DnsCapture::All {
            rules.push("ip6 daddr @resolvers6 tcp dport 53 return".to_owned());
        } else if self.has_local_resolver {
            // The resolver must work before the proxy does, also if it forwards over TLS.
            rules.push("tcp dport { 53, 853 } return".to_owned());
        } else {
            rules.push("tcp dport 53 return".to_owned());
        }
        rules.push("fib daddr type local return".to_owned());
        // A helper of the firewall admits only the application's own connection, as for the data of FTP.
        rules.push("ct status expected return".to_owned());
        rules.extend(set("tcp dport ", &self.outbound.ports, " return"));
        rules
    }

    fn exempt_users(&self) -> Vec<String> {
        let mut rules = vec![format!("meta skuid {} return", self.proxy_uid)];
        rules.extend(set("meta skuid ", &self.excluded_uids, " return"));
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
        let is_reply = "ct status dnat ct direction reply";
        let mut rules = vec![
            format!("meta skuid {uid} fib daddr type local tcp dport {ports} {direct} {reject}"),
            format!("meta skuid != {uid} th sport {ports} {is_reply} drop"),
        ];

        let probe = format!("meta skuid {uid} ip daddr {INBOUND_PROBE_ADDRESS} meta l4proto tcp");
        if self.redirects_inbound {
            rules.extend(set(&format!("{probe} tcp dport "), &self.inbound.ports, " drop"));
        } else {
            rules.push(format!("{probe} drop"));
        }
        rules.push(format!("ip daddr {VIPS} meta l4proto tcp {reject}"));

        // A segment that tracking rejects is not redirected. It finds no socket, and the answer would reset the client.
        for (ip, version) in [("ip", 4), ("ip6", 6)] {
            rules.push(format!(
                "tcp flags & rst == rst ct state invalid {ip} saddr . tcp sport @inbounds{version} drop"
            ));
        }

        // A SYN cookie belongs to no socket, so it could come from any user's listener, unless the proxy holds the port.
        // A pod has no other users.
        if self.platform == Platform::Host {
            rules.push(format!("meta skuid {uid} return"));
            rules.push(
                "meta pkttype @running meta nfproto . tcp sport @listening return".to_owned(),
            );
            rules.push(format!(
                "tcp flags & (syn | ack) == syn | ack tcp sport {ports} {is_reply} drop"
            ));
        }
        rules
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

/// Packets from the proxy to an application, with a source address that the application may trust.
struct TrustedSource {
    condition: String,
    /// The statement that hides the address.
    translation: String,
}

/// Over IPv6, the proxy can bind only `::1`. If it binds no address, it gets one of the host's own.
fn trusted_sources() -> [TrustedSource; 3] {
    let priority = TransparentProxying::APPLICATION_PRIORITY;
    let is_unbound = format!("meta priority 0:{priority} oif lo");
    [
        TrustedSource {
            condition: "ip6 saddr ::1 ip6 daddr != ::1".to_owned(),
            translation: format!("snat ip6 to {IPV6_CALLER}"),
        },
        TrustedSource {
            condition: format!("{is_unbound} ip saddr != 127.0.0.0/8"),
            translation: format!("snat ip to {IPV4_CALLER}"),
        },
        TrustedSource {
            condition: format!("{is_unbound} ip6 saddr != {{ ::1, {IPV6_CALLER} }}"),
            translation: format!("snat ip6 to {IPV6_CALLER}"),
        },
    ]
}

/// Keeps neighbors from reaching the host at [`IPV6_CALLER`], which its firewall does not know.
fn caller_guard_chain() -> Vec<String> {
    vec![format!("iif != lo ip6 daddr {IPV6_CALLER} drop")]
}

/// Returns a rule that makes the matching packets tracked, because a `notrack` rule skips those that have a zone.
fn track(condition: &str) -> String {
    format!("{condition} ct zone set 0")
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
