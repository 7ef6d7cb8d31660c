//! The listeners to which a host redirects connections, and what they do with those that no other takes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3::CidrRange;
use envoy_types::pb::envoy::config::listener::v3 as pb;
use envoy_types::pb::envoy::config::route::v3 as route;
use envoy_types::pb::envoy::extensions::filters::listener::http_inspector::v3::HttpInspector;
use envoy_types::pb::envoy::extensions::filters::listener::original_dst::v3::OriginalDst;
use envoy_types::pb::envoy::extensions::matching::common_inputs::network::v3 as input;
use envoy_types::pb::envoy::extensions::matching::input_matchers::ip::v3::Ip;
use envoy_types::pb::envoy::r#type::v3::Int32Range;
use envoy_types::pb::xds::core::v3::TypedExtensionConfig;
use envoy_types::pb::xds::r#type::matcher::v3::Matcher;
use envoy_types::pb::xds::r#type::matcher::v3::matcher::matcher_list::predicate::{
    MatchType, PredicateList, single_predicate,
};
use envoy_types::pb::xds::r#type::matcher::v3::matcher::matcher_list::{FieldMatcher, Predicate};
use envoy_types::pb::xds::r#type::matcher::v3::string_matcher::MatchPattern;
use higuma_model::{message, vip};
use higuma_policy::plan::{
    HeaderMatch, Host, HostSelection, Limit, PassthroughMatch, PassthroughProtocol, Retry,
};

use super::listener::tls_inspector;
use super::matcher::{first_of, is, predicate, select};
use super::message::{boolean, cidr, header_matcher, inline_text, pack, seconds};
use super::{failures, filter, forward_proxy, http, internal, retries};
use crate::names;
use crate::plan::{
    AddressFilter, Direction, ListenerPlan, Refusal, Unmatched, VipAction, VipMatch, VipRule,
};
use crate::proxy::ListenerRevision;

/// A client that waits for its server's greeting is delayed by this on an inspected port.
const INSPECTION_TIMEOUT_SECS: i64 = 1;
/// An internal listener refuses such a client anyway, so it can wait longer for a slow one.
const INTERNAL_INSPECTION_TIMEOUT_SECS: i64 = 5;
/// Together, these attempts take about as long as the single one of any other passthrough connection.
const NAMED_SERVER_ATTEMPTS: u32 = 6;
/// If the only address that works is still ejected, the last attempts must come after the others' ejection.
const NAMED_SERVER_BACKOFF: Duration = Duration::from_millis(50);

type Allowed = (PassthroughMatch, Arc<str>);

/// Completes a listener. It never connects to a VIP. Chains are selected by a matcher, so that a
/// change of one destination keeps the connections to others.
pub(super) fn listener(
    mut listener: pb::Listener,
    plan: &ListenerPlan,
    unmatched: &Unmatched,
) -> pb::Listener {
    let mut chains = vec![tcp_chain(&unmatched.others)];
    if unmatched.others.as_deref() == Ok(names::inspection(plan.address.0)) {
        chains[0].filters.insert(0, internal::save_destination());
    }

    let mut chain_names = BTreeSet::from([chains[0].name.clone()]);
    let mut matchers = Vec::new();
    let mut add = |mut conditions: Vec<Predicate>, chain: pb::FilterChain| {
        let predicate = match conditions.len() {
            1 => conditions.pop(),
            _ => Some(message!(Predicate {
                match_type: Some(MatchType::AndMatcher(message!(PredicateList {
                    predicate: conditions,
                }))),
            })),
        };
        matchers
            .push(message!(FieldMatcher { predicate, on_match: Some(select(chain.name.clone())) }));
        if chain_names.insert(chain.name.clone()) {
            chains.push(chain);
        }
    };
    let allowed_chain = |entry: &PassthroughMatch, cluster: &Arc<str>| match &entry.host {
        Host::Name(_) if entry.protocol.is_http() => {
            http_chain(entry.port, unmatched, plan.revision)
        }
        _ => {
            let attempts = connect_attempts(entry, plan.revision);
            let chain = tcp_chain_with_attempts(&Ok(cluster.clone()), attempts);
            message!(pb::FilterChain { name: chain_name(entry), ..chain })
        }
    };
    for VipRule { address, matches, action, .. } in &unmatched.vips {
        let chain = match action {
            VipAction::Refuse => tcp_chain(&Err(Refusal::NotReachable)),
            VipAction::Inspect => tcp_chain(&unmatched.others),
            VipAction::Resolve { name, filter } => resolving_chain(name, filter, plan),
            VipAction::Forward { entry, cluster } => allowed_chain(entry, cluster),
        };
        let mut all = vec![is_within(vec![cidr((*address).into(), 32)])];
        match matches {
            VipMatch::Any => {}
            VipMatch::Port(port) => all.push(has_port(*port)),
            VipMatch::Passthrough(entry) => all.extend(conditions(entry)),
        }
        add(all, chain);
    }
    let is_ipv4 = plan.address.0.is_ipv4();
    let vips = (plan.direction == Direction::Outbound && is_ipv4 && !plan.is_internal)
        .then(|| cidr(vip::RANGE.0.into(), vip::RANGE.1));
    let host =
        |ip: &IpAddr| (ip.is_ipv4() == is_ipv4).then(|| cidr(*ip, if is_ipv4 { 32 } else { 128 }));
    let closed: Vec<_> = vips.into_iter().chain(unmatched.closed.iter().filter_map(host)).collect();
    if !closed.is_empty() {
        add(vec![is_within(closed)], tcp_chain(&Err(Refusal::NotReachable)));
    }
    for (ports, addresses) in unmatched.closed_ports.iter() {
        let addresses = Vec::from_iter(addresses.iter().filter_map(host));
        if !addresses.is_empty() {
            let is_closed = any_of(ports.iter().copied().map(has_port).collect());
            add(vec![is_within(addresses), is_closed], tcp_chain(&Err(Refusal::NotReachable)));
        }
    }
    for (ports, addresses) in &unmatched.pods {
        let is_pod = is_within(addresses.iter().filter_map(host).collect());
        let has_inbound = any_of(ports.iter().copied().map(has_port).collect());
        add(vec![is_pod, has_inbound], tcp_chain(&Ok(names::PODS_CLUSTER.into())));
    }
    // A chain for HTTP names rejects all other names, so it comes after the networks and its port's.
    let mut allowed: Vec<_> = unmatched.allowed.iter().collect();
    allowed.sort_by_key(|(entry, _)| (matches!(entry.host, Host::Name(_)), entry.port.is_none()));
    for (entry, cluster) in allowed {
        add(conditions(entry), allowed_chain(entry, cluster));
    }
    if plan.separates_clients {
        for chain in &mut chains {
            let is_tcp = chain.filters.iter().any(|filter| filter.name == names::TCP_PROXY_FILTER);
            if is_tcp && chain.name != names::inspection(plan.address.0) {
                chain.filters.insert(0, filter::separate_clients());
            }
        }
    }

    let on_no_match = Some(Box::new(select(chains[0].name.clone())));
    let matcher_type = (!matchers.is_empty()).then(|| first_of(matchers));
    (listener.filter_chains, listener.filter_chain_matcher) =
        (chains, Some(message!(Matcher { matcher_type, on_no_match })));

    if plan.is_internal {
        listener.address = None;
        listener.listener_specifier =
            Some(pb::listener::ListenerSpecifier::InternalListener(Default::default()));
    } else {
        listener.use_original_dst = boolean(true);
    }
    add_inspectors(&mut listener, plan, &unmatched.allowed);
    listener
}

/// Each match has its own chain, even if it shares a cluster, so that removing it closes its connections.
fn chain_name(PassthroughMatch { host, port, protocol }: &PassthroughMatch) -> String {
    let protocol = format!("{protocol:?}").to_lowercase();
    let port = port.unwrap_or_default();
    match host {
        Host::Network(network) => format!("meshpassthrough:{protocol}:{network}:{port}"),
        Host::Name(name) => format!("meshpassthrough:{protocol}:{name}:{port}"),
    }
}

fn is_within(cidr_ranges: Vec<CidrRange>) -> Predicate {
    let typed_config =
        Some(pack(message!(Ip { cidr_ranges, stat_prefix: "passthrough".to_owned() })));
    let matcher = message!(TypedExtensionConfig {
        name: "envoy.matching.matchers.ip".to_owned(),
        typed_config,
    });
    predicate(
        pack(input::DestinationIpInput::default()),
        single_predicate::Matcher::CustomMatch(matcher),
    )
}

/// Combines at least one predicate. A list needs two.
fn any_of(mut predicate: Vec<Predicate>) -> Predicate {
    if predicate.len() == 1 {
        return predicate.remove(0);
    }
    message!(Predicate {
        match_type: Some(MatchType::OrMatcher(message!(PredicateList { predicate }))),
    })
}

fn has_port(port: u16) -> Predicate {
    is(pack(input::DestinationPortInput::default()), MatchPattern::Exact(port.to_string()))
}

fn conditions(PassthroughMatch { host, port, protocol }: &PassthroughMatch) -> Vec<Predicate> {
    let port = port.map(has_port);
    let transport = |name: &str| {
        is(pack(input::TransportProtocolInput::default()), MatchPattern::Exact(name.to_owned()))
    };
    let protocol = match protocol {
        PassthroughProtocol::Tcp | PassthroughProtocol::Mysql => Vec::new(),
        PassthroughProtocol::Tls => vec![transport("tls")],
        _ => vec![
            transport("raw_buffer"),
            is(
                pack(input::ApplicationProtocolInput::default()),
                MatchPattern::Prefix("'h".to_owned()),
            ),
        ],
    };
    let host = match host {
        Host::Network(network) => {
            Some(is_within(vec![cidr(network.network(), network.prefix_len())]))
        }
        Host::Name(_) if protocol.len() > 1 => None,
        Host::Name(name) => Some(is(
            pack(input::ServerNameInput::default()),
            match name.strip_prefix('*') {
                Some(suffix) => MatchPattern::Suffix(suffix.to_owned()),
                None => MatchPattern::Exact(name.clone()),
            },
        )),
    };
    port.into_iter().chain(host).chain(protocol).collect()
}

/// Returns how often to try to connect. Only a name that the proxy resolves can have another address to try.
fn connect_attempts(entry: &PassthroughMatch, revision: ListenerRevision) -> u32 {
    if Unmatched::has_own_lookup(entry) && revision >= ListenerRevision::V2 {
        NAMED_SERVER_ATTEMPTS
    } else {
        1
    }
}

pub(super) fn tcp_chain(to: &Result<Arc<str>, Refusal>) -> pb::FilterChain {
    tcp_chain_with_attempts(to, 1)
}

fn tcp_chain_with_attempts(to: &Result<Arc<str>, Refusal>, attempts: u32) -> pb::FilterChain {
    // A TCP proxy closes the connection if its cluster does not exist.
    let cluster = to.clone().unwrap_or_else(|_| names::NO_BACKEND.into());
    let mut proxy = filter::proxy(&cluster, &[(cluster.clone(), 1)], Limit::Never, attempts);
    proxy.backoff_options = (attempts > 1).then(|| filter::connect_backoff(NAMED_SERVER_BACKOFF));
    proxy.access_log.extend(to.as_ref().err().copied().map(failures::refused));
    let name = to.as_ref().map_or_else(|refusal| format!("{refusal:?}"), ToString::to_string);
    message!(pb::FilterChain {
        name,
        filters: vec![filter::inline(names::TCP_PROXY_FILTER, pack(proxy))],
    })
}

fn resolving_chain(name: &str, filter: &AddressFilter, plan: &ListenerPlan) -> pb::FilterChain {
    let host =
        if plan.expires_addresses { forward_proxy::expiring_host(name) } else { name.to_owned() };
    let mut chain = tcp_chain(&Ok(filter.cluster()));
    chain.name = format!("{}:{name}", chain.name);
    chain.filters.splice(..0, forward_proxy::filters(&host, filter));
    chain
}

/// Builds the chain for all HTTP names of a port, or for those without one.
fn http_chain(
    port: Option<u16>,
    unmatched: &Unmatched,
    revision: ListenerRevision,
) -> pb::FilterChain {
    let mut virtual_hosts = Vec::new();
    let mut seen = BTreeSet::new();
    for (entry, cluster) in &unmatched.allowed {
        let Host::Name(name) = &entry.host else { continue };
        let is_here = entry.protocol.is_http() && (entry.port.is_none() || entry.port == port);
        if is_here && seen.insert(name) {
            let routes = allowed_routes(entry, cluster, unmatched, revision);
            virtual_hosts.push(virtual_host(name, routes));
        }
    }

    let body = Some(inline_text("no MeshPassthrough allows this host\n".to_owned()));
    let denied = message!(route::DirectResponseAction { status: 503, body });
    let denied = any_path(Vec::new(), route::route::Action::DirectResponse(denied));
    virtual_hosts.push(virtual_host("*", vec![denied]));

    let name = format!("meshpassthrough:http:{}", port.unwrap_or_default());
    let routes = message!(route::RouteConfiguration {
        name: name.clone(),
        virtual_hosts,
        ignore_port_in_host_matching: true,
        validate_clusters: boolean(false),
    });
    message!(pb::FilterChain { name, filters: vec![http::fixed(routes, revision)] })
}

fn virtual_host(name: &str, routes: Vec<route::Route>) -> route::VirtualHost {
    let mut domains = vec![name.to_owned()];
    if name != "*" {
        domains.push(format!("{name}."));
    }
    message!(route::VirtualHost { name: name.to_owned(), domains, routes })
}

fn any_path(headers: Vec<route::HeaderMatcher>, action: route::route::Action) -> route::Route {
    let path_specifier = Some(route::route_match::PathSpecifier::Prefix("/".to_owned()));
    let r#match = Some(message!(route::RouteMatch { path_specifier, headers }));
    message!(route::Route { r#match, action: Some(action) })
}

/// Returns the routes of an allowed HTTP name, which repeat what its client would have repeated.
fn allowed_routes(
    entry: &PassthroughMatch,
    cluster: &str,
    unmatched: &Unmatched,
    revision: ListenerRevision,
) -> Vec<route::Route> {
    let forward = |retry_policy| {
        let cluster_specifier =
            Some(route::route_action::ClusterSpecifier::Cluster(cluster.to_owned()));
        route::route::Action::Route(message!(route::RouteAction {
            cluster_specifier,
            retry_policy,
            timeout: seconds(0),
        }))
    };
    let max_retries = connect_attempts(entry, revision) - 1;

    let mut routes = Vec::new();
    if revision >= ListenerRevision::V2 && !unmatched.skips_default_retries {
        // The server may close an idle connection just as it is reused.
        let is_safe = header_matcher(&HeaderMatch::safe_method());
        routes.push(any_path(vec![is_safe], forward(Some(retry_on("reset", max_retries.max(1))))));
    }
    let retry_policy = (max_retries > 0).then(|| retry_on("connect-failure", max_retries));
    routes.push(any_path(Vec::new(), forward(retry_policy)));
    routes
}

fn retry_on(condition: &'static str, max_retries: u32) -> route::RetryPolicy {
    let default = Retry::undelivered();
    retries::policy(&Retry {
        conditions: vec![condition],
        response_headers: Vec::new(),
        max_retries,
        hosts: HostSelection { attempts_per_priority: None, ..default.hosts.clone() },
        ..default
    })
}

/// Adds the listener filters that find the protocol and the server name, if a match needs them.
fn add_inspectors(listener: &mut pb::Listener, plan: &ListenerPlan, allowed: &[Allowed]) {
    if !allowed.iter().any(|(entry, _)| Unmatched::needs_inspection(entry)) {
        return;
    }

    let filter = |name: &str, config| {
        message!(pb::ListenerFilter {
            name: format!("envoy.filters.listener.{name}"),
            config_type: Some(pb::listener_filter::ConfigType::TypedConfig(config)),
            filter_disabled: None,
        })
    };
    // `use_original_dst` adds this filter only after the others, which would see the redirect port.
    listener.listener_filters = vec![filter("original_dst", pack(OriginalDst::default()))];
    for mut inspector in
        [tls_inspector(plan), filter("http_inspector", pack(HttpInspector::default()))]
    {
        if !plan.is_internal {
            inspector.filter_disabled = Some(uninspected_ports(allowed));
        }
        listener.listener_filters.push(inspector);
    }

    let timeout =
        if plan.is_internal { INTERNAL_INSPECTION_TIMEOUT_SECS } else { INSPECTION_TIMEOUT_SECS };
    listener.listener_filters_timeout = seconds(timeout);
    listener.continue_on_listener_filters_timeout = true;
}

/// Matches the ports that need no inspection. Without an internal listener, inspectors also see the traffic to services.
fn uninspected_ports(allowed: &[Allowed]) -> pb::ListenerFilterChainMatchPredicate {
    use pb::listener_filter_chain_match_predicate::{MatchSet, Rule};
    let rule = |rule| message!(pb::ListenerFilterChainMatchPredicate { rule: Some(rule) });
    let any_of = |ports: Vec<u16>| {
        let port = |port: u16| {
            rule(Rule::DestinationPortRange(message!(Int32Range {
                start: port.into(),
                end: i32::from(port) + 1,
            })))
        };
        // A set needs two rules, and no connection has port 0.
        rule(Rule::OrMatch(message!(MatchSet {
            rules: ports.into_iter().chain([0]).map(port).collect(),
        })))
    };

    let entries = allowed.iter().map(|(entry, _)| entry);
    let (inspected, opaque): (Vec<_>, Vec<_>) =
        entries.partition(|entry| Unmatched::needs_inspection(entry));
    let ports: Vec<_> = inspected.iter().filter_map(|entry| entry.port).collect();
    if ports.len() == inspected.len() {
        return rule(Rule::NotMatch(Box::new(any_of(ports))));
    }

    let skipped = opaque.iter().filter_map(|entry| entry.port).chain(Unmatched::SERVER_FIRST_PORTS);
    any_of(skipped.filter(|port| !ports.contains(port)).chain([0]).collect())
}
