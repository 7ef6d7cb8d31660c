//! Forwarding of a connection to its original port at a host name, with Envoy's [dynamic forward proxy].
//!
//! [dynamic forward proxy]: https://www.envoyproxy.io/docs/envoy/latest/configuration/listeners/network_filters/sni_dynamic_forward_proxy_filter

use higuma_model::message;
use envoy_types::pb::envoy::config::cluster::v3::cluster::{
    ClusterDiscoveryType, CustomClusterType, DnsLookupFamily,
};
use envoy_types::pb::envoy::config::listener::v3::Filter;
use envoy_types::pb::envoy::extensions::clusters::dynamic_forward_proxy::v3::ClusterConfig;
use envoy_types::pb::envoy::extensions::clusters::dynamic_forward_proxy::v3::cluster_config::ClusterImplementationSpecifier;
use envoy_types::pb::envoy::extensions::common::dynamic_forward_proxy::v3::DnsCacheConfig;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::FilterStateValue;
use envoy_types::pb::envoy::extensions::filters::common::set_filter_state::v3::filter_state_value::{
    Key, Value,
};
use envoy_types::pb::envoy::extensions::filters::network::set_filter_state::v3::Config;
use envoy_types::pb::envoy::extensions::filters::network::sni_dynamic_forward_proxy::v3::FilterConfig;
use envoy_types::pb::envoy::extensions::filters::network::sni_dynamic_forward_proxy::v3::filter_config::PortSpecifier;
use envoy_types::pb::envoy::r#type::matcher::v3::AddressMatcher;
use envoy_types::pb::xds::core::v3::CidrRange;

use super::filter;
use super::message::{pack, seconds, text_format, uint32};
use crate::plan::AddressFilter;

/// Envoy requires a default, which the original port always overrides.
const DEFAULT_PORT: u32 = 443;
/// How long a failed lookup is remembered. The default is a minute.
const RETRY_SECS: i64 = 5;
/// Each name and port takes an entry, which Envoy keeps resolving until it has been unused for this long.
/// Together with [`RETRY_SECS`], it is less than the 10 s for which [`expiring_host`] leaves an entry unused.
const UNUSED_SECS: i64 = 2;
/// Connections to further ones fail. The default of 1,024 is less than a port scan takes.
const MAX_DESTINATIONS: u32 = 16_384;

/// The cluster and the filters share a cache only if they configure it alike. A running Envoy rejects other settings
/// under the same name, so a change of them must rename the cluster.
fn dns_cache(filter: &AddressFilter) -> DnsCacheConfig {
    let unfiltered = message!(DnsCacheConfig {
        name: filter.cluster().to_string(),
        dns_lookup_family: DnsLookupFamily::V4Preferred.into(),
        dns_refresh_rate: seconds(RETRY_SECS),
        host_ttl: seconds(UNUSED_SECS),
        max_hosts: uint32(MAX_DESTINATIONS),
    });
    let AddressFilter::Within(networks) = filter else { return unfiltered };

    let mut ranges = Vec::new();
    for network in networks.iter() {
        ranges.push(message!(CidrRange {
            address_prefix: network.network().to_string(),
            prefix_len: uint32(network.prefix_len().into()),
        }));
    }
    // Envoy discards the addresses that match.
    let outside = message!(AddressMatcher { ranges, invert_match: true });
    // It filters only after it has chosen the address family.
    let family = if networks.iter().all(|network| network.addr().is_ipv6()) {
        DnsLookupFamily::V6Only
    } else {
        DnsLookupFamily::V4Preferred
    };
    message!(DnsCacheConfig {
        dns_lookup_family: family.into(),
        resolved_address_filter: Some(outside),
        ..unfiltered
    })
}

pub(super) fn cluster_type(filter: &AddressFilter) -> ClusterDiscoveryType {
    let cache = ClusterImplementationSpecifier::DnsCacheConfig(dns_cache(filter));
    let config = message!(ClusterConfig { cluster_implementation_specifier: Some(cache) });
    ClusterDiscoveryType::ClusterType(message!(CustomClusterType {
        name: "envoy.clusters.dynamic_forward_proxy".to_owned(),
        typed_config: Some(pack(config)),
    }))
}

/// Returns a format string for the host name `name` that changes its case every 10 s.
///
/// Envoy keeps the last address of a cache entry while it is in use, even if the name no longer exists or has only
/// addresses that are not allowed. Each spelling has its own entry, which expires during the other's turn.
pub(super) fn expiring_host(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    let upper = name.to_ascii_uppercase();
    format!("%CEL(request.time.getSeconds() / 10 in [0, 2, 4] ? '{lower}' : '{upper}')%")
}

/// Returns the filters that precede the TCP proxy, and resolve the format string `host` for it.
pub(super) fn filters(host: &str, addresses: &AddressFilter) -> [Filter; 2] {
    let state = |key: &str, format: &str| {
        message!(FilterStateValue {
            key: Some(Key::ObjectKey(key.to_owned())),
            value: Some(Value::FormatString(text_format(format.to_owned()))),
        })
    };
    let on_new_connection = vec![
        state("envoy.upstream.dynamic_host", host),
        state("envoy.upstream.dynamic_port", "%DOWNSTREAM_LOCAL_PORT%"),
    ];
    let destination = message!(Config { on_new_connection });

    let lookup = message!(FilterConfig {
        dns_cache_config: Some(dns_cache(addresses)),
        port_specifier: Some(PortSpecifier::PortValue(DEFAULT_PORT)),
    });
    [
        filter::inline("envoy.filters.network.set_filter_state", pack(destination)),
        filter::inline("envoy.filters.network.sni_dynamic_forward_proxy", pack(lookup)),
    ]
}
