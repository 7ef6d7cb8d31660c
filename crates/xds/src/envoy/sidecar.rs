//! The configuration of a proxy beside an application.
//!
//! ```text
//! other proxies ──mTLS, callers──► inbound:IP:PORT ──► application|IP:PORT|PROTOCOL
//! application ──► outbound:IP:PORT ──routes, shares──► service clusters ──mTLS──► instances, ingresses
//! ```

use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3::TrafficDirection;
use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain, Listener};
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::google::protobuf::Any;
use higuma_model::spec::Protocol;

use super::chains::{self, History};
use super::permitted::Permitted;
use super::rbac::Guard;
use super::shared::{KnownOutbound, Outbound, Part, Shared};
use super::{cluster, failures, http, listener, rbac, tls};
use crate::config::{Config, Encoded, Named, ResourceType, Uses};
use crate::plan::{Address, InboundPlan, OutboundPlan, ProbesPlan, SidecarPlan};
use crate::proxy::Identity;

pub(super) fn config(plan: &SidecarPlan, identity: &Identity, shared: &Shared) -> Config {
    let mut config = Config::default();
    for inbound in &plan.inbounds {
        if inbound.protocol.is_http() {
            let route = |name: &str, cluster: &str, guard| {
                http::inbound_route(name, inbound, cluster, guard)
            };
            add_http_inbound(&mut config, &plan.mesh, inbound, route);
        } else {
            add_tcp_inbound(&mut config, &plan.mesh, inbound, plan.ecds);
        }
    }
    for outbound in &plan.outbounds {
        add_outbound(&mut config, outbound, shared, plan.ecds);
    }
    if let Some(metrics) = &plan.metrics {
        let route =
            |name: &str, cluster: &str, guard| http::metrics_route(name, metrics, cluster, guard);
        add_http_inbound(&mut config, &plan.mesh, &metrics.inbound, route);
    }
    if let Some(probes) = &plan.probes {
        add_probes(&mut config, probes);
    }
    // Without a certificate nothing is sent in plain: Envoy waits for the secrets.
    if plan.needs_identity() && !identity.ca_pem.is_empty() {
        config.secrets = tls::secrets(&plan.mesh, identity);
    }
    config
}

/// The listeners that carry application traffic, each with its destination service.
pub(crate) fn services_by_listener(plan: &SidecarPlan) -> impl Iterator<Item = (String, &str)> {
    let inbounds = plan
        .inbounds
        .iter()
        .map(|one| (listener::name(TrafficDirection::Inbound, one.here), &*one.service));
    let outbounds = plan
        .outbounds
        .iter()
        .map(|one| (listener::name(TrafficDirection::Outbound, one.here), &*one.service));
    inbounds.chain(outbounds)
}

/// `route` is given its name, the application's cluster and the permissions.
fn add_http_inbound(
    config: &mut Config,
    mesh: &str,
    plan: &InboundPlan,
    route: impl FnOnce(&str, &str, Option<Guard>) -> RouteConfiguration,
) {
    let cluster = add_application(config, plan);
    let name = listener::name(TrafficDirection::Inbound, plan.here);
    let guard = guard(mesh, plan);
    let permitted = guard.as_ref().map(|guard| Permitted::by(mesh, &guard.rules));
    add_route(config, route(&name, &cluster, guard), Uses::clusters(vec![cluster]));
    let listener = inbound_listener(mesh, plan, |proven| vec![http::inbound(&name, plan, proven)]);
    add_listener(config, listener, &History::http(&plan.traffic, permitted), Uses::route(&name));
}

fn add_tcp_inbound(config: &mut Config, mesh: &str, plan: &InboundPlan, ecds: bool) {
    let cluster = add_application(config, plan);
    let name = listener::name(TrafficDirection::Inbound, plan.here);
    let guard = guard(mesh, plan);
    // Without ECDS, any change of the rules replaces the chain.
    let permitted = guard.as_ref().filter(|_| ecds).map(|guard| Permitted::by(mesh, &guard.rules));
    let application = Uses::clusters(vec![cluster.clone()]);
    let mut uses = application.clone();
    let mut add_filter = |kind: &str, settings: Any, needs: Uses| {
        if !ecds {
            return listener::filter(kind, settings);
        }
        let name = format!("{name}|{kind}");
        let filter = listener::discovered(&name, &settings);
        config.filters.extend([listener::filter_resource(&name, settings, needs)]);
        uses.filters.push(name.into());
        filter
    };
    let guard = guard
        .map(|guard| add_filter(listener::RBAC, listener::rbac(&name, guard), Uses::default()));
    let to = [(cluster.clone(), 1)];
    let proxy = listener::connection(&cluster, &to, None, *plan.traffic.timeouts.idle);
    let proxy = add_filter(listener::TCP_PROXY, proxy, application);
    let filters = |proven: bool| {
        let guard = guard.iter().filter(|_| proven);
        guard.chain([&proxy]).cloned().collect::<Vec<_>>()
    };
    let mut listener = inbound_listener(mesh, plan, filters);
    listener.access_log.push(failures::of_connections_in());
    add_listener(config, listener, &History::tcp(permitted), uses);
}

fn guard(mesh: &str, plan: &InboundPlan) -> Option<Guard> {
    let callers = plan.callers.as_ref()?;
    Some(rbac::guard(mesh, callers, &plan.traffic.access))
}

/// Takes mTLS, what comes without a certificate, or both. `filters` are told whether callers have one.
fn inbound_listener(
    mesh: &str,
    plan: &InboundPlan,
    filters: impl Fn(bool) -> Vec<Filter>,
) -> Listener {
    let chain = |filters: Vec<Filter>| FilterChain { filters, ..Default::default() };
    let plain = || chain(filters(false));
    let inbound = TrafficDirection::Inbound;
    if plan.callers.is_none() {
        return listener::plain(inbound, plan.here, plain());
    }
    let proven =
        FilterChain { transport_socket: Some(tls::downstream(mesh)), ..chain(filters(true)) };
    listener::with_mtls(
        plan.here,
        [proven].into_iter().chain(plan.takes_plain.then(plain)).collect(),
    )
}

fn add_probes(config: &mut Config, plan: &ProbesPlan) {
    let name = listener::name(TrafficDirection::Inbound, plan.here);
    let (route, clusters) = http::probes_route(&name, plan);
    add_route(config, route, Uses::clusters(clusters));
    let chain = FilterChain { filters: vec![http::probes(&name)], ..Default::default() };
    let listener = listener::plain(TrafficDirection::Inbound, plan.here, chain);
    config.listeners.insert(name.as_str().into(), Encoded::new(listener, Uses::route(&name)));
}

fn add_application(config: &mut Config, plan: &InboundPlan) -> Arc<str> {
    let application = cluster::of_application(plan);
    let name = Arc::<str>::from(&*application.name);
    config.clusters.insert(name.clone(), Encoded::new(application, Uses::default()));
    name
}

fn add_outbound(config: &mut Config, plan: &OutboundPlan, shared: &Shared, ecds: bool) {
    for share in plan.shares.iter() {
        config.clusters.extend([cluster::of_subset(shared, &share.to, &share.traffic)]);
        config.endpoints.insert(share.to.name.clone(), cluster::endpoints(&share.to));
    }
    let outbound = shared.outbound(Outbound {
        service: plan.service.clone(),
        asked: plan.asked.clone(),
        protocol: plan.protocol,
        traffic: plan.traffic.clone(),
        clusters: plan.shares.iter().map(|one| (one.to.name.clone(), one.weight)).collect(),
        ecds,
    });
    match plan.protocol {
        Some(Protocol::Tcp) => config.filters.extend(outbound_filter(&outbound, shared)),
        Some(_) => config.routes.extend([outbound_route(&outbound, shared)]),
        None => {}
    }
    let make = || {
        let name = listener::name(TrafficDirection::Outbound, plan.here);
        (name.into(), outbound_listener(plan.here, &outbound, shared))
    };
    config.listeners.extend([shared.get(Part::Listener(plan.here, outbound.clone()), make)]);
}

fn outbound_route(outbound: &KnownOutbound, shared: &Shared) -> Named {
    shared.get(Part::Route(outbound.clone()), || {
        let route = http::outbound_route(outbound);
        (Arc::from(&*route.name), Encoded::new(route, outbound.uses()))
    })
}

fn outbound_filter(outbound: &KnownOutbound, shared: &Shared) -> Option<Named> {
    let make =
        || listener::filter_resource(&outbound.route_name(), outbound.tcp_proxy(), outbound.uses());
    outbound.ecds.then(|| shared.get(Part::Filter(outbound.clone()), make))
}

fn outbound_listener(here: Address, outbound: &KnownOutbound, shared: &Shared) -> Arc<Encoded> {
    let name = outbound.route_name();
    let (filter, history, uses) = match outbound.protocol {
        None => {
            // As a TCP proxy it would let the first connections through once endpoints are there, and
            // cut them, requests under way included, when it becomes what the service speaks. Its
            // clusters are there, and empty, for clients that keep the listener they had.
            let closed = listener::closed(TrafficDirection::Outbound, here);
            let mut standby = vec![(ResourceType::Route, outbound_route(outbound, shared))];
            standby
                .extend(outbound_filter(outbound, shared).map(|one| (ResourceType::Filter, one)));
            return Encoded::new(closed, Uses { vacant: true, standby, ..Uses::default() });
        }
        Some(Protocol::Tcp) if outbound.ecds => {
            let filter = listener::discovered(&name, &outbound.tcp_proxy());
            (filter, History::tcp(None), Uses { filters: vec![name.into()], ..Uses::default() })
        }
        Some(Protocol::Tcp) => {
            let filter = listener::filter(listener::TCP_PROXY, outbound.tcp_proxy());
            (filter, History::tcp(None), outbound.uses())
        }
        Some(_) => {
            (http::outbound(outbound), History::http(&outbound.traffic, None), Uses::route(&name))
        }
    };
    let chain = FilterChain { filters: vec![filter], ..Default::default() };
    chains::encode(listener::plain(TrafficDirection::Outbound, here, chain), &history, uses)
}

impl Outbound {
    fn tcp_proxy(&self) -> Any {
        let failures = Some(failures::of_connections_out());
        listener::connection(&self.service, &self.clusters, failures, *self.traffic.timeouts.idle)
    }

    /// The name of its route configuration or, for TCP, of its filter.
    pub(super) fn route_name(&self) -> String {
        format!("outbound:{}", self.asked)
    }

    fn uses(&self) -> Uses {
        Uses::clusters(self.clusters.iter().map(|(name, _)| name.clone()).collect())
    }
}

fn add_listener(config: &mut Config, listener: Listener, history: &History, uses: Uses) {
    let name = Arc::<str>::from(&*listener.name);
    config.listeners.insert(name, chains::encode(listener, history, uses));
}

fn add_route(config: &mut Config, route: RouteConfiguration, uses: Uses) {
    let name = Arc::<str>::from(&*route.name);
    config.routes.insert(name, Encoded::new(route, uses));
}
