//! Network filters for TCP.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::message;
use envoy_types::pb::envoy::config::core::v3::BackoffStrategy;
use envoy_types::pb::envoy::config::core::v3::{
    ConfigSource, ExtensionConfigSource, TypedExtensionConfig,
};
use envoy_types::pb::envoy::config::listener::v3::{Filter, filter::ConfigType};
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{
    Key, SharedWithUpstream, Value,
};
use envoy_types::pb::envoy::extensions::filters::network::rbac::v3::Rbac;
use envoy_types::pb::envoy::extensions::filters::network::set_filter_state::v3::Config as SetFilterState;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::{
    TcpProxy, UpstreamConnectMode, tcp_proxy,
};
use envoy_types::pb::google::protobuf::Any;
use higuma_policy::plan::Limit;

use super::message::{ads, duration, limit, pack, seconds, text_format, uint32};
use super::rbac::{self, RbacRules};
use super::{access_log, failures, handshake};
use crate::config::{Encoded, NamedResource, References};
use crate::names;
use crate::plan::{Authorization, FilterKind, FilterPlan};

/// Builds the ECDS resource of a filter.
pub(super) fn encode(plan: &FilterPlan) -> NamedResource {
    let (config, refs) = config(plan);
    let resource =
        message!(TypedExtensionConfig { name: plan.name.to_string(), typed_config: Some(config) });
    (plan.name.clone(), Encoded::new(resource, refs))
}

/// Builds a listener's filter and adds what it refers to. With `ecds`, the configuration is a
/// separate resource, and open connections keep their initial one.
pub(super) fn in_listener(plan: &FilterPlan, ecds: bool, refs: &mut References) -> Filter {
    let (config, own) = config(plan);
    if !ecds {
        refs.clusters.extend(own.clusters);
        return inline(plan.kind.envoy_name(), config);
    }
    refs.filters.push(plan.name.clone());
    let source = message!(ExtensionConfigSource {
        // The listener keeps warming until the configuration arrives.
        config_source: Some(message!(ConfigSource { initial_fetch_timeout: seconds(0), ..ads() })),
        type_urls: vec![config.type_url],
    });
    message!(Filter {
        name: plan.name.to_string(),
        config_type: Some(ConfigType::ConfigDiscovery(source)),
    })
}

pub(super) fn inline(name: &str, config: Any) -> Filter {
    message!(Filter { name: name.to_owned(), config_type: Some(ConfigType::TypedConfig(config)) })
}

/// Returns a filter that gives each connection of the TCP proxy after it a connection pool of its own.
///
/// A shared pool gives a new connection to the client that has waited longest, and fails all its clients after one
/// timeout. Behind a cluster IP or a load balancer, a single silent server would then fail the calls to the others.
pub(super) fn separate_clients() -> Filter {
    let pool_key = message!(FilterStateValue {
        key: Some(Key::ObjectKey("higuma.client".to_owned())),
        factory_key: "envoy.hashable_string".to_owned(),
        value: Some(Value::FormatString(text_format("%CONNECTION_ID%".to_owned()))),
        shared_with_upstream: SharedWithUpstream::Once.into(),
    });
    let config = message!(SetFilterState { on_new_connection: vec![pool_key] });
    inline("envoy.filters.network.set_filter_state", pack(config))
}

fn config(plan: &FilterPlan) -> (Any, References) {
    match &plan.kind {
        FilterKind::Rbac(authorization) => {
            (network_rbac(authorization, &plan.stat_prefix), References::default())
        }
        FilterKind::HandshakeCheck(authorization) => {
            (handshake::check(authorization), References::default())
        }
        FilterKind::TcpProxy {
            clusters,
            connection,
            logs_failures,
            logs,
            awaits_handshake,
            backoff,
        } => {
            let mut proxy =
                proxy(&plan.stat_prefix, clusters, connection.idle, connection.connect_attempts);
            if *awaits_handshake {
                proxy.upstream_connect_mode = UpstreamConnectMode::OnDownstreamTlsHandshake.into();
                proxy.max_early_data_bytes = uint32(0);
            }
            proxy.backoff_options = backoff.map(connect_backoff);
            proxy.access_log.extend(logs_failures.then(failures::tcp_outbound));
            proxy.access_log.extend(logs.iter().map(access_log::tcp));
            let used = clusters.iter().map(|(name, _)| name.clone());
            (pack(proxy), References::clusters(used.chain(access_log::clusters(logs))))
        }
    }
}

/// Returns the configuration of a filter that closes a denied connection at its first byte.
pub(super) fn network_rbac(authorization: &Authorization, stat_prefix: &str) -> Any {
    let RbacRules { rules, shadow } = rbac::build_rules(authorization);
    let stat_prefix = format!("{}.", names::stat(stat_prefix));
    pack(message!(Rbac { rules: Some(rules), shadow_rules: shadow, stat_prefix }))
}

/// Returns the random pauses between the connection attempts of a TCP proxy.
pub(super) fn connect_backoff(base: Duration) -> BackoffStrategy {
    message!(BackoffStrategy { base_interval: duration(base), max_interval: duration(base * 4) })
}

/// Splits connections across one or more clusters with positive weights. Without an idle timeout,
/// idle connections stay open and keepalive detects dead peers.
pub(super) fn proxy(
    stat_prefix: &str,
    clusters: &[(Arc<str>, u32)],
    idle: Limit,
    connect_attempts: u32,
) -> TcpProxy {
    use tcp_proxy::weighted_cluster::ClusterWeight;
    use tcp_proxy::{ClusterSpecifier, WeightedCluster};
    let weight = |(name, weight): &(Arc<str>, u32)| {
        message!(ClusterWeight { name: name.to_string(), weight: *weight })
    };
    let specifier = match clusters {
        [(only, _)] => ClusterSpecifier::Cluster(only.to_string()),
        several => ClusterSpecifier::WeightedClusters(message!(WeightedCluster {
            clusters: several.iter().map(weight).collect(),
        })),
    };
    message!(TcpProxy {
        stat_prefix: names::stat(stat_prefix),
        idle_timeout: limit(idle),
        max_connect_attempts: uint32(connect_attempts),
        cluster_specifier: Some(specifier),
    })
}
