//! Clusters and their endpoints.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::config::cluster::v3 as pb;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::endpoint::v3 as eds;
use envoy_types::pb::envoy::extensions::clusters::common::dns::v3::DnsLookupFamily;
use envoy_types::pb::envoy::extensions::clusters::dns::v3::{DnsCluster, dns_cluster};
use envoy_types::pb::envoy::extensions::upstreams::http::v3 as http;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::http_protocol_options::explicit_http_config::ProtocolConfig;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::http_protocol_options::{
    ExplicitHttpConfig, UpstreamProtocolOptions, UseDownstreamHttpConfig,
};
use envoy_types::pb::google::protobuf::{Any, ListValue, Struct, UInt64Value, Value, value};
use higuma_api::query::CLUSTER_MESH_PREFIX;
use higuma_model::{fnv1a, message};
use higuma_policy::plan::{HealthProbe, Limit, LoadBalancer};
use prost::Message as _;

use super::message::{
    address, ads, boolean, duration, host_metadata, limit, pack, text_value, uint32, unless_default,
};
use super::protocol::Keepalive;
use super::{forward_proxy, health, internal, protocol, tls};
use crate::config::{Encoded, NamedResource, References, digest};
use crate::names;
use crate::plan::{ClusterPlan, Discovery, HttpPool, HttpVersion, Server};
use crate::world::{Endpoint, Endpoints, UnmeshedUse};

/// Envoy's default.
const DEFAULT_IDLE_TIMEOUT: Limit = Limit::After(Duration::from_secs(3600));
/// Keeps the sum of weights well within Envoy's 32-bit limit.
const MAX_WEIGHT: u64 = 100_000;
/// Limits the response headers of a cluster with HTTP health checks. Envoy runs those on the thread that
/// applies its configuration, even for servers that the application never calls.
const CHECKED_RESPONSE_KIB: u32 = 64;
/// How much of a response a TCP health check buffers, beyond the expected text.
const TCP_CHECK_BUFFER_BYTES: usize = 32 << 10;
/// One TLS record, the least that Envoy reads at a time.
const HTTP_CHECK_BUFFER_BYTES: u32 = 16 << 10;
/// As compressed headers, this takes tens of milliseconds to parse. Each stream has its own buffer.
const HTTP2_BUFFER_BYTES: u32 = 32 << 10;
/// What an ingress or an egress buffers for a peer that does not read.
pub(super) const SHARED_BUFFER_BYTES: u32 = 32 << 10;
/// The extension for clusters whose servers have host names.
pub(crate) const DNS_CLUSTER_TYPE: &str = "envoy.cluster.dns";
/// Precedes the hash of the servers in the version of a cluster.
const SERVERS_SEPARATOR: char = '@';
/// The metadata of an endpoint that selects its transport socket.
const SOCKET_MATCH_NAMESPACE: &str = "envoy.transport_socket_match";

fn keepalive(plan: &ClusterPlan) -> Keepalive {
    if plan.probes_peers {
        Keepalive::INSTANCE
    } else if is_application(plan) {
        Keepalive::SLOW
    } else if plan.http.is_some_and(|pool| pool.accepts_http2()) {
        // The proxy answers its clients' pings, so only these probes end a stream whose connection is lost.
        Keepalive::INSTANCE
    } else {
        Keepalive::PEER
    }
}

pub(super) fn encode(plan: &ClusterPlan) -> NamedResource {
    let mut cluster = message!(pb::Cluster {
        name: plan.name.to_string(),
        alt_stat_name: if *plan.stat_name == *plan.name {
            String::new()
        } else {
            plan.stat_name.clone()
        },
        metadata: plan.mesh.as_ref().map(|mesh| message!(core::Metadata {
            filter_metadata: [(format!("{CLUSTER_MESH_PREFIX}{mesh}"), Struct::default())].into(),
        })),
        connect_timeout: duration(plan.connect_timeout),
        per_connection_buffer_limit_bytes: buffer_limit(plan).and_then(uint32),
        upstream_connection_options: Some(message!(pb::UpstreamConnectionOptions {
            tcp_keepalive: Some(keepalive(plan).encode()),
        })),
        typed_extension_protocol_options: plan
            .http
            .iter()
            .map(|pool| http_options(pool, plan))
            .collect(),
        connection_pool_per_downstream_connection: plan.http.is_some_and(|pool| pool.is_per_client),
        transport_socket: plan.tls.as_ref().map(tls::upstream),
        upstream_bind_config: bind_config(plan),
    });
    if plan.includes_unmeshed && plan.tls.is_some() {
        cluster.transport_socket_matches.push(message!(pb::cluster::TransportSocketMatch {
            name: "unmeshed".to_owned(),
            r#match: Some(unmeshed_label()),
            transport_socket: Some(tls::plaintext()),
        }));
    }
    set_balancer(&mut cluster, plan.balancer);
    set_discovery(&mut cluster, plan);
    health::configure(&mut cluster, plan);

    let refs = References {
        has_health_check: plan.health_check.is_some(),
        has_mtls: plan.tls.is_some(),
        mesh: plan.mesh.clone(),
        ..References::default()
    };
    (plan.name.clone(), finish_cluster(cluster, refs))
}

fn bind_config(plan: &ClusterPlan) -> Option<core::BindConfig> {
    const IPPROTO_TCP: i64 = 6;
    const TCP_NODELAY: i64 = 1;
    const SOL_SOCKET: i64 = 1;
    const SO_PRIORITY: i64 = 12;

    let source_address = plan.source.map(|ip| {
        message!(core::SocketAddress {
            address: ip.to_string(),
            port_specifier: Some(core::socket_address::PortSpecifier::PortValue(0)),
        })
    });
    let mut config = message!(core::BindConfig { source_address });

    // Any option replaces those of the agent's bootstrap, with which the kernel soon gives up on a peer, and also
    // on the unsent data of a closed socket. Envoy sets this one anyway.
    if plan.is_passthrough || is_application(plan) {
        config.socket_options.push(message!(core::SocketOption {
            level: IPPROTO_TCP,
            name: TCP_NODELAY,
            value: Some(core::socket_option::Value::IntValue(1)),
        }));
    }
    if let Some(priority) = plan.socket_priority {
        config.socket_options.push(message!(core::SocketOption {
            level: SOL_SOCKET,
            name: SO_PRIORITY,
            value: Some(core::socket_option::Value::IntValue(priority.into())),
        }));
    }
    (config != core::BindConfig::default()).then_some(config)
}

/// Encodes a cluster. At an egress, its version ends with a hash of its servers, which Envoy reports when it reconnects.
pub(crate) fn finish_cluster(cluster: pb::Cluster, refs: References) -> Arc<Encoded> {
    if !names::is_at_egress(&cluster.name) {
        return Encoded::new(cluster, refs);
    }

    // The hash covers only addresses, so that it survives an upgrade.
    let mut addresses = Vec::new();
    let localities = cluster.load_assignment.iter().flat_map(|assignment| &assignment.endpoints);
    for server in localities.flat_map(|locality| &locality.lb_endpoints) {
        if let Some(eds::lb_endpoint::HostIdentifier::Endpoint(endpoint)) = &server.host_identifier
            && let Some(address) = &endpoint.address
        {
            addresses.extend(address.encode_to_vec());
        }
    }

    let any = pack(cluster);
    let version = format!("{}{SERVERS_SEPARATOR}{:x}", digest(&any.value), fnv1a(addresses));
    Encoded::with_version(any, version, refs)
}

/// Returns whether two versions of a cluster are known to have different servers.
pub(crate) fn have_different_servers(first: &str, second: &str) -> bool {
    let Some((_, first)) = first.split_once(SERVERS_SEPARATOR) else { return false };
    second.split_once(SERVERS_SEPARATOR).is_some_and(|(_, second)| first != second)
}

fn set_discovery(cluster: &mut pb::Cluster, plan: &ClusterPlan) {
    use pb::cluster::{ClusterDiscoveryType, DiscoveryType, EdsClusterConfig};
    let (kind, hosts) = match &plan.discovery {
        Discovery::Eds => {
            cluster.eds_cluster_config =
                Some(message!(EdsClusterConfig { eds_config: Some(ads()) }));
            (DiscoveryType::Eds, None)
        }
        Discovery::Static((ip, port)) => {
            (DiscoveryType::Static, Some(vec![(0, lb_endpoint(&ip.to_string(), *port))]))
        }
        Discovery::OriginalDestination => {
            cluster.lb_policy = pb::cluster::LbPolicy::ClusterProvided.into();
            (DiscoveryType::OriginalDst, None)
        }
        Discovery::InternalListener => {
            cluster.transport_socket = Some(internal::transport_socket());
            // Socket options fail on an internal connection.
            cluster.upstream_connection_options = None;
            (DiscoveryType::Static, Some(vec![(0, internal::endpoint(&plan.name))]))
        }
        Discovery::HostName(filter) => {
            cluster.lb_policy = pb::cluster::LbPolicy::ClusterProvided.into();
            cluster.cluster_discovery_type = Some(forward_proxy::cluster_type(filter));
            return;
        }
        Discovery::Servers(servers) => {
            let is_http2 = plan.http.is_some_and(|pool| pool.accepts_http2());
            let hosts =
                servers.iter().map(|it| (it.priority, server(cluster, it, is_http2))).collect();
            if servers.iter().all(|server| server.host.parse::<IpAddr>().is_ok()) {
                (DiscoveryType::Static, Some(hosts))
            } else {
                cluster.cluster_discovery_type = Some(dns_cluster_type(plan));
                if !waits_for_names(plan, servers) {
                    cluster.wait_for_warm_on_init = boolean(false);
                }
                cluster.load_assignment = Some(load_assignment(&cluster.name, hosts));
                return;
            }
        }
    };
    cluster.cluster_discovery_type = Some(ClusterDiscoveryType::Type(kind.into()));
    cluster.load_assignment = hosts.map(|hosts| load_assignment(&cluster.name, hosts));
}

/// Groups endpoints by their priorities.
fn load_assignment(
    cluster: &str,
    mut hosts: Vec<(u32, eds::LbEndpoint)>,
) -> eds::ClusterLoadAssignment {
    hosts.sort_by_key(|(priority, _)| *priority);
    let endpoints = hosts.chunk_by(|a, b| a.0 == b.0).map(|level| {
        message!(eds::LocalityLbEndpoints {
            priority: level[0].0,
            lb_endpoints: level.iter().map(|(_, host)| host.clone()).collect(),
        })
    });
    message!(eds::ClusterLoadAssignment {
        cluster_name: cluster.to_owned(),
        endpoints: endpoints.collect(),
    })
}

fn dns_cluster_type(plan: &ClusterPlan) -> pb::cluster::ClusterDiscoveryType {
    // The query for a slow name fails, and the agent has its answer for a later one. An egress has too many names to hurry.
    let retries = message!(dns_cluster::RefreshRate {
        base_interval: duration(Duration::from_millis(250)),
        max_interval: duration(Duration::from_secs(1)),
    });
    let config = message!(DnsCluster {
        dns_lookup_family: DnsLookupFamily::V4Preferred.into(),
        dns_failure_refresh_rate: plan.mesh.is_none().then_some(retries),
    });
    pb::cluster::ClusterDiscoveryType::ClusterType(message!(pb::cluster::CustomClusterType {
        name: DNS_CLUSTER_TYPE.to_owned(),
        typed_config: Some(pack(config)),
    }))
}

/// A cluster that does not wait for its names replaces its predecessor while it has no servers. One that waits holds up
/// all other changes, which the agent limits for filtered names. At an egress, those belong to other meshes.
fn waits_for_names(plan: &ClusterPlan, servers: &[Server]) -> bool {
    let is_limited =
        |server: &Server| server.filtered_name.is_some() || server.host.parse::<IpAddr>().is_ok();
    plan.mesh.is_none() && servers.iter().all(is_limited)
}

/// Returns the endpoint of a server, and adds its TLS settings to the cluster.
fn server(cluster: &mut pb::Cluster, server: &Server, is_http2: bool) -> eds::LbEndpoint {
    let mut endpoint = server_endpoint(server);
    let Some(socket) = tls::external(server, is_http2) else { return endpoint };
    let name = cluster.transport_socket_matches.len().to_string();
    let label =
        message!(Struct { fields: [("server".to_owned(), text_value(name.clone()))].into() });
    let filter_metadata = [(SOCKET_MATCH_NAMESPACE.to_owned(), label.clone())].into();
    endpoint.metadata = Some(message!(core::Metadata { filter_metadata }));
    let (r#match, transport_socket) = (Some(label), Some(socket));
    cluster.transport_socket_matches.push(message!(pb::cluster::TransportSocketMatch {
        name,
        r#match,
        transport_socket,
    }));
    endpoint
}

fn set_balancer(cluster: &mut pb::Cluster, balancer: LoadBalancer) {
    use pb::cluster::ring_hash_lb_config::HashFunction;
    use pb::cluster::{LbConfig, LbPolicy, LeastRequestLbConfig, MaglevLbConfig, RingHashLbConfig};
    let (policy, config) = match balancer {
        LoadBalancer::RoundRobin => (LbPolicy::RoundRobin, None),
        LoadBalancer::Random => (LbPolicy::Random, None),
        LoadBalancer::Maglev(size) => {
            let config = size.map(|value| {
                message!(MaglevLbConfig { table_size: Some(message!(UInt64Value { value })) })
            });
            (LbPolicy::Maglev, config.map(LbConfig::MaglevLbConfig))
        }
        LoadBalancer::LeastRequest { choices, bias } => {
            let active_request_bias = bias.map(|bias| {
                message!(core::RuntimeDouble {
                    default_value: f64::from(bias) / 1000.0,
                    runtime_key: "higuma.active_request_bias".to_owned(),
                })
            });
            let config = message!(LeastRequestLbConfig {
                choice_count: uint32(choices),
                active_request_bias,
            });
            (LbPolicy::LeastRequest, Some(LbConfig::LeastRequestLbConfig(config)))
        }
        LoadBalancer::RingHash { is_murmur, min_size, max_size } => {
            let config = message!(RingHashLbConfig {
                hash_function: if is_murmur {
                    HashFunction::MurmurHash2
                } else {
                    HashFunction::XxHash
                }
                .into(),
                minimum_ring_size: Some(message!(UInt64Value { value: min_size })),
                maximum_ring_size: Some(message!(UInt64Value { value: max_size })),
            });
            (LbPolicy::RingHash, Some(LbConfig::RingHashLbConfig(config)))
        }
    };
    (cluster.lb_policy, cluster.lb_config) = (policy.into(), config);
}

/// Returns how much Envoy reads from one server before it turns to other connections, if the default of 1 MiB would let
/// another owner's server stall it or fill its memory.
fn buffer_limit(plan: &ClusterPlan) -> Option<u32> {
    if let Some(bytes) = plan.http.and_then(|pool| pool.buffer_bytes) {
        return Some(bytes);
    }
    if has_http_check(plan) {
        return Some(HTTP_CHECK_BUFFER_BYTES);
    }
    if plan.http.is_some_and(|pool| pool.accepts_http2()) && !is_application(plan) {
        return Some(HTTP2_BUFFER_BYTES);
    }

    match plan.health_check.as_ref().map(|check| &check.probe) {
        Some(HealthProbe::Tcp { receive, .. }) if !receive.is_empty() => {
            let expected_bytes: usize = receive.iter().map(Vec::len).sum();
            u32::try_from(TCP_CHECK_BUFFER_BYTES + expected_bytes).ok()
        }
        _ => plan.mesh.as_ref().map(|_| SHARED_BUFFER_BYTES),
    }
}

fn is_application(plan: &ClusterPlan) -> bool {
    matches!(plan.discovery, Discovery::Static(_))
}

fn has_http_check(plan: &ClusterPlan) -> bool {
    let check = plan.health_check.as_ref().filter(|_| !is_application(plan));
    check.is_some_and(|check| !matches!(check.probe, HealthProbe::Tcp { .. }))
}

/// Returns whether the proxy adds TLS to the connections to all servers of a cluster outside the mesh.
fn has_only_tls_servers(plan: &ClusterPlan) -> bool {
    let Discovery::Servers(servers) = &plan.discovery else { return false };
    servers.iter().all(|server| server.tls.is_some())
}

fn http_options(pool: &HttpPool, plan: &ClusterPlan) -> (String, Any) {
    // A gRPC server disconnects a client that pings as often as proxies do.
    let pings = plan.probes_peers && !plan.includes_unmeshed;
    let mut common = message!(core::HttpProtocolOptions {
        idle_timeout: if pings {
            unless_default(pool.idle, DEFAULT_IDLE_TIMEOUT)
        } else {
            limit(pool.idle)
        },
        max_connection_duration: unless_default(pool.max_duration, Limit::Never),
        max_stream_duration: unless_default(pool.max_request_duration, Limit::Never),
        max_requests_per_connection: pool.max_requests.and_then(uint32),
        ..protocol::common_client()
    });
    let mut config = match (pool.accepts_http2(), pings) {
        (true, true) => ProtocolConfig::Http2ProtocolOptions(protocol::http2_client()),
        (true, false) => ProtocolConfig::Http2ProtocolOptions(protocol::http2()),
        (false, _) => {
            let http1 = message!(core::Http1ProtocolOptions { enable_trailers: true });
            ProtocolConfig::HttpProtocolOptions(http1)
        }
    };
    // A mirror's responses are discarded at once. A smaller window would let it delay smaller requests.
    if let ProtocolConfig::Http2ProtocolOptions(http2) = &mut config
        && !names::is_mirror(&plan.name)
    {
        protocol::isolate_streams(http2);
    }
    if let ProtocolConfig::Http2ProtocolOptions(http2) = &mut config
        && !is_application(plan)
    {
        let max_requests = pool.max_requests.unwrap_or(u32::MAX).min(protocol::MAX_REMOTE_REQUESTS);
        common.max_requests_per_connection = uint32(max_requests);
        http2.max_outbound_control_frames = uint32(protocol::MAX_REMOTE_CONTROL_FRAMES);
    }
    if let ProtocolConfig::Http2ProtocolOptions(http2) = &mut config
        && is_application(plan)
    {
        http2.max_concurrent_streams = uint32(protocol::MAX_APPLICATION_STREAMS);
    }
    if has_http_check(plan) {
        common.max_response_headers_kb = uint32(CHECKED_RESPONSE_KIB);
        if let ProtocolConfig::Http2ProtocolOptions(http2) = &mut config {
            http2.max_header_field_size_kb = uint32(CHECKED_RESPONSE_KIB);
        }
    }

    let protocol = match config {
        ProtocolConfig::Http2ProtocolOptions(http2) if pool.version == HttpVersion::Downstream => {
            UpstreamProtocolOptions::UseDownstreamProtocolConfig(message!(
                UseDownstreamHttpConfig { http2_protocol_options: Some(http2) }
            ))
        }
        config => UpstreamProtocolOptions::ExplicitHttpConfig(message!(ExplicitHttpConfig {
            protocol_config: Some(config),
        })),
    };
    let http_filters = if is_application(plan) {
        super::http::shorten_client_certificate()
    } else if pool.accepts_http2() && has_only_tls_servers(plan) {
        super::http::use_https_scheme()
    } else {
        Vec::new()
    };
    let options = message!(http::HttpProtocolOptions {
        common_http_protocol_options: Some(common),
        outlier_detection: health::failed_responses(plan),
        upstream_protocol_options: Some(protocol),
        http_filters,
    });
    ("envoy.extensions.upstreams.http.v3.HttpProtocolOptions".to_owned(), pack(options))
}

fn lb_endpoint(host: &str, port: u16) -> eds::LbEndpoint {
    higuma_meter::checkpoint();
    let host = message!(eds::Endpoint { address: Some(address(host, port)) });
    message!(eds::LbEndpoint {
        host_identifier: Some(eds::lb_endpoint::HostIdentifier::Endpoint(host)),
    })
}

/// Returns the endpoint of a server. Its `hostname` becomes the `Host` of requests, so it includes a port that their
/// scheme does not imply. Envoy defaults it to the address.
fn server_endpoint(server: &Server) -> eds::LbEndpoint {
    higuma_meter::checkpoint();
    let implied_port = if server.tls.is_some() { 443 } else { 80 };
    let is_named = server.host.parse::<IpAddr>().is_err();
    let hostname = if is_named && server.port != implied_port {
        format!("{}:{}", server.host, server.port)
    } else if server.filtered_name.is_some() {
        server.host.clone()
    } else {
        String::new()
    };

    let resolved_name = server.filtered_name.as_ref().unwrap_or(&server.host);
    let host =
        message!(eds::Endpoint { address: Some(address(resolved_name, server.port)), hostname });
    message!(eds::LbEndpoint {
        host_identifier: Some(eds::lb_endpoint::HostIdentifier::Endpoint(host)),
    })
}

fn weighted_endpoint(endpoint: &Endpoint, labels: Option<&Vec<String>>) -> eds::LbEndpoint {
    let weight =
        u32::try_from(endpoint.weight.min(MAX_WEIGHT)).expect("invariant: MAX_WEIGHT fits in u32");
    let metadata = labels.map(|labels| {
        let values = labels.iter().cloned().map(text_value).collect();
        host_metadata(message!(Value {
            kind: Some(value::Kind::ListValue(message!(ListValue { values }))),
        }))
    });
    message!(eds::LbEndpoint {
        load_balancing_weight: if weight == 0 { None } else { uint32(weight) },
        health_status: match endpoint.degraded {
            true => core::HealthStatus::Degraded.into(),
            false => core::HealthStatus::Unknown.into(),
        },
        metadata,
        ..lb_endpoint(&endpoint.address.to_string(), endpoint.port)
    })
}

/// Selects plaintext. An endpoint without this label gets the cluster's mTLS.
fn unmeshed_label() -> Struct {
    message!(Struct { fields: [("proxy".to_owned(), text_value("none".to_owned()))].into() })
}

/// Builds the EDS resource of a cluster.
pub(super) fn endpoints(plan: &Endpoints) -> Arc<Encoded> {
    let locality = |((priority, zone), endpoints): (&(u32, Arc<str>), &Vec<Endpoint>)| {
        let encode = |endpoint: &Endpoint| {
            let address = (endpoint.address, endpoint.port);
            let mut encoded = weighted_endpoint(endpoint, plan.labels.get(&address));
            if plan.unmeshed.contains(&address) {
                let metadata = &mut encoded.metadata.get_or_insert_default().filter_metadata;
                metadata.insert(SOCKET_MATCH_NAMESPACE.to_owned(), unmeshed_label());

                if plan.unmeshed_use == UnmeshedUse::CallUnchecked {
                    health::exempt_from_check(&mut encoded);
                }
            }
            encoded
        };
        message!(eds::LocalityLbEndpoints {
            locality: Some(message!(core::Locality { zone: zone.to_string() })),
            lb_endpoints: endpoints.iter().map(encode).collect(),
            priority: *priority,
        })
    };
    let assignment = message!(eds::ClusterLoadAssignment {
        cluster_name: plan.name.to_string(),
        endpoints: plan.localities.iter().map(locality).collect(),
        policy: plan.failover_threshold.map(|threshold| message!(
            eds::cluster_load_assignment::Policy {
                overprovisioning_factor: uint32(100_000_000 / threshold.max(1))
            }
        )),
    });
    Encoded::new(assignment, References::default())
}
