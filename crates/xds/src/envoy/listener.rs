//! Listeners.

use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3::TrafficDirection;
use envoy_types::pb::envoy::config::listener::v3 as pb;
use envoy_types::pb::envoy::extensions::filters::listener::tls_inspector::v3::TlsInspector;
use envoy_types::pb::envoy::extensions::filters::network::direct_response::v3::Config as DirectResponse;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use envoy_types::pb::envoy::extensions::filters::network::sni_cluster::v3::SniCluster;
use envoy_types::pb::google::protobuf::{BoolValue, Duration as ProtoDuration};
use higuma_api::enforcement::Enforcement;
use higuma_model::message;
use higuma_policy::plan::{CONNECT_ATTEMPTS, Limit};
use prost::Message as _;

use super::chains::{self, History};
use super::cluster::SHARED_BUFFER_BYTES;
use super::message::{self, address, duration, pack, seconds, text_value, uint32};
use super::permitted::Permitted;
use super::protocol::Keepalive;
use super::{
    access_log, failures, fallback, filter, http, limits, matcher, passthrough, rbac, route,
    timeouts, tls, tracing,
};
use crate::config::{Encoded, NamedResource, References, ResourceType, digest};
use crate::names::{self, ZonalSni};
use crate::plan::{
    Authorization, Direction, EgressChain, Handler, HttpPlan, ListenerPlan, log_size,
};
use crate::proxy::ListenerRevision;
use crate::world::Fallback;

/// A client that sends nothing for this long is treated as plaintext. Proxies start the handshake
/// immediately.
const TLS_INSPECTOR_TIMEOUT_SECS: i64 = 1;
/// Bounds how long a client holds a connection before it has an identity.
const HANDSHAKE_TIMEOUT_SECS: i64 = 15;
/// Fits the ClientHello of a proxy, and grows for a larger one. By default each connection takes 16 KiB.
const INSPECTOR_BUFFER_BYTES: u32 = 2 << 10;
/// Envoy parses a whole read before it frees any request in it.
const MONITORING_BUFFER_BYTES: u32 = 16 << 10;
/// What an HTTP outbound reads from a client at a time. The reads of all uploads queue up ahead of the pings and the other
/// requests of their upstream connection, so larger ones would make a narrow link look dead.
///
/// It must also hold several reads from the server. Otherwise each of them pauses the stream, and Envoy discards what a
/// paused stream has received if the server ends it before the client does.
const HTTP_OUTBOUND_BUFFER_BYTES: u32 = 128 << 10;
/// An ingress's attempts are short. Together, they outlast the connect timeout of its callers.
const INGRESS_CONNECT_ATTEMPTS: u32 = 12;

pub(super) fn encode(plan: &ListenerPlan) -> NamedResource {
    let permitted = || {
        let authorization = plan.mtls.as_ref()?;
        // With other trust domains, the handshake does not establish that a caller is in the mesh.
        let mesh = if authorization.trust_domains.is_empty() { &*authorization.mesh } else { "" };
        Some(Permitted::from_rules(mesh, &rbac::build_rules(authorization).rules))
    };
    let encoded = match &plan.handler {
        Handler::Closed { route, filter } => {
            let name = "envoy.filters.network.direct_response";
            let close = |_| vec![filter::inline(name, pack(DirectResponse::default()))];
            let mut standby = vec![(ResourceType::Route, route.encoded(route::encode))];
            standby.extend(
                filter.iter().map(|plan| (ResourceType::Filter, plan.encoded(filter::encode))),
            );
            let refs = References { is_placeholder: true, standby, ..References::default() };
            Encoded::new(listener(plan, close), refs)
        }
        Handler::Http(conf) => {
            let mut listener = listener(plan, |mtls| {
                let mtls = plan.mtls.as_ref().filter(|_| mtls);
                let mut manager = http::manager(conf, plan.direction, mtls, plan.revision);
                if plan.is_monitoring {
                    http::limit_to_scrapes(&mut manager);
                }
                if plan.revision >= ListenerRevision::V2 {
                    if plan.direction == Direction::Outbound {
                        timeouts::hide_from_outlier_detection(&mut manager);
                    }
                    tracing::ignore_client_request_id(&mut manager);
                }
                if plan.revision >= ListenerRevision::V3 {
                    tracing::follow_trace_parent(&mut manager);
                }
                http_filters(conf, manager, mtls)
            });
            if plan.revision >= ListenerRevision::V2 && plan.direction == Direction::Outbound {
                listener.per_connection_buffer_limit_bytes = uint32(HTTP_OUTBOUND_BUFFER_BYTES);
            }

            let tracing =
                conf.tracing.iter().map(|(tracing, _)| names::collector(&tracing.collector).into());
            let refs = References::clusters(access_log::clusters(&conf.logs).chain(tracing));
            let log_bytes = conf.logs.iter().map(log_size).sum();
            let refs = References {
                routes: vec![conf.route.clone()],
                log_bytes,
                has_producer_timeouts: plan.has_producer_timeouts,
                ..refs
            };
            fallback::add(&mut listener, plan);
            let history = History::http(&conf.connection, permitted());
            chains::encode(listener, &history.with_servers_of(plan), refs)
        }
        Handler::Tcp { rbac, proxy, ecds } => {
            let mut refs = References::default();
            let rbac =
                Vec::from_iter(rbac.iter().map(|rbac| filter::in_listener(rbac, *ecds, &mut refs)));
            let proxy = tcp_filters(plan, filter::in_listener(proxy, *ecds, &mut refs));
            let filters = |mtls| rbac.iter().filter(|_| mtls).chain(&proxy).cloned().collect();
            let mut listener = listener(plan, filters);
            listener
                .access_log
                .extend((plan.direction == Direction::Inbound).then(failures::tcp_inbound));
            fallback::add(&mut listener, plan);
            // Without ECDS, any change of the rules replaces the chain.
            let history = History::tcp(ecds.then(permitted).flatten());
            chains::encode(listener, &history.with_servers_of(plan), refs)
        }
        Handler::Direct { proxy, ecds } => {
            let mut refs = References::default();
            let proxy = tcp_filters(plan, filter::in_listener(proxy, *ecds, &mut refs));
            let mut listener = listener(plan, |_| proxy.clone());
            // If the address is one of this host's, the proxy's own connection arrives here again.
            let source_type = pb::filter_chain_match::ConnectionSourceType::External.into();
            listener.filter_chains[0].filter_chain_match =
                Some(message!(pb::FilterChainMatch { source_type }));
            Encoded::new(listener, refs)
        }
        Handler::Redirected(unmatched) => {
            let clusters =
                unmatched.allowed.iter().map(|(_, cluster)| cluster).chain(&unmatched.others);
            let by_name = unmatched.address_filters().into_iter().map(|filter| filter.cluster());
            let pods = (!unmatched.pods.is_empty()).then(|| names::PODS_CLUSTER.into());
            let refs = References::clusters(clusters.cloned().chain(by_name).chain(pods));
            let listener = passthrough::listener(listener(plan, |_| Vec::new()), plan, unmatched);
            Encoded::new(listener, refs)
        }
        Handler::Probes(route) => {
            let refs = References { routes: vec![route.clone()], ..References::default() };
            Encoded::new(listener(plan, |_| vec![http::probes(route)]), refs)
        }
        Handler::Sni(clusters, chains) => by_sni(plan, clusters, chains),
    };
    (plan.name().into(), encoded)
}

fn tcp_filters(plan: &ListenerPlan, proxy: pb::Filter) -> Vec<pb::Filter> {
    if plan.separates_clients { vec![filter::separate_clients(), proxy] } else { vec![proxy] }
}

fn http_filters(
    plan: &HttpPlan,
    manager: HttpConnectionManager,
    mtls: Option<&Authorization>,
) -> Vec<pb::Filter> {
    let mut filters = Vec::new();
    if let Some(authorization) = mtls
        && authorization.enforcement == Enforcement::Connection
    {
        let rules = filter::network_rbac(authorization, &plan.stat_prefix);
        filters.push(filter::inline(names::RBAC_FILTER, rules));
    }
    filters.push(http::network_filter(manager));
    filters
}

/// Builds a listener for mTLS, plaintext or both. `filters` receives whether the chain uses mTLS.
fn listener(plan: &ListenerPlan, filters: impl Fn(bool) -> Vec<pb::Filter>) -> pb::Listener {
    let chain = |mtls| {
        let limit = plan.connection_limit.map(limits::connections);
        message!(pb::FilterChain { filters: limit.into_iter().chain(filters(mtls)).collect() })
    };
    let mtls = plan.mtls.as_ref().map(|authorization| {
        message!(pb::FilterChain {
            transport_socket: Some(tls::downstream(authorization, plan.tls.as_deref())),
            transport_socket_connect_timeout: handshake_timeout(plan),
            ..chain(true)
        })
    });
    let direction = match plan.direction {
        Direction::Inbound => TrafficDirection::Inbound,
        Direction::Outbound => TrafficDirection::Outbound,
    };
    let keepalive = match plan.direction {
        Direction::Inbound if plan.revision >= ListenerRevision::V3 => Some(Keepalive::PEER),
        Direction::Inbound => Some(Keepalive::SLOW),
        // Outbound clients are local, so the kernel reports a disconnect without keepalive.
        Direction::Outbound => None,
    };
    let mut listener = message!(pb::Listener {
        name: plan.name(),
        address: Some(address(&plan.address.0.to_string(), plan.address.1)),
        traffic_direction: direction.into(),
        tcp_keepalive: keepalive.map(Keepalive::encode),
        bind_to_port: plan.is_virtual.then_some(message!(BoolValue { value: false })),
        filter_chains: mtls
            .into_iter()
            .chain(plan.accepts_plaintext.then(|| chain(false)))
            .collect(),
    });
    if plan.is_monitoring {
        listener.per_connection_buffer_limit_bytes = uint32(MONITORING_BUFFER_BYTES);
    }

    // A flood of the inbounds must not stop the application's own calls.
    if plan.limits_connections && plan.direction == Direction::Outbound {
        listener.bypass_overload_manager = true;
    }

    // The handshake is inspected in STRICT mode too, because changing a listener filter closes all
    // connections. A plaintext client of a server-first protocol is connected after one second.
    if plan.mtls.is_some() {
        listener.listener_filters = vec![tls_inspector(plan)];
        listener.listener_filters_timeout = seconds(TLS_INSPECTOR_TIMEOUT_SECS);
        listener.continue_on_listener_filters_timeout = true;
    }
    listener
}

fn handshake_timeout(plan: &ListenerPlan) -> Option<ProtoDuration> {
    seconds(HANDSHAKE_TIMEOUT_SECS).filter(|_| plan.limits_connections)
}

pub(super) fn tls_inspector(plan: &ListenerPlan) -> pb::ListenerFilter {
    let mut inspector = TlsInspector::default();
    if plan.limits_connections && plan.direction == Direction::Inbound {
        inspector.initial_read_buffer_size = uint32(INSPECTOR_BUFFER_BYTES);
    }

    message!(pb::ListenerFilter {
        name: "envoy.filters.listener.tls_inspector".to_owned(),
        config_type: Some(pb::listener_filter::ConfigType::TypedConfig(pack(inspector))),
    })
}

/// Forwards TLS to the cluster that is named after its SNI. One chain serves all of them, whichever
/// services exist. Each fallback and each [`ZonalSni`] has its own.
fn by_sni(
    plan: &ListenerPlan,
    clusters: &[(Arc<str>, Option<Fallback>)],
    chains: &[EgressChain],
) -> Arc<Encoded> {
    let mut refs = References::clusters(clusters.iter().map(|(name, _)| name.clone()));
    let name = "ingress";
    let attempts = if plan.revision >= ListenerRevision::V2 {
        INGRESS_CONNECT_ATTEMPTS
    } else {
        CONNECT_ATTEMPTS
    };
    let proxy = |cluster: Arc<str>| {
        let proxy = filter::proxy(name, &[(cluster, 1)], Limit::Never, attempts);
        filter::inline(names::TCP_PROXY_FILTER, pack(proxy))
    };
    let by_name =
        || filter::inline("envoy.filters.network.sni_cluster", pack(SniCluster::default()));
    let mut listener = listener(plan, |_| vec![by_name(), proxy("unknown-sni".into())]);
    listener.filter_chains[0].name = name.to_owned();
    if plan.limits_connections {
        listener.per_connection_buffer_limit_bytes = uint32(SHARED_BUFFER_BYTES);
    }

    let with_own_chain = clusters
        .iter()
        .filter(|(name, fallback)| fallback.is_some() || ZonalSni::parse(name).is_some());
    listener.filter_chains.extend(with_own_chain.map(|(cluster, _)| {
        message!(pb::FilterChain {
            name: cluster.to_string(),
            filters: vec![proxy(cluster.clone())],
        })
    }));
    listener.listener_filters = vec![tls_inspector(plan)];
    for chain in chains {
        let mut chain = terminating(chain, plan.revision, &mut refs);
        if chain.transport_socket_connect_timeout.is_none() {
            chain.transport_socket_connect_timeout = handshake_timeout(plan);
        }
        listener.filter_chains.push(chain);
    }
    for chain in chains.iter().filter(|chain| matches!(chain.handler, Handler::Tcp { .. })) {
        refs.standby.push((ResourceType::Route, chain.routes.encoded(route::encode)));
    }
    listener.filter_chain_matcher = Some(matcher::egress(chains, matcher::ingress(name, clusters)));
    Encoded::new(listener, refs)
}

/// Builds an egress's chain for an external service. A change of its permissions replaces it.
fn terminating(
    plan: &EgressChain,
    revision: ListenerRevision,
    refs: &mut References,
) -> pb::FilterChain {
    let mut filters = Vec::from_iter(plan.connection_limit.map(limits::connections));
    let mut metadata = None;
    let mut handshake_timeout = None;
    if let Handler::Tcp { rbac, proxy, .. } = &plan.handler {
        filters.extend(rbac.iter().chain([proxy]).map(|it| filter::in_listener(it, false, refs)));
        if plan.mtls.enforcement.checks_handshake() {
            handshake_timeout = duration(EgressChain::HANDSHAKE_TIMEOUT);
            refs.handshake_checks.insert(names::at_egress(&plan.sni).into(), plan.mtls.clone());
        }
    } else if let Handler::Http(conf) = &plan.handler {
        refs.routes.push(conf.route.clone());
        let manager = http::manager(conf, Direction::Inbound, Some(&plan.mtls), revision);
        filters.extend(http_filters(conf, manager, Some(&plan.mtls)));

        // The rules are in the routes, which an open WebSocket or stream does not read again.
        let rules = rbac::build_rules(&plan.mtls).rules.encode_to_vec();
        metadata = Some(message::metadata("higuma", "permissions", text_value(digest(&rules))));
    }
    let transport_socket = Some(tls::downstream(&plan.mtls, plan.tls.as_deref()));
    message!(pb::FilterChain {
        name: matcher::chain_name(plan),
        filters,
        transport_socket,
        transport_socket_connect_timeout: handshake_timeout,
        metadata,
    })
}

/// Returns the bytes that a chain and its matchers add to the listener of an egress.
pub(crate) fn egress_chain_size(plan: &EgressChain) -> usize {
    let chain = terminating(plan, ListenerRevision::V2, &mut References::default());
    let matcher = matcher::egress(std::slice::from_ref(plan), Default::default());
    chain.encoded_len() + matcher.encoded_len()
}
