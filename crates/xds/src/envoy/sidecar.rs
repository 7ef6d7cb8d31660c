//! Envoy configuration for a sidecar.
//!
//! ```text
//! other proxies ──mTLS, RBAC──► inbound:IP:PORT ──► application|IP:PORT|PROTOCOL
//! application ──► outbound:IP:PORT ──routes, weights──► service clusters ──mTLS──► instances, ingresses
//! ```

use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3::TrafficDirection;
use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain, Listener};
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::google::protobuf::Any;
use higuma_model::spec::Protocol;

use super::cache::{CacheKey, InternedOutbound, Outbound, ResourceCache};
use super::chains::{self, History};
use super::permitted::Permitted;
use super::rbac::RbacRules;
use super::{cluster, failures, http, listener, rbac, tls};
use crate::config::{Config, Encoded, NamedResource, References, ResourceType};
use crate::plan::{Address, InboundPlan, OutboundPlan, ProbesPlan, SidecarPlan};
use crate::proxy::Identity;

pub(super) fn config(plan: &SidecarPlan, identity: &Identity, cache: &ResourceCache) -> Config {
    let mut config = Config::default();
    for inbound in &plan.inbounds {
        if inbound.protocol.is_http() {
            let route = |name: &str, cluster: &str, rules| {
                http::inbound_route(name, inbound, cluster, rules)
            };
            add_http_inbound(&mut config, &plan.mesh, inbound, route);
        } else {
            add_tcp_inbound(&mut config, &plan.mesh, inbound, plan.ecds);
        }
    }
    for outbound in &plan.outbounds {
        add_outbound(&mut config, outbound, cache, plan.ecds);
    }
    if let Some(metrics) = &plan.metrics {
        let route =
            |name: &str, cluster: &str, rules| http::metrics_route(name, metrics, cluster, rules);
        add_http_inbound(&mut config, &plan.mesh, &metrics.inbound, route);
    }
    if let Some(probes) = &plan.probes {
        add_probes(&mut config, probes);
    }
    // Without a certificate, Envoy waits for the secrets and never falls back to plaintext.
    if plan.needs_identity() && !identity.ca_pem.is_empty() {
        config.secrets = tls::secrets(&plan.mesh, identity);
    }
    config
}

/// Returns the listeners that carry application traffic, each with its destination service.
pub(crate) fn services_by_listener(plan: &SidecarPlan) -> impl Iterator<Item = (String, &str)> {
    let inbounds = plan.inbounds.iter().map(|entry| {
        (listener::name(TrafficDirection::Inbound, entry.bind_address), &*entry.service)
    });
    let outbounds = plan.outbounds.iter().map(|entry| {
        (listener::name(TrafficDirection::Outbound, entry.bind_address), &*entry.service)
    });
    inbounds.chain(outbounds)
}

/// Adds an HTTP inbound. `route` receives the route name, application cluster and RBAC rules.
fn add_http_inbound(
    config: &mut Config,
    mesh: &str,
    plan: &InboundPlan,
    route: impl FnOnce(&str, &str, Option<RbacRules>) -> RouteConfiguration,
) {
    let cluster = add_application(config, plan);
    let name = listener::name(TrafficDirection::Inbound, plan.bind_address);
    let rules = rbac_rules(mesh, plan);
    let permitted = rules.as_ref().map(|rules| Permitted::from_rules(mesh, &rules.rules));
    add_route(config, route(&name, &cluster, rules), References::clusters(vec![cluster]));
    let listener = inbound_listener(mesh, plan, |mtls| vec![http::inbound(&name, plan, mtls)]);
    add_listener(
        config,
        listener,
        &History::http(&plan.traffic, permitted),
        References::route(&name),
    );
}

fn add_tcp_inbound(config: &mut Config, mesh: &str, plan: &InboundPlan, ecds: bool) {
    let cluster = add_application(config, plan);
    let name = listener::name(TrafficDirection::Inbound, plan.bind_address);
    let rules = rbac_rules(mesh, plan);
    // Without ECDS, any change of the rules replaces the chain.
    let permitted =
        rules.as_ref().filter(|_| ecds).map(|rules| Permitted::from_rules(mesh, &rules.rules));
    let application = References::clusters(vec![cluster.clone()]);
    let mut refs = application.clone();
    let mut add_filter = |kind: &str, settings: Any, filter_refs: References| {
        if !ecds {
            return listener::filter(kind, settings);
        }
        let name = format!("{name}|{kind}");
        let filter = listener::ecds_filter(&name, &settings);
        config.filters.extend([listener::filter_resource(&name, settings, filter_refs)]);
        refs.filters.push(name.into());
        filter
    };
    let rules = rules.map(|rules| {
        add_filter(listener::RBAC, listener::rbac(&name, rules), References::default())
    });
    let clusters = [(cluster.clone(), 1)];
    let proxy = listener::tcp_proxy(&cluster, &clusters, None, *plan.traffic.timeouts.idle);
    let proxy = add_filter(listener::TCP_PROXY, proxy, application);
    let filters = |mtls: bool| {
        let rules = rules.iter().filter(|_| mtls);
        rules.chain([&proxy]).cloned().collect::<Vec<_>>()
    };
    let mut listener = inbound_listener(mesh, plan, filters);
    listener.access_log.push(failures::tcp_inbound());
    add_listener(config, listener, &History::tcp(permitted), refs);
}

fn rbac_rules(mesh: &str, plan: &InboundPlan) -> Option<RbacRules> {
    let callers = plan.callers.as_ref()?;
    Some(rbac::build_rules(mesh, callers, &plan.traffic.access))
}

/// Builds a listener for mTLS, plaintext or both. `filters` receives whether the chain uses mTLS.
fn inbound_listener(
    mesh: &str,
    plan: &InboundPlan,
    filters: impl Fn(bool) -> Vec<Filter>,
) -> Listener {
    let chain = |filters: Vec<Filter>| FilterChain { filters, ..Default::default() };
    let plaintext = || chain(filters(false));
    let inbound = TrafficDirection::Inbound;
    if plan.callers.is_none() {
        return listener::single_chain(inbound, plan.bind_address, plaintext());
    }
    let mtls =
        FilterChain { transport_socket: Some(tls::downstream(mesh)), ..chain(filters(true)) };
    listener::with_mtls(
        plan.bind_address,
        [mtls].into_iter().chain(plan.accepts_plaintext.then(plaintext)).collect(),
    )
}

fn add_probes(config: &mut Config, plan: &ProbesPlan) {
    let name = listener::name(TrafficDirection::Inbound, plan.bind_address);
    let (route, clusters) = http::probes_route(&name, plan);
    add_route(config, route, References::clusters(clusters));
    let chain = FilterChain { filters: vec![http::probes(&name)], ..Default::default() };
    let listener = listener::single_chain(TrafficDirection::Inbound, plan.bind_address, chain);
    config.listeners.insert(name.as_str().into(), Encoded::new(listener, References::route(&name)));
}

fn add_application(config: &mut Config, plan: &InboundPlan) -> Arc<str> {
    let application = cluster::for_application(plan);
    let name = Arc::<str>::from(&*application.name);
    config.clusters.insert(name.clone(), Encoded::new(application, References::default()));
    name
}

fn add_outbound(config: &mut Config, plan: &OutboundPlan, cache: &ResourceCache, ecds: bool) {
    for weighted in plan.clusters.iter() {
        config.clusters.extend([cluster::for_subset(cache, &weighted.subset, &weighted.traffic)]);
        config.endpoints.insert(weighted.subset.name.clone(), cluster::endpoints(&weighted.subset));
    }
    let outbound = cache.intern(Outbound {
        service: plan.service.clone(),
        default_cluster: plan.default_cluster.clone(),
        protocol: plan.protocol,
        traffic: plan.traffic.clone(),
        clusters: plan
            .clusters
            .iter()
            .map(|weighted| (weighted.subset.name.clone(), weighted.weight))
            .collect(),
        ecds,
    });
    match plan.protocol {
        Some(Protocol::Tcp) => config.filters.extend(outbound_filter(&outbound, cache)),
        Some(_) => config.routes.extend([outbound_route(&outbound, cache)]),
        None => {}
    }
    let build = || {
        let name = listener::name(TrafficDirection::Outbound, plan.bind_address);
        (name.into(), outbound_listener(plan.bind_address, &outbound, cache))
    };
    config
        .listeners
        .extend([cache
            .get_or_insert_with(CacheKey::Listener(plan.bind_address, outbound.clone()), build)]);
}

fn outbound_route(outbound: &InternedOutbound, cache: &ResourceCache) -> NamedResource {
    cache.get_or_insert_with(CacheKey::Route(outbound.clone()), || {
        let route = http::outbound_route(outbound);
        (Arc::from(&*route.name), Encoded::new(route, outbound.refs()))
    })
}

fn outbound_filter(outbound: &InternedOutbound, cache: &ResourceCache) -> Option<NamedResource> {
    let build =
        || listener::filter_resource(&outbound.route_name(), outbound.tcp_proxy(), outbound.refs());
    outbound.ecds.then(|| cache.get_or_insert_with(CacheKey::Filter(outbound.clone()), build))
}

fn outbound_listener(
    bind_address: Address,
    outbound: &InternedOutbound,
    cache: &ResourceCache,
) -> Arc<Encoded> {
    let name = outbound.route_name();
    let (filter, history, refs) = match outbound.protocol {
        None => {
            // A TCP proxy would accept connections as soon as endpoints appear, then cut them
            // mid-request when the listener switches to the service's protocol. The empty clusters
            // are still sent, for clients that keep their previous listener.
            let closed = listener::closed(TrafficDirection::Outbound, bind_address);
            let mut standby = vec![(ResourceType::Route, outbound_route(outbound, cache))];
            standby.extend(
                outbound_filter(outbound, cache).map(|filter| (ResourceType::Filter, filter)),
            );
            return Encoded::new(
                closed,
                References { is_placeholder: true, standby, ..References::default() },
            );
        }
        Some(Protocol::Tcp) if outbound.ecds => {
            let filter = listener::ecds_filter(&name, &outbound.tcp_proxy());
            (
                filter,
                History::tcp(None),
                References { filters: vec![name.into()], ..References::default() },
            )
        }
        Some(Protocol::Tcp) => {
            let filter = listener::filter(listener::TCP_PROXY, outbound.tcp_proxy());
            (filter, History::tcp(None), outbound.refs())
        }
        Some(_) => (
            http::outbound(outbound),
            History::http(&outbound.traffic, None),
            References::route(&name),
        ),
    };
    let chain = FilterChain { filters: vec![filter], ..Default::default() };
    chains::encode(
        listener::single_chain(TrafficDirection::Outbound, bind_address, chain),
        &history,
        refs,
    )
}

impl Outbound {
    fn tcp_proxy(&self) -> Any {
        let failures = Some(failures::tcp_outbound());
        listener::tcp_proxy(&self.service, &self.clusters, failures, *self.traffic.timeouts.idle)
    }

    /// Returns the name of the route configuration or, for TCP, of the filter.
    pub(super) fn route_name(&self) -> String {
        format!("outbound:{}", self.default_cluster)
    }

    fn refs(&self) -> References {
        References::clusters(self.clusters.iter().map(|(name, _)| name.clone()).collect())
    }
}

fn add_listener(config: &mut Config, listener: Listener, history: &History, refs: References) {
    let name = Arc::<str>::from(&*listener.name);
    config.listeners.insert(name, chains::encode(listener, history, refs));
}

fn add_route(config: &mut Config, route: RouteConfiguration, refs: References) {
    let name = Arc::<str>::from(&*route.name);
    config.routes.insert(name, Encoded::new(route, refs));
}
