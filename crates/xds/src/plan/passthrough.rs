//! The passthrough connections whose destination address does not decide where they go.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use higuma_policy::plan::{Host, PassthroughMatch, PassthroughProtocol};
use ipnet::IpNet;

use super::{
    Address, AddressFilter, ClusterPlan, Direction, Discovery, Handler, ListenerPlan, Sidecar,
    Unmatched, VipAction, VipMatch, VipRule,
};
use crate::names;
use crate::proxy::ListenerRevision;
use crate::world::InterceptedName;

/// The filter chains of each host name repeat the allowed networks. This bounds their sum for one proxy.
const MAX_REPEATED_NETWORKS: usize = 32_768;
/// A filter chain and its rule take about as many bytes as this many networks.
const NETWORKS_PER_CHAIN: usize = 32;
/// The ports on which a `Domain` without a port has precedence over the matches for networks.
const WEB_PORTS: [u16; 2] = [80, 443];

/// What a connection must have, apart from its address, for an `IP` or `CIDR` match to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Traffic {
    port: Option<u16>,
    protocol: PassthroughProtocol,
}

impl Traffic {
    /// Protocols that the listener cannot tell apart become one.
    fn of(entry: &PassthroughMatch) -> Self {
        let protocol = match entry.protocol {
            PassthroughProtocol::Tcp | PassthroughProtocol::Mysql => PassthroughProtocol::Tcp,
            PassthroughProtocol::Tls => PassthroughProtocol::Tls,
            PassthroughProtocol::Http | PassthroughProtocol::Http2 | PassthroughProtocol::Grpc => {
                PassthroughProtocol::Http
            }
        };
        Self { port: entry.port, protocol }
    }

    fn needs_inspection(self) -> bool {
        self.protocol != PassthroughProtocol::Tcp
    }

    /// Returns this and the kinds of traffic that include it.
    fn supersets(self) -> [Self; 4] {
        let any_protocol = Self { protocol: PassthroughProtocol::Tcp, ..self };
        [self, Self { port: None, ..self }, any_protocol, Self { port: None, ..any_protocol }]
    }
}

/// All networks to which one kind of traffic is allowed.
struct AllowedNetworks {
    traffic: Traffic,
    networks: Arc<[IpNet]>,
}

impl Sidecar<'_> {
    /// Keeps the other ports of each ExternalService's host name open, as far as passthrough allows them.
    pub(super) fn add_vip_rules(&mut self, unmatched: &mut Unmatched) {
        let names = self.world.intercepted_names(self.proxy.key.mesh());
        if names.is_empty() {
            return;
        }

        let networks = self.allowed_networks(unmatched, names.len());
        for name in names {
            higuma_meter::charge(unmatched.allowed.len());
            let rules = vip_rules(&name, unmatched, &networks);
            unmatched.vips.extend(rules);
        }

        for filter in unmatched.address_filters() {
            let cluster = ClusterPlan {
                discovery: Discovery::HostName(filter.clone()),
                ..ClusterPlan::original_destination(&filter.cluster())
            };
            self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
        }
    }

    /// Groups the `IP` and `CIDR` matches, as far as each of `name_count` host names can repeat them.
    fn allowed_networks(
        &mut self,
        unmatched: &Unmatched,
        name_count: usize,
    ) -> Vec<AllowedNetworks> {
        // An Envoy before 1.40 would ignore the filter, and connect to any address.
        let filters_addresses = self.proxy.revision >= ListenerRevision::V2
            && self.proxy.enforcement.checks_handshake();
        if !filters_addresses {
            return Vec::new();
        }

        let mut kinds = Vec::new();
        let mut networks_by_traffic = HashMap::<Traffic, Vec<IpNet>>::new();
        for (entry, _) in &unmatched.allowed {
            let Host::Network(network) = entry.host else { continue };
            let traffic = Traffic::of(entry);
            let networks = networks_by_traffic.entry(traffic).or_default();
            if networks.is_empty() {
                kinds.push(traffic);
            }
            networks.push(network);
        }

        let mut groups = Vec::new();
        let mut size_per_name = 0;
        for traffic in kinds {
            let mut networks = BTreeSet::new();
            for superset in traffic.supersets() {
                networks.extend(networks_by_traffic.get(&superset).into_iter().flatten());
            }
            higuma_meter::charge(networks.len());

            size_per_name += NETWORKS_PER_CHAIN + networks.len();
            if size_per_name * name_count > MAX_REPEATED_NETWORKS {
                self.report(format!(
                    "some IP and CIDR matches of its MeshPassthrough do not apply to the {name_count} \
                     host names of ExternalServices, because there are too many of both: merge the \
                     matches, or set disableHostDNSEntry"
                ));
                break;
            }
            groups.push(AllowedNetworks { traffic, networks: networks.into_iter().collect() });
        }
        groups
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
        let vips = all.vips.extract_if(.., |rule| match &rule.matches {
            VipMatch::Passthrough(entry) => Unmatched::needs_inspection(entry),
            VipMatch::Any | VipMatch::Port(_) => false,
        });
        let inspected = Unmatched { vips: vips.collect(), allowed, ..Unmatched::new(others) };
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
    networks: &[AllowedNetworks],
) -> Vec<VipRule> {
    let rule = |matches, action| VipRule { address: name.address, matches, action };
    let resolve = || VipAction::Resolve { name: name.name.clone(), filter: AddressFilter::Any };

    let entries = unmatched.allowed.iter().map(|(entry, _)| entry);
    let domains = Vec::from_iter(entries.filter(|entry| host_matches(&entry.host, &name.name)));
    if domains.is_empty() && networks.is_empty() && unmatched.others.is_err() {
        return Vec::new();
    }

    // A declared port has no listener only if the proxy may not call it.
    let mut rules = Vec::new();
    for port in &name.ports {
        rules.push(rule(VipMatch::Port(*port), VipAction::Refuse));
    }
    if unmatched.others.is_ok() {
        rules.push(rule(VipMatch::Any, resolve()));
        return rules;
    }

    for &entry in &domains {
        // The cluster of any other match would connect to the VIP.
        let has_own_lookup =
            entry.port.is_some() && entry.host == Host::Name(name.name.to_string());
        if !has_own_lookup {
            rules.push(rule(VipMatch::Passthrough(entry.clone()), resolve()));
        }
    }
    rules.extend(network_rules(name, &domains, networks));
    rules.push(rule(VipMatch::Any, VipAction::Inspect));
    rules
}

/// Returns the rules that connect to the real address of `name` if it is in an allowed network.
///
/// Envoy selects a rule before it resolves the name, and cannot try another. So no rule may take a connection that one
/// of `domains` allows, and a rule without a port comes last.
fn network_rules(
    name: &InterceptedName,
    domains: &[&PassthroughMatch],
    networks: &[AllowedNetworks],
) -> Vec<VipRule> {
    let rule = |matches, action| VipRule { address: name.address, matches, action };
    let resolve = |group: &AllowedNetworks| {
        let Traffic { port, protocol } = group.traffic;
        let host = Host::Network(IpAddr::from(name.address).into());
        let filter = AddressFilter::Within(group.networks.clone());
        rule(
            VipMatch::Passthrough(PassthroughMatch { host, port, protocol }),
            VipAction::Resolve { name: name.name.clone(), filter },
        )
    };

    let mut domain_ports = BTreeSet::new();
    for domain in domains {
        match domain.port {
            Some(port) => domain_ports.extend([port]),
            None => domain_ports.extend(WEB_PORTS),
        }
    }

    let mut rules = Vec::new();
    let mut inspected_ports = domain_ports.clone();
    for group in networks {
        let Some(port) = group.traffic.port else { continue };
        if domain_ports.contains(&port) || name.ports.contains(&port) {
            continue;
        }
        rules.push(resolve(group));
        if group.traffic.needs_inspection() {
            inspected_ports.insert(port);
        }
    }

    for group in networks.iter().filter(|group| group.traffic.port.is_none()) {
        if !group.traffic.needs_inspection() {
            for port in &inspected_ports {
                rules.push(rule(VipMatch::Port(*port), VipAction::Inspect));
            }
            rules.push(resolve(group));
        } else if domains.is_empty() {
            rules.push(resolve(group));
        }
    }
    rules
}

/// Returns whether `host` is this name, or a wildcard that covers it.
pub(super) fn host_matches(host: &Host, name: &str) -> bool {
    let Host::Name(pattern) = host else { return false };
    match pattern.strip_prefix('*') {
        Some(suffix) => name.ends_with(suffix),
        None => name == pattern,
    }
}
