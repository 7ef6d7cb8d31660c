//! HTTP: connection managers whose routes come by RDS, and the routes.

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::core::v3::TypedExtensionConfig;
use envoy_types::pb::envoy::config::core::v3::header_value_option::HeaderAppendAction;
use envoy_types::pb::envoy::config::listener::v3::{Filter, filter};
use envoy_types::pb::envoy::config::route::v3 as pb;
use envoy_types::pb::envoy::config::route::v3::weighted_cluster::ClusterWeight;
use envoy_types::pb::envoy::extensions::filters::http::lua::v3::Lua;
use envoy_types::pb::envoy::extensions::filters::http::rbac::v3::{Rbac, RbacPerRoute};
use envoy_types::pb::envoy::extensions::filters::http::router::v3::Router;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use envoy_types::pb::envoy::extensions::http::original_ip_detection::custom_header::v3::CustomHeaderConfig;
use envoy_types::pb::google::protobuf::Any;
use higuma_policy::{Limit, TrafficPlan};
use std::sync::Arc;

use super::message::{ads, limit, number, other_than, pack, seconds};
use super::rbac::Guard;
use super::retries::{self, UNDELIVERED_HEADER};
use super::shared::Outbound;
use super::{failures, protocol, rbac};
use crate::names;
use crate::plan::{InboundPlan, MetricsPlan, ProbePlan, ProbesPlan};

const NO_LIMIT: i64 = 0;
/// After this an mTLS connection accepts no new requests, while its open streams continue. Certificates are verified
/// only in the handshake, so this bounds how long a revoked one can be used. Proxies reconnect sooner anyway.
const MTLS_CONNECTION_SECONDS: i64 = 30;

/// Tells the proxy's process which metrics are asked for; see `dp`.
const ASKS_HEADER: &str = "x-higuma-metrics";

const PROBES: &str = "probes";

/// Sent by nobody.
const ORIGIN_HEADER: &str = "x-higuma-origin";

const RBAC_FILTER: &str = "envoy.filters.http.rbac";

/// A cluster and its share of the requests.
pub(super) type Weighted = (Arc<str>, u32);

/// Takes requests in. Of callers with a certificate (`proven`) the RBAC filter denies whatever the route does not
/// allow, so that permissions change with the route, on open connections too.
pub(super) fn inbound(route: &str, plan: &InboundPlan, proven: bool) -> Filter {
    let stat_prefix = format!("localhost_{}", plan.application.1);
    let mut manager = manager(route, &stat_prefix, &plan.service);
    manager.local_reply_config = Some(undelivered());
    manager.access_log = vec![failures::of_requests_in()];
    manager.http_filters.insert(0, ends_after_undelivered());
    if proven {
        manager.common_http_protocol_options.get_or_insert_default().max_connection_duration =
            seconds(MTLS_CONNECTION_SECONDS);
        let deny = Rbac { rules: Some(rbac::deny_all()), ..Default::default() };
        manager.http_filters.insert(0, http_filter(RBAC_FILTER, pack(deny)));
        let forward = hcm::http_connection_manager::ForwardClientCertDetails::SanitizeSet;
        manager.forward_client_cert_details = forward.into();
        manager.set_current_client_cert_details =
            Some(hcm::http_connection_manager::SetCurrentClientCertDetails {
                uri: true,
                ..Default::default()
            });
    }
    filter_of(manager)
}

/// Sends requests out.
pub(super) fn outbound(plan: &Outbound) -> Filter {
    let mut manager = manager(&plan.route_name(), &plan.service, &plan.service);
    manager.access_log = vec![failures::of_requests_out()];
    filter_of(manager)
}

/// All requests to the application; `rules` are in force where the listener asks for mTLS.
pub(super) fn inbound_route(
    name: &str,
    plan: &InboundPlan,
    cluster: &str,
    guard: Option<Guard>,
) -> pb::RouteConfiguration {
    let action = pb::RouteAction {
        cluster_specifier: Some(pb::route_action::ClusterSpecifier::Cluster(cluster.to_owned())),
        retry_policy: Some(retries::inbound()),
        ..timed(&plan.traffic)
    };
    let mut configuration = configuration(name, &plan.service, route_to(action));
    if let Some(Guard { rules, shadow }) = guard {
        let allowed = Rbac { rules: Some(rules), shadow_rules: shadow, ..Default::default() };
        let allowed = RbacPerRoute { rbac: Some(allowed) };
        configuration.virtual_hosts[0].typed_per_filter_config =
            [(RBAC_FILTER.to_owned(), pack(allowed))].into();
    }
    // Kuma's proxies tell their tags in it, for policies of the inbound only.
    configuration.request_headers_to_remove = vec!["x-kuma-tags".to_owned()];
    configuration.response_headers_to_remove = vec![UNDELIVERED_HEADER.to_owned()];
    configuration
}

/// Requests for metrics, to the proxy's process, with what is asked of it.
pub(super) fn metrics_route(
    name: &str,
    plan: &MetricsPlan,
    cluster: &str,
    guard: Option<Guard>,
) -> pb::RouteConfiguration {
    let mut configuration = inbound_route(name, &plan.inbound, cluster, guard);
    let routes = configuration.virtual_hosts.iter_mut().flat_map(|host| &mut host.routes);
    for route in routes {
        route.r#match.get_or_insert_default().path_specifier = exactly(&plan.path).path_specifier;
        route.request_headers_to_add = vec![header(ASKS_HEADER, &plan.asks)];
        if let Some(pb::route::Action::Route(action)) = &mut route.action {
            action.prefix_rewrite = "/metrics".to_owned();
        }
    }
    configuration
}

/// Each path to its application, and the clusters that those are.
pub(super) fn probes_route(
    name: &str,
    plan: &ProbesPlan,
) -> (pb::RouteConfiguration, Vec<Arc<str>>) {
    let mut clusters = Vec::new();
    let mut to = |probe: &ProbePlan| {
        let (host, port) = probe.application;
        let cluster = names::application(host, port, probe.protocol);
        clusters.push(cluster.as_str().into());
        let action = pb::RouteAction {
            cluster_specifier: Some(pb::route_action::ClusterSpecifier::Cluster(cluster)),
            prefix_rewrite: probe.asks.clone(),
            ..Default::default()
        };
        pb::Route { r#match: Some(exactly(&probe.path)), ..route_to(action) }
    };
    let routes = plan.endpoints.iter().map(&mut to).collect();
    let host = pb::VirtualHost {
        name: PROBES.to_owned(),
        domains: vec!["*".to_owned()],
        routes,
        ..Default::default()
    };
    let configuration = pb::RouteConfiguration {
        name: name.to_owned(),
        virtual_hosts: vec![host],
        ..Default::default()
    };
    (configuration, clusters)
}

/// Takes probes in.
pub(super) fn probes(route: &str) -> Filter {
    filter_of(manager(route, PROBES, PROBES))
}

fn exactly(path: &str) -> pb::RouteMatch {
    let path = pb::route_match::PathSpecifier::Path(path.to_owned());
    pb::RouteMatch { path_specifier: Some(path), ..Default::default() }
}

/// Replaces what came with the message.
fn header(key: &str, value: &str) -> core::HeaderValueOption {
    let header =
        core::HeaderValue { key: key.to_owned(), value: value.to_owned(), ..Default::default() };
    core::HeaderValueOption {
        header: Some(header),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
        ..Default::default()
    }
}

/// All requests to the clusters by weight; there is at least one, and the sum of weights fits 32 bits.
pub(super) fn outbound_route(plan: &Outbound) -> pb::RouteConfiguration {
    use pb::route_action::ClusterSpecifier;
    let weight = |(name, weight): &Weighted| ClusterWeight {
        name: name.to_string(),
        weight: number(*weight),
        ..Default::default()
    };
    let specifier = match &*plan.clusters {
        [(only, _)] => ClusterSpecifier::Cluster(only.to_string()),
        several => ClusterSpecifier::WeightedClusters(pb::WeightedCluster {
            clusters: several.iter().map(weight).collect(),
            ..Default::default()
        }),
    };
    let action = pb::RouteAction {
        retry_policy: Some(retries::outbound()),
        cluster_specifier: Some(specifier),
        ..timed(&plan.traffic)
    };
    let mut configuration = configuration(&plan.route_name(), &plan.service, route_to(action));
    configuration.response_headers_to_remove = vec![UNDELIVERED_HEADER.to_owned()];
    configuration
}

/// How long requests may take. It stands in routes, so that a change binds the next request on open connections.
fn timed(plan: &TrafficPlan) -> pb::RouteAction {
    let times = &plan.timeouts;
    let longest = other_than(*times.stream, Limit::Never);
    let longest = longest.map(|time| pb::route_action::MaxStreamDuration {
        max_stream_duration: Some(time),
        ..Default::default()
    });
    pb::RouteAction {
        timeout: limit(*times.request),
        idle_timeout: other_than(*times.stream_idle, Limit::Never),
        max_stream_duration: longest,
        ..Default::default()
    }
}

fn route_to(action: pb::RouteAction) -> pb::Route {
    let all = pb::route_match::PathSpecifier::Prefix("/".to_owned());
    pb::Route {
        r#match: Some(pb::RouteMatch { path_specifier: Some(all), ..Default::default() }),
        action: Some(pb::route::Action::Route(action)),
        ..Default::default()
    }
}

fn configuration(name: &str, service: &str, route: pb::Route) -> pb::RouteConfiguration {
    let host = pb::VirtualHost {
        name: service.to_owned(),
        domains: vec!["*".to_owned()],
        routes: vec![retries::for_safe_methods(&route), route],
        ..Default::default()
    };
    pb::RouteConfiguration {
        name: name.to_owned(),
        virtual_hosts: vec![host],
        ..Default::default()
    }
}

/// Marks what an inbound answers for an application that it can't connect to.
fn undelivered() -> hcm::LocalReplyConfig {
    let mapper = hcm::ResponseMapper {
        filter: Some(failures::not_connected()),
        headers_to_add: vec![header(UNDELIVERED_HEADER, "true")],
        ..Default::default()
    };
    hcm::LocalReplyConfig { mappers: vec![mapper], ..Default::default() }
}

/// Ends the connection after such an answer: an ingress on the way gives all requests of a
/// connection to one instance, and so the caller's next try would come here again. Envoy has no
/// setting for it.
fn ends_after_undelivered() -> hcm::HttpFilter {
    let code = format!(
        "function envoy_on_response(response)\n  \
           if response:headers():get(\"{UNDELIVERED_HEADER}\") then\n    \
             response:streamInfo():drainConnectionUponCompletion()\n  end\nend\n"
    );
    let code = core::DataSource {
        specifier: Some(core::data_source::Specifier::InlineString(code)),
        ..Default::default()
    };
    let lua = Lua { default_source_code: Some(code), ..Default::default() };
    http_filter("envoy.filters.http.lua", pack(lua))
}

/// The timeouts that a policy sets here are added by `chains`.
fn manager(route: &str, stat_prefix: &str, service: &str) -> hcm::HttpConnectionManager {
    use hcm::http_connection_manager::{
        CodecType, RouteSpecifier, ServerHeaderTransformation, UpgradeConfig,
    };
    let upgrade =
        |name: &str| UpgradeConfig { upgrade_type: name.to_owned(), ..Default::default() };
    let router = Router { suppress_envoy_headers: true, ..Default::default() };
    hcm::HttpConnectionManager {
        codec_type: CodecType::Auto.into(),
        stat_prefix: names::stat(stat_prefix),
        http_filters: vec![http_filter("envoy.filters.http.router", pack(router))],
        http_protocol_options: Some(protocol::http1(service)),
        http2_protocol_options: Some(protocol::http2_server()),
        max_request_headers_kb: number(protocol::MAX_HEADERS_KIB),
        common_http_protocol_options: Some(protocol::common()),
        stream_idle_timeout: seconds(NO_LIMIT),
        upgrade_configs: protocol::UPGRADES.map(upgrade).into(),
        server_header_transformation: ServerHeaderTransformation::PassThrough.into(),
        original_ip_detection_extensions: vec![nobody_is_internal()],
        // An application may refuse a body before it is sent.
        proxy_100_continue: true,
        route_specifier: Some(RouteSpecifier::Rds(hcm::Rds {
            config_source: Some(ads()),
            route_config_name: route.to_owned(),
        })),
        ..Default::default()
    }
}

/// What a request says of its origin gives it no right to set retries and time limits by Envoy's own
/// headers. By itself Envoy takes a caller for internal whose `x-forwarded-for` has a private
/// address, and an empty `internal_address_config` means the same; an address that a detection
/// extension finds, and doesn't trust, never does.
fn nobody_is_internal() -> TypedExtensionConfig {
    let header_name = ORIGIN_HEADER.to_owned();
    TypedExtensionConfig {
        name: "envoy.http.original_ip_detection.custom_header".to_owned(),
        typed_config: Some(pack(CustomHeaderConfig { header_name, ..Default::default() })),
    }
}

fn http_filter(name: &str, config: Any) -> hcm::HttpFilter {
    hcm::HttpFilter {
        name: name.to_owned(),
        config_type: Some(hcm::http_filter::ConfigType::TypedConfig(config)),
        ..Default::default()
    }
}

fn filter_of(manager: hcm::HttpConnectionManager) -> Filter {
    Filter {
        name: "envoy.filters.network.http_connection_manager".to_owned(),
        config_type: Some(filter::ConfigType::TypedConfig(pack(manager))),
    }
}
