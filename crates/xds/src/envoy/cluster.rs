//! Clusters and their endpoints.

use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::config::cluster::v3 as pb;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::endpoint::v3 as eds;
use envoy_types::pb::envoy::extensions::upstreams::http::v3 as http;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::http_protocol_options::explicit_http_config::ProtocolConfig;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::http_protocol_options::{
    ExplicitHttpConfig, UpstreamProtocolOptions,
};
use envoy_types::pb::envoy::r#type::v3::Percent;
use higuma_model::spec::Protocol;
use higuma_policy::{Limit, Timeouts, TrafficPlan};

use super::cache::{CacheKey, ResourceCache, SubsetCluster};
use super::message::{
    address, ads, boolean, duration, limit, milliseconds, pack, seconds, uint32, unless_default,
};
use super::{protocol, tls};
use crate::config::{Encoded, References};
use crate::names;
use crate::plan::InboundPlan;
use crate::world::{Endpoint, Localities, Subset};

/// Connect timeout from the zone ingress to an instance. It is shorter than the caller's 5 s, so
/// the ingress tries another instance before the caller times out.
const CONNECT_TIMEOUT_SECS: i64 = 2;
/// Limits after which connections between proxies are replaced. An ingress balances connections,
/// not requests, so a new instance would get no traffic from a long-lived connection. Each
/// handshake costs about half a millisecond.
const MAX_REQUESTS_PER_CONNECTION: u32 = 100;
const MAX_CONNECTION_DURATION: Duration = Duration::from_secs(10);
/// Envoy's default.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Outlier detection: consecutive connect failures before ejection, sweep interval and ejection
/// times. A dead ingress delays a client by about two seconds.
const EJECTION_THRESHOLD: u32 = 3;
const EJECTION_INTERVAL_MS: i32 = 500;
const BASE_EJECTION_SECS: i64 = 5;
const MAX_EJECTION_SECS: i64 = 30;
/// Ejected endpoints receive traffic only if no healthy endpoint remains.
const PANIC_PERCENT: f64 = 1.0;
/// Keeps the sum of weights well within Envoy's 32-bit limit.
const MAX_WEIGHT: u64 = 100_000;

/// The cluster timeouts that a policy can set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ClusterTimeouts {
    connect: Duration,
    idle: Limit,
    connection: Limit,
}

impl ClusterTimeouts {
    fn from_plan(plan: &TrafficPlan) -> Self {
        let Timeouts { connect, idle, connection, .. } = &plan.timeouts;
        Self { connect: **connect, idle: **idle, connection: **connection }
    }
}

/// Returns the encoded endpoints of a subset.
pub(super) fn endpoints(subset: &Subset) -> Arc<Encoded> {
    let encode =
        || Encoded::new(assignment(&subset.name, &subset.endpoints), References::default());
    subset.encoded.get_or_init(encode).clone()
}

/// Returns the cluster for a subset, with the timeouts from `plan`.
pub(super) fn for_subset(
    cache: &ResourceCache,
    subset: &Subset,
    plan: &TrafficPlan,
) -> (Arc<str>, Arc<Encoded>) {
    let (name, timeouts) = (subset.name.clone(), ClusterTimeouts::from_plan(plan));
    let key = SubsetCluster {
        name: name.clone(),
        service: subset.service.clone(),
        settings: subset.settings.clone(),
        sni: subset.sni.clone(),
        timeouts,
    };
    let key = CacheKey::Cluster(Box::new(key));
    cache.get_or_insert_with(key, || {
        (name, Encoded::new(subset_cluster(subset, timeouts), References::default()))
    })
}

fn subset_cluster(subset: &Subset, timeouts: ClusterTimeouts) -> pb::Cluster {
    let mut cluster = eds_cluster(&subset.name);
    cluster.connect_timeout = duration(timeouts.connect);
    cluster.typed_extension_protocol_options = proxy_options(timeouts);
    if subset.settings.mtls {
        let (mesh, service) = (&subset.settings.mesh, &subset.service);
        cluster.transport_socket = Some(tls::upstream(mesh, service, subset.sni.clone()));
    }
    cluster
}

/// Builds the cluster that an ingress selects by `sni`.
pub(super) fn for_ingress(sni: &str, stat_name: &str) -> pb::Cluster {
    pb::Cluster { alt_stat_name: names::stat(stat_name), ..eds_cluster(sni) }
}

/// Builds a cluster that fetches its endpoints through EDS.
fn eds_cluster(name: &str) -> pb::Cluster {
    pb::Cluster {
        name: name.to_owned(),
        alt_stat_name: alt_stat_name(name),
        connect_timeout: seconds(CONNECT_TIMEOUT_SECS),
        cluster_discovery_type: Some(pb::cluster::ClusterDiscoveryType::Type(
            pb::cluster::DiscoveryType::Eds.into(),
        )),
        eds_cluster_config: Some(pb::cluster::EdsClusterConfig {
            eds_config: Some(ads()),
            ..Default::default()
        }),
        outlier_detection: Some(outlier_detection()),
        upstream_connection_options: keepalive(protocol::proxy_keepalive()),
        circuit_breakers: Some(no_circuit_breakers()),
        common_lb_config: Some(pb::cluster::CommonLbConfig {
            healthy_panic_threshold: Some(Percent { value: PANIC_PERCENT }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Builds the local application cluster of an inbound. Its stat name matches Kuma's.
pub(super) fn for_application(plan: &InboundPlan) -> pb::Cluster {
    let timeouts = ClusterTimeouts::from_plan(&plan.traffic);
    let ((host, port), protocol) = (plan.application, plan.protocol);
    let endpoint = Endpoint { address: host, port, weight: 0, degraded: false };
    let name = names::application(host, port, protocol);
    pb::Cluster {
        alt_stat_name: format!("localhost_{port}"),
        upstream_connection_options: keepalive(protocol::keepalive()),
        circuit_breakers: Some(no_circuit_breakers()),
        connect_timeout: duration(timeouts.connect),
        cluster_discovery_type: Some(pb::cluster::ClusterDiscoveryType::Type(
            pb::cluster::DiscoveryType::Static.into(),
        )),
        load_assignment: Some(eds::ClusterLoadAssignment {
            cluster_name: name.clone(),
            endpoints: vec![eds::LocalityLbEndpoints {
                lb_endpoints: vec![encode(&endpoint)],
                ..Default::default()
            }],
            ..Default::default()
        }),
        typed_extension_protocol_options: application_options(protocol, timeouts),
        name,
        ..Default::default()
    }
}

type Options = std::collections::HashMap<String, envoy_types::pb::google::protobuf::Any>;

/// Selects HTTP/2 between proxies, regardless of the service's HTTP version.
fn proxy_options(timeouts: ClusterTimeouts) -> Options {
    let max_duration = match timeouts.connection {
        Limit::After(time) => time.min(MAX_CONNECTION_DURATION),
        Limit::Never => MAX_CONNECTION_DURATION,
    };
    let common = core::HttpProtocolOptions {
        max_requests_per_connection: uint32(MAX_REQUESTS_PER_CONNECTION),
        max_connection_duration: duration(max_duration),
        idle_timeout: unless_default(timeouts.idle, Limit::After(DEFAULT_IDLE_TIMEOUT)),
        ..protocol::common_client()
    };
    http_options(common, ProtocolConfig::Http2ProtocolOptions(protocol::http2_client()))
}

/// Selects the application's own protocol.
fn application_options(protocol: Protocol, timeouts: ClusterTimeouts) -> Options {
    let common = core::HttpProtocolOptions {
        idle_timeout: limit(timeouts.idle),
        max_connection_duration: unless_default(timeouts.connection, Limit::Never),
        ..protocol::common_client()
    };
    match protocol {
        Protocol::Tcp => Options::new(),
        Protocol::Http => {
            let http1 = core::Http1ProtocolOptions { enable_trailers: true, ..Default::default() };
            http_options(common, ProtocolConfig::HttpProtocolOptions(http1))
        }
        Protocol::Http2 | Protocol::Grpc => {
            http_options(common, ProtocolConfig::Http2ProtocolOptions(protocol::http2()))
        }
    }
}

fn http_options(common: core::HttpProtocolOptions, config: ProtocolConfig) -> Options {
    let options = http::HttpProtocolOptions {
        common_http_protocol_options: Some(common),
        upstream_protocol_options: Some(UpstreamProtocolOptions::ExplicitHttpConfig(
            ExplicitHttpConfig { protocol_config: Some(config) },
        )),
        ..Default::default()
    };
    let name = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions".to_owned();
    [(name, pack(options))].into()
}

/// By default Envoy allows 1,024 connections, requests and pending requests per cluster, and 3 retries.
fn no_circuit_breakers() -> pb::CircuitBreakers {
    let unlimited = uint32(protocol::UNLIMITED);
    let thresholds = pb::circuit_breakers::Thresholds {
        max_connections: unlimited,
        max_pending_requests: unlimited,
        max_requests: unlimited,
        max_retries: unlimited,
        ..Default::default()
    };
    pb::CircuitBreakers { thresholds: vec![thresholds], ..Default::default() }
}

fn keepalive(tcp_keepalive: Option<core::TcpKeepalive>) -> Option<pb::UpstreamConnectionOptions> {
    Some(pb::UpstreamConnectionOptions { tcp_keepalive, ..Default::default() })
}

/// Ejects endpoints after connection failures. Error responses never count, because behind an
/// ingress they may come from any instance.
fn outlier_detection() -> pb::OutlierDetection {
    pb::OutlierDetection {
        split_external_local_origin_errors: true,
        consecutive_local_origin_failure: uint32(EJECTION_THRESHOLD),
        enforcing_consecutive_local_origin_failure: uint32(100),
        enforcing_local_origin_success_rate: uint32(0),
        enforcing_consecutive_5xx: uint32(0),
        enforcing_consecutive_gateway_failure: uint32(0),
        enforcing_success_rate: uint32(0),
        interval: milliseconds(EJECTION_INTERVAL_MS),
        base_ejection_time: seconds(BASE_EJECTION_SECS),
        max_ejection_time: seconds(MAX_EJECTION_SECS),
        max_ejection_percent: uint32(100),
        always_eject_one_host: boolean(true),
        ..Default::default()
    }
}

fn alt_stat_name(name: &str) -> String {
    let stat = names::stat(name);
    if stat == name { String::new() } else { stat }
}

fn encode(endpoint: &Endpoint) -> eds::LbEndpoint {
    let host = eds::Endpoint {
        address: Some(address(&endpoint.address.to_string(), endpoint.port)),
        ..Default::default()
    };
    let weight =
        u32::try_from(endpoint.weight.min(MAX_WEIGHT)).expect("invariant: MAX_WEIGHT fits in u32");
    eds::LbEndpoint {
        load_balancing_weight: if weight == 0 { None } else { uint32(weight) },
        health_status: match endpoint.degraded {
            true => core::HealthStatus::Degraded.into(),
            false => core::HealthStatus::Unknown.into(),
        },
        host_identifier: Some(eds::lb_endpoint::HostIdentifier::Endpoint(host)),
        ..Default::default()
    }
}

pub(super) fn assignment(name: &str, localities: &Localities) -> eds::ClusterLoadAssignment {
    let locality = |((priority, zone), endpoints): (&(u32, Arc<str>), &Vec<Endpoint>)| {
        let locality = core::Locality { zone: zone.to_string(), ..Default::default() };
        eds::LocalityLbEndpoints {
            locality: Some(locality),
            lb_endpoints: endpoints.iter().map(encode).collect(),
            priority: *priority,
            ..Default::default()
        }
    };
    eds::ClusterLoadAssignment {
        cluster_name: name.to_owned(),
        endpoints: localities.iter().map(locality).collect(),
        ..Default::default()
    }
}
