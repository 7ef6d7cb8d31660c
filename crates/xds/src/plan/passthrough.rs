//! The passthrough connections whose destination address does not decide where they go.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use higuma_policy::plan::{Host, PassthroughMatch, PassthroughProtocol};
use ipnet::IpNet;

use super::{
    Address, AddressFilter, ClusterPlan, Direction, Discovery, Handler, ListenerPlan, Sidecar,
    Unmatched, VipAction, VipMatch, VipRule, VipStage,
};
use crate::names;
use crate::proxy::ListenerRevision;
use crate::world::InterceptedName;

/// The rules of each host name repeat the allowed networks. This bounds their sum for one proxy.
const MAX_REPEATED_NETWORKS: usize = 32_768;
/// A rule and its filter chain take about as many bytes as this many networks.
const NETWORKS_PER_RULE: usize = 32;

impl Sidecar<'_> {
    /// Keeps the other ports of each ExternalService's host name open, as far as passthrough allows them.
    pub(super) fn add_vip_rules(&mut self, unmatched: &mut Unmatched) {
        // An earlier Envoy would ignore the address filter, and connect to any address.
        let entries = unmatched.allowed.iter().filter(|_| self.proxy.has_envoy_1_40());
        let mut networks = AllowedNetworks::new(entries.map(|(entry, _)| entry));

        for name in self.world.intercepted_names(self.proxy.key.mesh()) {
            higuma_meter::charge(unmatched.allowed.len());
            let rules = vip_rules(&name, unmatched, &mut networks);
            unmatched.vips.extend(rules);
        }
        if let Some(name) = networks.first_omitted {
            self.report(format!(
                "the IP and CIDR matches of its MeshPassthrough do not apply to {name} and later host \
                 names of ExternalServices, because there are too many of both: merge the matches, or \
                 set disableHostDNSEntry"
            ));
        }

        for filter in unmatched.address_filters() {
            let cluster = ClusterPlan {
                discovery: Discovery::HostName(filter.clone()),
                ..ClusterPlan::original_destination(&filter.cluster())
            };
            self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        }
    }

    /// Moves the matches that need inspection to an internal listener. Returns what remains for the one at `address`.
    ///
    /// Envoy runs a listener's inspectors before it hands a connection to the listener of a service, which would delay
    /// every protocol whose server speaks first. So only the connections that nothing else takes are inspected.
    pub(super) fn defer_inspection(&mut self, address: Address, mut all: Unmatched) -> Unmatched {
        if self.proxy.revision < ListenerRevision::V2 {
            return all;
        }
        let inspected = all.allowed.extract_if(.., |(entry, _)| Unmatched::needs_inspection(entry));
        let allowed = Vec::from_iter(inspected);
        if allowed.is_empty() {
            return all;
        }

        let name = Arc::<str>::from(names::inspection(address.0));
        let cluster = ClusterPlan {
            discovery: Discovery::InternalListener,
            ..ClusterPlan::original_destination(&name)
        };
        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));

        let others = std::mem::replace(&mut all.others, Ok(name));
        // It also gets the rules that need no inspection, because it is updated before the listener that feeds it.
        let mut vips = all.vips.clone();
        vips.retain(|rule| matches!(rule.matches, VipMatch::Passthrough(_)));
        all.vips.retain(|rule| rule.stage == VipStage::Accepted);

        let skips_default_retries = self.mesh.context.skips_default_retries;
        let inspected =
            Unmatched { vips, allowed, skips_default_retries, ..Unmatched::new(others) };
        let handler = Handler::Redirected(inspected);
        let listener = ListenerPlan {
            is_internal: true,
            ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
        };
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
        all
    }
}

fn vip_rules(
    name: &InterceptedName,
    unmatched: &Unmatched,
    networks: &mut AllowedNetworks,
) -> Vec<VipRule> {
    let rule = |stage, matches, action| VipRule { address: name.address, matches, action, stage };
    let resolve = || VipAction::Resolve { name: name.name.clone(), filter: AddressFilter::Any };

    let mut domains = Vec::new();
    for (entry, _) in &unmatched.allowed {
        if host_matches(&entry.host, &name.name) {
            domains.push(entry);
        }
    }
    let network_rules = networks.rules(name, &domains);
    if domains.is_empty() && network_rules.is_empty() && unmatched.others.is_err() {
        return Vec::new();
    }

    // A declared port has no listener only if the proxy may not call it.
    let mut rules = Vec::new();
    for port in &name.ports {
        rules.push(rule(VipStage::Accepted, VipMatch::Port(*port), VipAction::Refuse));
    }
    if unmatched.others.is_ok() {
        rules.push(rule(VipStage::Accepted, VipMatch::Any, resolve()));
        return rules;
    }

    for (entry, cluster) in &unmatched.allowed {
        if !host_matches(&entry.host, &name.name) {
            continue;
        }

        let matches = VipMatch::Passthrough(entry.clone());
        if !Unmatched::has_own_lookup(entry) {
            // Its cluster would connect to the VIP.
            rules.push(rule(VipStage::Inspected, matches, resolve()));
        } else if !network_rules.is_empty() {
            let action = VipAction::Forward { entry: entry.clone(), cluster: cluster.clone() };
            rules.push(rule(VipStage::Inspected, matches, action));
        }
    }
    rules.extend(network_rules);
    rules.push(rule(VipStage::Accepted, VipMatch::Any, VipAction::Inspect));
    rules
}

/// What a connection must have, apart from its address, for an `IP` or `CIDR` match to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Traffic {
    port: Option<u16>,
    /// `Tcp`, `Tls` or `Http`. A listener tells no others apart.
    protocol: PassthroughProtocol,
}

/// The `IP` and `CIDR` matches of one proxy, which also apply to the real address behind a VIP.
///
/// Envoy selects a rule before it resolves the name, and cannot try another. So each rule lists the networks of all
/// matches that allow its connections.
#[derive(Default)]
struct AllowedNetworks {
    by_traffic: HashMap<Traffic, Vec<IpNet>>,
    /// The ports of the matches for MySQL, whose server speaks first.
    mysql_ports: BTreeSet<u16>,
    /// The size of the rules so far, in the unit of [`MAX_REPEATED_NETWORKS`].
    size: usize,
    /// The first host name for whose rules there was no room.
    first_omitted: Option<Arc<str>>,
}

impl AllowedNetworks {
    fn new<'a>(entries: impl Iterator<Item = &'a PassthroughMatch>) -> Self {
        let mut allowed = Self::default();
        for entry in entries {
            let Host::Network(network) = entry.host else { continue };
            let protocol = match entry.protocol {
                PassthroughProtocol::Mysql => {
                    allowed.mysql_ports.extend(entry.port);
                    PassthroughProtocol::Tcp
                }
                protocol if protocol.is_http() => PassthroughProtocol::Http,
                protocol => protocol,
            };
            let traffic = Traffic { port: entry.port, protocol };
            allowed.by_traffic.entry(traffic).or_default().push(network);
        }
        allowed
    }

    /// Returns the networks of all matches that allow this traffic.
    fn networks(&self, traffic: Traffic) -> BTreeSet<IpNet> {
        let mut networks = BTreeSet::new();
        for port in [traffic.port, None] {
            for protocol in [traffic.protocol, PassthroughProtocol::Tcp] {
                let listed = self.by_traffic.get(&Traffic { port, protocol });
                networks.extend(listed.into_iter().flatten());
            }
        }
        higuma_meter::charge(networks.len());
        networks
    }

    /// Returns the rules for the VIP of `name`, which must follow those of the `domains` that match it.
    fn rules(&mut self, name: &InterceptedName, domains: &[&PassthroughMatch]) -> Vec<VipRule> {
        if self.by_traffic.is_empty() || self.first_omitted.is_some() {
            return Vec::new();
        }

        // The ports of the matches that depend on the first bytes. `None` stands for all.
        let mut inspected = BTreeSet::from_iter(domains.iter().map(|domain| domain.port));
        for traffic in self.by_traffic.keys() {
            if traffic.protocol != PassthroughProtocol::Tcp {
                inspected.insert(traffic.port);
            }
        }

        let mut ports = BTreeSet::from_iter(self.by_traffic.keys().filter_map(|it| it.port));
        ports.extend(inspected.iter().flatten());
        if inspected.contains(&None) {
            ports.extend(Unmatched::SERVER_FIRST_PORTS);
        }
        ports.retain(|port| !name.ports.contains(port));

        let mut rules = Vec::new();
        for port in ports.into_iter().map(Some).chain([None]) {
            let stage = self.stage(port, &inspected);
            rules.extend(self.port_rules(name, port, stage));
            if self.size > MAX_REPEATED_NETWORKS {
                self.first_omitted = Some(name.name.clone());
                return Vec::new();
            }
        }
        rules
    }

    /// Returns when to decide about the connections to a port. Inspection delays those whose server speaks first.
    fn stage(&self, port: Option<u16>, inspected: &BTreeSet<Option<u16>>) -> VipStage {
        let is_server_first = port.is_some_and(|it| Unmatched::SERVER_FIRST_PORTS.contains(&it));
        let is_mysql = port.is_some_and(|port| self.mysql_ports.contains(&port));
        let covers_port =
            inspected.contains(&port) || (inspected.contains(&None) && !is_server_first);
        if covers_port && !is_mysql { VipStage::Inspected } else { VipStage::Accepted }
    }

    /// Returns the rules for one port, or for all that have none of their own.
    fn port_rules(
        &mut self,
        name: &InterceptedName,
        port: Option<u16>,
        stage: VipStage,
    ) -> Vec<VipRule> {
        let rule =
            |stage, matches, action| VipRule { address: name.address, matches, action, stage };
        let tcp_networks = self.networks(Traffic { port, protocol: PassthroughProtocol::Tcp });
        // Without a match for any protocol, no server that speaks first is allowed.
        let stage = if tcp_networks.is_empty() { VipStage::Inspected } else { stage };

        let mut rules = Vec::new();
        let mut allowed = Vec::new();
        if stage == VipStage::Inspected {
            if let Some(port) = port
                && !tcp_networks.is_empty()
            {
                rules.push(rule(VipStage::Accepted, VipMatch::Port(port), VipAction::Inspect));
            }
            for protocol in [PassthroughProtocol::Tls, PassthroughProtocol::Http] {
                let networks = self.networks(Traffic { port, protocol });
                if networks != tcp_networks {
                    allowed.push((protocol, networks));
                }
            }
        }
        if !tcp_networks.is_empty() {
            allowed.push((PassthroughProtocol::Tcp, tcp_networks));
        }

        for (protocol, networks) in allowed {
            self.size += NETWORKS_PER_RULE + networks.len();
            let host = Host::Network(IpAddr::from(name.address).into());
            let matches = VipMatch::Passthrough(PassthroughMatch { host, port, protocol });
            let filter = AddressFilter::Within(networks.into_iter().collect());
            rules.push(rule(
                stage,
                matches,
                VipAction::Resolve { name: name.name.clone(), filter },
            ));
        }
        rules
    }
}

/// Returns whether `host` is this name, or a wildcard that covers it.
pub(super) fn host_matches(host: &Host, name: &str) -> bool {
    let Host::Name(pattern) = host else { return false };
    match pattern.strip_prefix('*') {
        Some(suffix) => name.ends_with(suffix),
        None => name == pattern,
    }
}
