//! Circuit breakers, outlier detection and health checks.

use envoy_types::pb::envoy::config::cluster::v3 as pb;
use envoy_types::pb::envoy::config::common::matcher::v3::{MatchPredicate, match_predicate};
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::core::v3::health_check::{self as check, HealthChecker};
use envoy_types::pb::envoy::config::endpoint::v3::LbEndpoint;
use envoy_types::pb::envoy::config::endpoint::v3::lb_endpoint::HostIdentifier;
use envoy_types::pb::envoy::extensions::health_check::event_sinks::file::v3::HealthCheckEventFileSink;
use envoy_types::pb::envoy::extensions::upstreams::http::v3::http_protocol_options;
use envoy_types::pb::envoy::r#type::v3::{CodecClientType, Int64Range};
use higuma_model::message;
use higuma_policy::plan::{ConnectionLimits, HealthCheck, HealthProbe, OutlierDetection, Panic};
use prost::Message as _;

use super::message::{boolean, duration, header, headers, pack, percent, seconds, uint32};
use super::protocol;
use crate::names::HEALTH_CHECK_HEADER;
use crate::plan::{ClusterPlan, Discovery};

pub(super) const GRPC_CHECK_PATH: &str = "/grpc.health.v1.Health/Check";
/// The status of a check that a sidecar keeps from its application. It counts as a success, and applications do not use it.
pub(super) const SKIPPED_CHECK_STATUS: u16 = 506;
/// The value of `grpc.health.v1.HealthCheckResponse.status` for a healthy server.
const SERVING: i32 = 1;
/// The status that Envoy expects of an HTTP check by default.
const DEFAULT_STATUS: u16 = 200;

/// Completes a cluster that already has its endpoints.
pub(super) fn configure(cluster: &mut pb::Cluster, plan: &ClusterPlan) {
    cluster.circuit_breakers = Some(circuit_breakers(plan.limits));
    cluster.outlier_detection = detectors(plan).as_ref().map(outlier_detection);
    cluster.common_lb_config = plan.panic.map(panic);
    if let Some(config) = &mut cluster.common_lb_config
        && matches!(plan.discovery, Discovery::Servers(_))
    {
        // An ejection would take effect up to a second later, when a call has used up its retries.
        config.update_merge_window = seconds(0);
    }
    if let Some(check) = &plan.health_check {
        cluster.health_checks = vec![health_check(check, plan)];
        // An instance that leaves must get no more traffic, although it still passes its checks.
        cluster.ignore_health_on_host_removal = true;
        // Otherwise the cluster would replace its predecessor before any server has passed a check.
        cluster.wait_for_warm_on_init = None;

        match &check.probe {
            HealthProbe::Tcp { .. } => {}
            HealthProbe::Grpc { authority, .. } if !authority.is_empty() => {}
            HealthProbe::Http { .. } | HealthProbe::Grpc { .. } => check_by_dns_name(cluster),
        }
    }
}

/// Makes Envoy send no health check to an endpoint, and consider it healthy.
pub(super) fn exempt_from_check(endpoint: &mut LbEndpoint) {
    if let Some(HostIdentifier::Endpoint(endpoint)) = &mut endpoint.host_identifier {
        endpoint.health_check_config.get_or_insert_default().disable_active_health_check = true;
    }
}

/// Gives the checks of each server in a DNS cluster the host that its requests get.
fn check_by_dns_name(cluster: &mut pb::Cluster) {
    let Some(pb::cluster::ClusterDiscoveryType::ClusterType(extension)) =
        &cluster.cluster_discovery_type
    else {
        return;
    };
    if extension.name != super::cluster::DNS_CLUSTER_TYPE {
        return;
    }

    let localities =
        cluster.load_assignment.iter_mut().flat_map(|assignment| &mut assignment.endpoints);
    for server in localities.flat_map(|locality| &mut locality.lb_endpoints) {
        if let Some(HostIdentifier::Endpoint(endpoint)) = &mut server.host_identifier
            && let Some(address) = &endpoint.address
            && let Some(core::address::Address::SocketAddress(socket)) = &address.address
        {
            let name =
                if endpoint.hostname.is_empty() { &socket.address } else { &endpoint.hostname };
            endpoint.health_check_config.get_or_insert_default().hostname.clone_from(name);
        }
    }
}

/// Returns whether only failed connections must eject an instance.
///
/// Envoy's detector of local failures also counts timeouts, even [hidden](super::timeouts) ones. Such a cluster
/// therefore uses the detector of gateway failures, and treats every response as a success. Envoy cannot do that for
/// the gRPC statuses `UNAVAILABLE` and `DEADLINE_EXCEEDED`.
fn counts_only_connections(plan: &ClusterPlan) -> bool {
    plan.hides_timeouts && plan.outliers == Some(OutlierDetection::CONNECTION_FAILURES)
}

fn detectors(plan: &ClusterPlan) -> Option<OutlierDetection> {
    let mut detectors = plan.outliers?;
    if counts_only_connections(plan) {
        detectors.splits_errors = false;
        detectors.gateway_failures = detectors.local_failures.take();
    }
    Some(detectors)
}

/// Returns which responses count as failures, or `None` for those with a 5xx status.
pub(super) fn failed_responses(
    plan: &ClusterPlan,
) -> Option<http_protocol_options::OutlierDetection> {
    if !counts_only_connections(plan) {
        return None;
    }

    let any = message!(MatchPredicate { rule: Some(match_predicate::Rule::AnyMatch(true)) });
    let none =
        message!(MatchPredicate { rule: Some(match_predicate::Rule::NotMatch(Box::new(any))) });
    Some(message!(http_protocol_options::OutlierDetection { error_matcher: Some(none) }))
}

/// By default Envoy allows 1,024 connections, requests and pending requests per cluster, and 3 retries.
fn circuit_breakers(limits: ConnectionLimits) -> pb::CircuitBreakers {
    let at_most = |limit: Option<u32>| uint32(limit.unwrap_or(protocol::UNLIMITED));
    let thresholds = message!(pb::circuit_breakers::Thresholds {
        max_connections: at_most(limits.connections),
        max_pending_requests: at_most(limits.pending),
        max_requests: at_most(limits.requests),
        max_retries: at_most(limits.retries),
        max_connection_pools: limits.pools.and_then(uint32),
        track_remaining: limits != ConnectionLimits::default(),
    });
    message!(pb::CircuitBreakers { thresholds: vec![thresholds] })
}

fn panic(Panic { threshold, fails }: Panic) -> pb::cluster::CommonLbConfig {
    use pb::cluster::common_lb_config::{LocalityConfigSpecifier, ZoneAwareLbConfig};
    let config = message!(ZoneAwareLbConfig { fail_traffic_on_panic: true });
    message!(pb::cluster::CommonLbConfig {
        healthy_panic_threshold: percent(threshold),
        locality_config_specifier: fails
            .then_some(LocalityConfigSpecifier::ZoneAwareLbConfig(config)),
    })
}

fn outlier_detection(plan: &OutlierDetection) -> pb::OutlierDetection {
    let enforce = |is_on: bool| uint32(if is_on { 100 } else { 0 });
    let (rate, failures) = (plan.success_rate, plan.failure_percentage);
    message!(pb::OutlierDetection {
        interval: duration(plan.interval),
        base_ejection_time: duration(plan.base_ejection),
        max_ejection_time: duration(plan.max_ejection),
        max_ejection_percent: uint32(plan.max_percent),
        always_eject_one_host: boolean(plan.always_ejects_one),
        split_external_local_origin_errors: plan.splits_errors,
        consecutive_5xx: plan.total_failures.and_then(uint32),
        enforcing_consecutive_5xx: enforce(plan.total_failures.is_some()),
        consecutive_gateway_failure: plan.gateway_failures.and_then(uint32),
        enforcing_consecutive_gateway_failure: enforce(plan.gateway_failures.is_some()),
        consecutive_local_origin_failure: plan.local_failures.and_then(uint32),
        enforcing_consecutive_local_origin_failure: enforce(plan.local_failures.is_some()),
        success_rate_minimum_hosts: rate.and_then(|it| uint32(it.min_hosts)),
        success_rate_request_volume: rate.and_then(|it| uint32(it.min_requests)),
        success_rate_stdev_factor: rate.and_then(|it| uint32(it.threshold)),
        enforcing_success_rate: enforce(rate.is_some()),
        enforcing_local_origin_success_rate: enforce(rate.is_some()),
        failure_percentage_minimum_hosts: failures.and_then(|it| uint32(it.min_hosts)),
        failure_percentage_request_volume: failures.and_then(|it| uint32(it.min_requests)),
        failure_percentage_threshold: failures.and_then(|it| uint32(it.threshold)),
        enforcing_failure_percentage: failures.and_then(|_| uint32(100)),
        enforcing_failure_percentage_local_origin: failures.and_then(|_| uint32(100)),
    })
}

fn health_check(plan: &HealthCheck, cluster: &ClusterPlan) -> core::HealthCheck {
    let logger = plan.log_path.clone().map(|event_log_path| {
        message!(core::TypedExtensionConfig {
            name: "envoy.health_check.event_sinks.file".to_owned(),
            typed_config: Some(pack(message!(HealthCheckEventFileSink { event_log_path }))),
        })
    });

    let mut checker = checker(&plan.probe, cluster);
    if let HealthChecker::HttpHealthCheck(request) = &mut checker
        && cluster.uses_eds()
    {
        request.request_headers_to_add.push(header(HEALTH_CHECK_HEADER, "true", false));
        if request.expected_statuses.is_empty() {
            request.expected_statuses.push(status_range(DEFAULT_STATUS));
        }
        request.expected_statuses.push(status_range(SKIPPED_CHECK_STATUS));
    }

    message!(core::HealthCheck {
        timeout: duration(plan.timeout),
        interval: duration(plan.interval),
        no_traffic_interval: duration(plan.idle_interval),
        initial_jitter: plan.initial_jitter.and_then(duration),
        interval_jitter: plan.jitter.and_then(duration),
        interval_jitter_percent: plan.jitter_percent,
        unhealthy_threshold: uint32(plan.unhealthy_threshold),
        healthy_threshold: uint32(plan.healthy_threshold),
        reuse_connection: boolean(plan.reuses_connection),
        event_logger: logger.into_iter().collect(),
        always_log_health_check_failures: plan.logs_all_failures,
        health_checker: Some(checker),
    })
}

fn status_range(status: u16) -> Int64Range {
    message!(Int64Range { start: status.into(), end: i64::from(status) + 1 })
}

fn checker(probe: &HealthProbe, cluster: &ClusterPlan) -> HealthChecker {
    // The default is the cluster's name, which is not always a valid host.
    let name = cluster.called_as.as_ref().unwrap_or(&cluster.stat_name);
    let host = name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_");

    // Another proxy accepts both versions. With HTTP/2, it could answer with gigabytes of compressed headers.
    let is_http2 = cluster.http.is_some_and(|pool| pool.accepts_http2());
    let is_http_proxy = is_http2 && cluster.uses_eds();
    let http2_codec = if is_http_proxy { CodecClientType::Http1 } else { CodecClientType::Http2 };
    match probe {
        HealthProbe::Http { path, headers: updates, statuses } => {
            let codec = if is_http2 { http2_codec } else { CodecClientType::Http1 };
            HealthChecker::HttpHealthCheck(message!(check::HttpHealthCheck {
                host,
                path: path.clone(),
                request_headers_to_add: headers(updates),
                expected_statuses: statuses.iter().copied().map(status_range).collect(),
                codec_client_type: codec.into(),
            }))
        }
        HealthProbe::Tcp { send, receive } => {
            HealthChecker::TcpHealthCheck(message!(check::TcpHealthCheck {
                send: payload(send),
                receive: receive.iter().filter_map(|bytes| payload(bytes)).collect(),
            }))
        }
        HealthProbe::Grpc { service, authority } => {
            let authority = if authority.is_empty() { host } else { authority.clone() };
            HealthChecker::HttpHealthCheck(grpc_check(service, authority, http2_codec))
        }
    }
}

/// Calls `grpc.health.v1.Health/Check` with the HTTP checker. Envoy's gRPC checker buffers a response of any
/// size, which lets a server exhaust the memory of its clients.
fn grpc_check(service: &str, authority: String, codec: CodecClientType) -> check::HttpHealthCheck {
    // The request and the response have one field each, so they are encoded like protobuf's wrapper types.
    let request = grpc_frame(&service.to_owned().encode_to_vec());
    let response = grpc_frame(&SERVING.encode_to_vec());

    message!(check::HttpHealthCheck {
        host: authority,
        path: GRPC_CHECK_PATH.to_owned(),
        method: core::RequestMethod::Post.into(),
        request_headers_to_add: vec![
            header("content-type", "application/grpc", false),
            header("te", "trailers", false),
        ],
        send: payload(&request),
        receive: payload(&response).into_iter().collect(),
        codec_client_type: codec.into(),
    })
}

/// Returns an uncompressed `Length-Prefixed-Message` of gRPC over HTTP/2.
fn grpc_frame(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).expect("invariant: a policy is smaller than 4 GiB");
    [&[0], &length.to_be_bytes()[..], message].concat()
}

/// Returns a hexadecimal payload, because Envoy silently sends nothing for a binary one.
fn payload(bytes: &[u8]) -> Option<check::Payload> {
    if bytes.is_empty() {
        return None;
    }

    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    let hex = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
    Some(message!(check::Payload { payload: Some(check::payload::Payload::Text(hex)) }))
}
