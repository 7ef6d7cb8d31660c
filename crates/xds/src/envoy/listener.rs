//! Listeners and network filters.

use envoy_types::pb::envoy::config::accesslog::v3::AccessLog;
use envoy_types::pb::envoy::config::core::v3::{
    ConfigSource, ExtensionConfigSource, TrafficDirection, TypedExtensionConfig,
};
use envoy_types::pb::envoy::config::listener::v3 as pb;
use envoy_types::pb::envoy::extensions::filters::listener::tls_inspector::v3::TlsInspector;
use envoy_types::pb::envoy::extensions::filters::network::direct_response::v3::Config as DirectResponse;
use envoy_types::pb::envoy::extensions::filters::network::rbac::v3::Rbac;
use envoy_types::pb::envoy::extensions::filters::network::sni_cluster::v3::SniCluster;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3 as tcp;
use envoy_types::pb::google::protobuf::Any;
use higuma_policy::Limit;

use super::http::NameAndWeight;
use super::message::{address, ads, limit, pack, seconds, uint32};
use super::rbac::RbacRules;
use super::{matcher, protocol};
use crate::config::{Encoded, NamedResource, References};
use crate::names;
use crate::plan::Address;

pub(super) const TCP_PROXY: &str = "envoy.filters.network.tcp_proxy";
pub(super) const RBAC: &str = "envoy.filters.network.rbac";

/// Maximum number of connection attempts, as in Kuma.
const MAX_CONNECT_ATTEMPTS: u32 = 5;

/// A client that sends nothing for this long is treated as plaintext. Proxies start the handshake
/// immediately.
const TLS_INSPECTOR_TIMEOUT_SECS: i64 = 1;

/// Returns a listener's name, which also appears in its stats.
pub(super) fn name(direction: TrafficDirection, (host, port): Address) -> String {
    let side = if direction == TrafficDirection::Inbound { "inbound" } else { "outbound" };
    format!("{side}:{host}:{port}")
}

/// Builds a listener with one filter chain.
pub(super) fn single_chain(
    direction: TrafficDirection,
    bind_address: Address,
    chain: pb::FilterChain,
) -> pb::Listener {
    // Outbound clients are local, so the kernel reports a disconnect without keepalive.
    let is_outbound = direction == TrafficDirection::Outbound;
    let tcp_keepalive = if is_outbound { None } else { protocol::keepalive() };
    pb::Listener {
        name: name(direction, bind_address),
        address: Some(address(&bind_address.0.to_string(), bind_address.1)),
        traffic_direction: direction.into(),
        tcp_keepalive,
        filter_chains: vec![chain],
        ..Default::default()
    }
}

/// Builds an mTLS inbound. It inspects the handshake in STRICT mode too, because changing a
/// listener filter closes all connections. A plaintext client of a server-first protocol is
/// connected after one second.
pub(super) fn with_mtls(
    bind_address: Address,
    filter_chains: Vec<pb::FilterChain>,
) -> pb::Listener {
    pb::Listener {
        listener_filters: vec![tls_inspector()],
        listener_filters_timeout: seconds(TLS_INSPECTOR_TIMEOUT_SECS),
        continue_on_listener_filters_timeout: true,
        filter_chains,
        ..single_chain(TrafficDirection::Inbound, bind_address, pb::FilterChain::default())
    }
}

fn tls_inspector() -> pb::ListenerFilter {
    pb::ListenerFilter {
        name: "envoy.filters.listener.tls_inspector".to_owned(),
        config_type: Some(pb::listener_filter::ConfigType::TypedConfig(pack(
            TlsInspector::default(),
        ))),
        ..Default::default()
    }
}

/// Builds a listener that closes every connection.
pub(super) fn closed(direction: TrafficDirection, bind_address: Address) -> pb::Listener {
    single_chain(direction, bind_address, closing_chain())
}

/// Forwards TLS to the cluster that is named after its SNI. The listener is the same whichever services exist.
pub(super) fn by_sni(bind_address: Address) -> pb::Listener {
    let name = "ingress".to_owned();
    let proxy = tcp_proxy(&name, &[("unknown-sni".into(), 1)], None, Limit::Never);
    let filters = vec![
        filter("envoy.filters.network.sni_cluster", pack(SniCluster {})),
        filter(TCP_PROXY, proxy),
    ];
    let chain = pb::FilterChain { name: name.clone(), filters, ..Default::default() };
    pb::Listener {
        listener_filters: vec![tls_inspector()],
        filter_chain_matcher: Some(matcher::ingress(name)),
        ..single_chain(TrafficDirection::Inbound, bind_address, chain)
    }
}

/// Builds a filter configured through ECDS. Open connections keep their initial configuration.
pub(super) fn ecds_filter(name: &str, config: &Any) -> pb::Filter {
    let source = ExtensionConfigSource {
        // The listener keeps warming until the configuration arrives.
        config_source: Some(ConfigSource { initial_fetch_timeout: seconds(0), ..ads() }),
        type_urls: vec![config.type_url.clone()],
        ..Default::default()
    };
    pb::Filter {
        name: name.to_owned(),
        config_type: Some(pb::filter::ConfigType::ConfigDiscovery(source)),
    }
}

/// Builds the ECDS resource for an [`ecds_filter`].
pub(super) fn filter_resource(name: &str, config: Any, refs: References) -> NamedResource {
    let resource = TypedExtensionConfig { name: name.to_owned(), typed_config: Some(config) };
    (name.into(), Encoded::new(resource, refs))
}

/// Splits connections across one or more clusters with positive weights. Without an idle timeout,
/// idle connections stay open and keepalive detects dead peers.
pub(super) fn tcp_proxy(
    stat_prefix: &str,
    clusters: &[NameAndWeight],
    failures: Option<AccessLog>,
    idle: Limit,
) -> Any {
    use tcp::tcp_proxy::ClusterSpecifier;
    use tcp::tcp_proxy::weighted_cluster::ClusterWeight;
    let weight = |(name, weight): &NameAndWeight| ClusterWeight {
        name: name.to_string(),
        weight: *weight,
        ..Default::default()
    };
    let specifier = match clusters {
        [(only, _)] => ClusterSpecifier::Cluster(only.to_string()),
        several => ClusterSpecifier::WeightedClusters(tcp::tcp_proxy::WeightedCluster {
            clusters: several.iter().map(weight).collect(),
        }),
    };
    pack(tcp::TcpProxy {
        stat_prefix: names::stat(stat_prefix),
        idle_timeout: limit(idle),
        access_log: failures.into_iter().collect(),
        max_connect_attempts: uint32(MAX_CONNECT_ATTEMPTS),
        cluster_specifier: Some(specifier),
        ..Default::default()
    })
}

/// Builds the network RBAC filter configuration.
pub(super) fn rbac(listener: &str, RbacRules { rules, shadow }: RbacRules) -> Any {
    let stat_prefix = format!("{}.", names::stat(listener));
    pack(Rbac { rules: Some(rules), shadow_rules: shadow, stat_prefix, ..Default::default() })
}

fn closing_chain() -> pb::FilterChain {
    let close = filter("envoy.filters.network.direct_response", pack(DirectResponse::default()));
    pb::FilterChain { filters: vec![close], ..Default::default() }
}

pub(super) fn filter(name: &str, config: Any) -> pb::Filter {
    pb::Filter {
        name: name.to_owned(),
        config_type: Some(pb::filter::ConfigType::TypedConfig(config)),
    }
}
