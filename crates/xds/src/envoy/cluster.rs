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

use super::message::{
    address, ads, duration, limit, milliseconds, number, other_than, pack, seconds, truth,
};
use super::shared::{Part, Shared, SubsetCluster};
use super::{protocol, tls};
use crate::config::{Encoded, Uses};
use crate::names;
use crate::plan::InboundPlan;
use crate::world::{Endpoint, Localities, Subset};

/// To instances behind the zone's ingress. Shorter than the caller's 5 s, so that the ingress tries another instance
/// before the caller gives up.
const CONNECT_SECONDS: i64 = 2;
/// Connections between proxies are made anew after so many requests, or so long. An ingress picks
/// an instance for each connection, not for each request: over one that stays, an instance that
/// joins behind it would get nothing. A handshake of half a millisecond is little for each.
const REQUESTS_PER_CONNECTION: u32 = 100;
const CONNECTION: Duration = Duration::from_secs(10);
/// What Envoy takes where a cluster says nothing.
const IDLE: Duration = Duration::from_secs(3600);
/// Failures to connect before an endpoint is left out, how often they are judged, and for how long it is out:
/// a dead ingress costs a client some two seconds.
const FAILURES: u32 = 3;
const JUDGED_MS: i32 = 500;
const OUT_SECONDS: i64 = 5;
const OUT_AT_MOST_SECONDS: i64 = 30;
/// Traffic goes to endpoints that are out only where none is left.
const PANIC_PERCENT: f64 = 1.0;
/// A bound that keeps the sum of weights, which Envoy wants in 32 bits, far from overflow.
const MAX_WEIGHT: u64 = 100_000;

/// What a policy sets of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ClusterTimes {
    connect: Duration,
    idle: Limit,
    connection: Limit,
}

impl ClusterTimes {
    fn of(plan: &TrafficPlan) -> Self {
        let Timeouts { connect, idle, connection, .. } = &plan.timeouts;
        Self { connect: **connect, idle: **idle, connection: **connection }
    }
}

/// The endpoints of a subset.
pub(super) fn endpoints(subset: &Subset) -> Arc<Encoded> {
    let encode = || Encoded::new(assignment(&subset.name, &subset.endpoints), Uses::default());
    subset.encoded.get_or_init(encode).clone()
}

/// The cluster of a subset as a plan asks for it.
pub(super) fn of_subset(
    shared: &Shared,
    subset: &Subset,
    plan: &TrafficPlan,
) -> (Arc<str>, Arc<Encoded>) {
    let (name, times) = (subset.name.clone(), ClusterTimes::of(plan));
    let part = SubsetCluster {
        name: name.clone(),
        service: subset.service.clone(),
        terms: subset.terms.clone(),
        sni: subset.sni.clone(),
        times,
    };
    let part = Part::Cluster(Box::new(part));
    shared.get(part, || (name, Encoded::new(subset_cluster(subset, times), Uses::default())))
}

fn subset_cluster(subset: &Subset, times: ClusterTimes) -> pb::Cluster {
    let mut cluster = eds_cluster(&subset.name);
    cluster.connect_timeout = duration(times.connect);
    cluster.typed_extension_protocol_options = proxy_options(times);
    if subset.terms.mtls {
        let (mesh, service) = (&subset.terms.mesh, &subset.service);
        cluster.transport_socket = Some(tls::upstream(mesh, service, subset.sni.clone()));
    }
    cluster
}

/// The cluster that an ingress selects by `sni`.
pub(super) fn of_ingress(sni: &str, stat_name: &str) -> pb::Cluster {
    pb::Cluster { alt_stat_name: names::stat(stat_name), ..eds_cluster(sni) }
}

/// A cluster whose endpoints come by EDS under its own name.
fn eds_cluster(name: &str) -> pb::Cluster {
    pb::Cluster {
        name: name.to_owned(),
        alt_stat_name: alt_stat_name(name),
        connect_timeout: seconds(CONNECT_SECONDS),
        cluster_discovery_type: Some(pb::cluster::ClusterDiscoveryType::Type(
            pb::cluster::DiscoveryType::Eds.into(),
        )),
        eds_cluster_config: Some(pb::cluster::EdsClusterConfig {
            eds_config: Some(ads()),
            ..Default::default()
        }),
        outlier_detection: Some(outliers()),
        upstream_connection_options: keepalive(protocol::proxy_keepalive()),
        circuit_breakers: Some(no_circuit_breakers()),
        common_lb_config: Some(pb::cluster::CommonLbConfig {
            healthy_panic_threshold: Some(Percent { value: PANIC_PERCENT }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// The cluster of the application behind an inbound. Its statistics have Kuma's name.
pub(super) fn of_application(plan: &InboundPlan) -> pb::Cluster {
    let times = ClusterTimes::of(&plan.traffic);
    let ((host, port), protocol) = (plan.application, plan.protocol);
    let endpoint = Endpoint { address: host, port, weight: 0, degraded: false };
    let name = names::application(host, port, protocol);
    pb::Cluster {
        alt_stat_name: format!("localhost_{port}"),
        upstream_connection_options: keepalive(protocol::keepalive()),
        circuit_breakers: Some(no_circuit_breakers()),
        connect_timeout: duration(times.connect),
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
        typed_extension_protocol_options: application_options(protocol, times),
        name,
        ..Default::default()
    }
}

type Options = std::collections::HashMap<String, envoy_types::pb::google::protobuf::Any>;

/// HTTP/2 between proxies, whatever the service speaks.
fn proxy_options(times: ClusterTimes) -> Options {
    let longest = match times.connection {
        Limit::After(time) => time.min(CONNECTION),
        Limit::Never => CONNECTION,
    };
    let connections = core::HttpProtocolOptions {
        max_requests_per_connection: number(REQUESTS_PER_CONNECTION),
        max_connection_duration: duration(longest),
        idle_timeout: other_than(times.idle, Limit::After(IDLE)),
        ..protocol::common_client()
    };
    http_options(connections, ProtocolConfig::Http2ProtocolOptions(protocol::http2_client()))
}

/// What the application speaks.
fn application_options(protocol: Protocol, times: ClusterTimes) -> Options {
    let connections = core::HttpProtocolOptions {
        idle_timeout: limit(times.idle),
        max_connection_duration: other_than(times.connection, Limit::Never),
        ..protocol::common_client()
    };
    match protocol {
        Protocol::Tcp => Options::new(),
        Protocol::Http => {
            let http1 = core::Http1ProtocolOptions { enable_trailers: true, ..Default::default() };
            http_options(connections, ProtocolConfig::HttpProtocolOptions(http1))
        }
        Protocol::Http2 | Protocol::Grpc => {
            http_options(connections, ProtocolConfig::Http2ProtocolOptions(protocol::http2()))
        }
    }
}

fn http_options(connections: core::HttpProtocolOptions, config: ProtocolConfig) -> Options {
    let options = http::HttpProtocolOptions {
        common_http_protocol_options: Some(connections),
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
    let unlimited = number(protocol::UNLIMITED);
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

/// Endpoints that cannot be connected to are left out for a while. What the other side answers
/// never counts: behind an ingress it may come from any of many instances.
fn outliers() -> pb::OutlierDetection {
    pb::OutlierDetection {
        split_external_local_origin_errors: true,
        consecutive_local_origin_failure: number(FAILURES),
        enforcing_consecutive_local_origin_failure: number(100),
        enforcing_local_origin_success_rate: number(0),
        enforcing_consecutive_5xx: number(0),
        enforcing_consecutive_gateway_failure: number(0),
        enforcing_success_rate: number(0),
        interval: milliseconds(JUDGED_MS),
        base_ejection_time: seconds(OUT_SECONDS),
        max_ejection_time: seconds(OUT_AT_MOST_SECONDS),
        max_ejection_percent: number(100),
        always_eject_one_host: truth(true),
        ..Default::default()
    }
}

fn alt_stat_name(name: &str) -> String {
    let stat = names::stat(name);
    if stat == name { String::new() } else { stat }
}

fn encode(endpoint: &Endpoint) -> eds::LbEndpoint {
    let at = eds::Endpoint {
        address: Some(address(&endpoint.address.to_string(), endpoint.port)),
        ..Default::default()
    };
    let weight = u32::try_from(endpoint.weight.min(MAX_WEIGHT)).expect("invariant: it is bounded");
    eds::LbEndpoint {
        load_balancing_weight: if weight == 0 { None } else { number(weight) },
        health_status: match endpoint.degraded {
            true => core::HealthStatus::Degraded.into(),
            false => core::HealthStatus::Unknown.into(),
        },
        host_identifier: Some(eds::lb_endpoint::HostIdentifier::Endpoint(at)),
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
