//! Listeners and the filters of plain connections.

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

use super::http::Weighted;
use super::message::{address, ads, limit, number, pack, seconds};
use super::rbac::Guard;
use super::{matcher, protocol};
use crate::config::{Encoded, Named, Uses};
use crate::names;
use crate::plan::Address;

pub(super) const TCP_PROXY: &str = "envoy.filters.network.tcp_proxy";
pub(super) const RBAC: &str = "envoy.filters.network.rbac";

/// Endpoints tried for one connection, as in Kuma.
const CONNECT_ATTEMPTS: u32 = 5;

/// How long a caller may say nothing before it is taken for one without a certificate: proxies begin at once.
const SILENT_SECONDS: i64 = 1;

/// What a listener is called, and the part of its name that statistics carry.
pub(super) fn name(direction: TrafficDirection, (host, port): Address) -> String {
    let side = if direction == TrafficDirection::Inbound { "inbound" } else { "outbound" };
    format!("{side}:{host}:{port}")
}

/// A listener with one chain.
pub(super) fn plain(
    direction: TrafficDirection,
    here: Address,
    chain: pb::FilterChain,
) -> pb::Listener {
    // Whoever calls an outbound is on this host, whose kernel says when it is gone.
    let is_outbound = direction == TrafficDirection::Outbound;
    let tcp_keepalive = if is_outbound { None } else { protocol::keepalive() };
    pb::Listener {
        name: name(direction, here),
        address: Some(address(&here.0.to_string(), here.1)),
        traffic_direction: direction.into(),
        tcp_keepalive,
        filter_chains: vec![chain],
        ..Default::default()
    }
}

/// An inbound that accepts mTLS. It inspects the handshake in STRICT mode too, because changing a listener filter
/// closes all connections. A plaintext client that waits for the server to speak first is connected after a second.
pub(super) fn with_mtls(here: Address, filter_chains: Vec<pb::FilterChain>) -> pb::Listener {
    pb::Listener {
        listener_filters: vec![tls_inspector()],
        listener_filters_timeout: seconds(SILENT_SECONDS),
        continue_on_listener_filters_timeout: true,
        filter_chains,
        ..plain(TrafficDirection::Inbound, here, pb::FilterChain::default())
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

/// A listener that closes what connects.
pub(super) fn closed(direction: TrafficDirection, here: Address) -> pb::Listener {
    plain(direction, here, closing())
}

/// Forwards TLS to the cluster that is named after its SNI. The listener is the same whichever services exist.
pub(super) fn by_sni(here: Address) -> pb::Listener {
    let name = "ingress".to_owned();
    let proxy = connection(&name, &[("unknown-sni".into(), 1)], None, Limit::Never);
    let filters = vec![
        filter("envoy.filters.network.sni_cluster", pack(SniCluster {})),
        filter(TCP_PROXY, proxy),
    ];
    let chain = pb::FilterChain { name: name.clone(), filters, ..Default::default() };
    pb::Listener {
        listener_filters: vec![tls_inspector()],
        filter_chain_matcher: Some(matcher::ingress(name)),
        ..plain(TrafficDirection::Inbound, here, chain)
    }
}

/// A filter whose configuration arrives by ECDS. Open connections keep the one that they started with.
pub(super) fn discovered(name: &str, config: &Any) -> pb::Filter {
    let source = ExtensionConfigSource {
        // The listener is not ready without it, however long that takes.
        config_source: Some(ConfigSource { initial_fetch_timeout: seconds(0), ..ads() }),
        type_urls: vec![config.type_url.clone()],
        ..Default::default()
    };
    pb::Filter {
        name: name.to_owned(),
        config_type: Some(pb::filter::ConfigType::ConfigDiscovery(source)),
    }
}

/// The ECDS resource for a [`discovered`] filter.
pub(super) fn filter_resource(name: &str, config: Any, uses: Uses) -> Named {
    let resource = TypedExtensionConfig { name: name.to_owned(), typed_config: Some(config) };
    (name.into(), Encoded::new(resource, uses))
}

/// Connections go to the clusters by weight; there is at least one, and weights are above 0. Without a limit
/// nothing ends one that is silent: keep-alive finds out whose other end is gone.
pub(super) fn connection(
    stat_prefix: &str,
    clusters: &[Weighted],
    failures: Option<AccessLog>,
    idle: Limit,
) -> Any {
    use tcp::tcp_proxy::ClusterSpecifier;
    use tcp::tcp_proxy::weighted_cluster::ClusterWeight;
    let weight = |(name, weight): &Weighted| ClusterWeight {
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
        max_connect_attempts: number(CONNECT_ATTEMPTS),
        cluster_specifier: Some(specifier),
        ..Default::default()
    })
}

/// Lets in only the connections that the rules allow.
pub(super) fn rbac(listener: &str, Guard { rules, shadow }: Guard) -> Any {
    let stat_prefix = format!("{}.", names::stat(listener));
    pack(Rbac { rules: Some(rules), shadow_rules: shadow, stat_prefix, ..Default::default() })
}

fn closing() -> pb::FilterChain {
    let close = filter("envoy.filters.network.direct_response", pack(DirectResponse::default()));
    pb::FilterChain { filters: vec![close], ..Default::default() }
}

pub(super) fn filter(name: &str, config: Any) -> pb::Filter {
    pb::Filter {
        name: name.to_owned(),
        config_type: Some(pb::filter::ConfigType::TypedConfig(config)),
    }
}
