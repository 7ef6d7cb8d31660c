//! HTTP connection managers and their RDS route configurations.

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

use super::cache::Outbound;
use super::message::{ads, limit, pack, seconds, uint32, unless_default};
use super::rbac::RbacRules;
use super::retries::{self, UNDELIVERED_HEADER};
use super::{failures, protocol, rbac};
use crate::names;
use crate::plan::{InboundPlan, MetricsPlan, ProbePlan, ProbesPlan};

const NO_LIMIT: i64 = 0;
/// After this an mTLS connection accepts no new requests, while its open streams continue. Certificates are verified
/// only in the handshake, so this bounds how long a revoked one can be used. Proxies reconnect sooner anyway.
const MAX_MTLS_CONNECTION_SECS: i64 = 30;

/// Carries the scrape configuration to the agent (`dp`).
const SCRAPE_CONFIG_HEADER: &str = "x-higuma-metrics";

const PROBES: &str = "probes";

/// A header that no client is expected to send.
const ORIGIN_HEADER: &str = "x-higuma-origin";

const RBAC_FILTER: &str = "envoy.filters.http.rbac";

/// A cluster name and its weight.
pub(super) type NameAndWeight = (Arc<str>, u32);

/// Builds the inbound connection manager. With `mtls`, the RBAC filter denies anything the route
/// does not allow, so permission changes also apply to open connections.
pub(super) fn inbound(route: &str, plan: &InboundPlan, mtls: bool) -> Filter {
    let stat_prefix = format!("localhost_{}", plan.application.1);
    let mut manager = manager(route, &stat_prefix, &plan.service);
    manager.local_reply_config = Some(mark_undelivered());
    manager.access_log = vec![failures::http_inbound()];
    manager.http_filters.insert(0, drain_after_undelivered());
    if mtls {
        manager.common_http_protocol_options.get_or_insert_default().max_connection_duration =
            seconds(MAX_MTLS_CONNECTION_SECS);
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
    network_filter(manager)
}

/// Builds the outbound connection manager.
pub(super) fn outbound(plan: &Outbound) -> Filter {
    let mut manager = manager(&plan.route_name(), &plan.service, &plan.service);
    manager.access_log = vec![failures::http_outbound()];
    network_filter(manager)
}

/// Routes all requests to the application. The RBAC rules apply only to mTLS filter chains.
pub(super) fn inbound_route(
    name: &str,
    plan: &InboundPlan,
    cluster: &str,
    rbac_rules: Option<RbacRules>,
) -> pb::RouteConfiguration {
    let action = pb::RouteAction {
        cluster_specifier: Some(pb::route_action::ClusterSpecifier::Cluster(cluster.to_owned())),
        retry_policy: Some(retries::inbound()),
        ..action_with_timeouts(&plan.traffic)
    };
    let mut configuration = configuration(name, &plan.service, route_to(action));
    if let Some(RbacRules { rules, shadow }) = rbac_rules {
        let allowed = Rbac { rules: Some(rules), shadow_rules: shadow, ..Default::default() };
        let allowed = RbacPerRoute { rbac: Some(allowed) };
        configuration.virtual_hosts[0].typed_per_filter_config =
            [(RBAC_FILTER.to_owned(), pack(allowed))].into();
    }
    // Kuma proxies send their tags in this header, for inbound policies only.
    configuration.request_headers_to_remove = vec!["x-kuma-tags".to_owned()];
    configuration.response_headers_to_remove = vec![UNDELIVERED_HEADER.to_owned()];
    configuration
}

/// Routes metrics requests to the agent and attaches the scrape configuration.
pub(super) fn metrics_route(
    name: &str,
    plan: &MetricsPlan,
    cluster: &str,
    rbac_rules: Option<RbacRules>,
) -> pb::RouteConfiguration {
    let mut configuration = inbound_route(name, &plan.inbound, cluster, rbac_rules);
    let routes = configuration.virtual_hosts.iter_mut().flat_map(|host| &mut host.routes);
    for route in routes {
        route.r#match.get_or_insert_default().path_specifier =
            exact_path(&plan.path).path_specifier;
        route.request_headers_to_add = vec![header(SCRAPE_CONFIG_HEADER, &plan.scrape_config)];
        if let Some(pb::route::Action::Route(action)) = &mut route.action {
            action.prefix_rewrite = "/metrics".to_owned();
        }
    }
    configuration
}

/// Routes each probe path to its application. Also returns the referenced clusters.
pub(super) fn probes_route(
    name: &str,
    plan: &ProbesPlan,
) -> (pb::RouteConfiguration, Vec<Arc<str>>) {
    let mut clusters = Vec::new();
    let mut probe_route = |probe: &ProbePlan| {
        let (host, port) = probe.application;
        let cluster = names::application(host, port, probe.protocol);
        clusters.push(cluster.as_str().into());
        let action = pb::RouteAction {
            cluster_specifier: Some(pb::route_action::ClusterSpecifier::Cluster(cluster)),
            prefix_rewrite: probe.application_path.clone(),
            ..Default::default()
        };
        pb::Route { r#match: Some(exact_path(&probe.path)), ..route_to(action) }
    };
    let routes = plan.endpoints.iter().map(&mut probe_route).collect();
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

/// Builds the connection manager for probes.
pub(super) fn probes(route: &str) -> Filter {
    network_filter(manager(route, PROBES, PROBES))
}

fn exact_path(path: &str) -> pb::RouteMatch {
    let path = pb::route_match::PathSpecifier::Path(path.to_owned());
    pb::RouteMatch { path_specifier: Some(path), ..Default::default() }
}

/// Sets a header, overwriting any existing value.
fn header(key: &str, value: &str) -> core::HeaderValueOption {
    let header =
        core::HeaderValue { key: key.to_owned(), value: value.to_owned(), ..Default::default() };
    core::HeaderValueOption {
        header: Some(header),
        append_action: HeaderAppendAction::OverwriteIfExistsOrAdd.into(),
        ..Default::default()
    }
}

/// Splits requests across clusters by weight. Requires at least one cluster and a 32-bit total
/// weight.
pub(super) fn outbound_route(plan: &Outbound) -> pb::RouteConfiguration {
    use pb::route_action::ClusterSpecifier;
    let weight = |(name, weight): &NameAndWeight| ClusterWeight {
        name: name.to_string(),
        weight: uint32(*weight),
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
        ..action_with_timeouts(&plan.traffic)
    };
    let mut configuration = configuration(&plan.route_name(), &plan.service, route_to(action));
    configuration.response_headers_to_remove = vec![UNDELIVERED_HEADER.to_owned()];
    configuration
}

/// Sets request timeouts on the route, so that changes also apply to open connections.
fn action_with_timeouts(plan: &TrafficPlan) -> pb::RouteAction {
    let timeouts = &plan.timeouts;
    let max_duration = unless_default(*timeouts.stream, Limit::Never);
    let max_duration = max_duration.map(|time| pb::route_action::MaxStreamDuration {
        max_stream_duration: Some(time),
        ..Default::default()
    });
    pb::RouteAction {
        timeout: limit(*timeouts.request),
        idle_timeout: unless_default(*timeouts.stream_idle, Limit::Never),
        max_stream_duration: max_duration,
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

/// Marks the local reply that an inbound sends when it cannot connect to the application.
fn mark_undelivered() -> hcm::LocalReplyConfig {
    let mapper = hcm::ResponseMapper {
        filter: Some(failures::connect_failure()),
        headers_to_add: vec![header(UNDELIVERED_HEADER, "true")],
        ..Default::default()
    };
    hcm::LocalReplyConfig { mappers: vec![mapper], ..Default::default() }
}

/// Drains the connection after an undelivered request. An ingress pins each connection to one
/// instance, so the retry would otherwise arrive here again. Envoy has no built-in setting for
/// this.
fn drain_after_undelivered() -> hcm::HttpFilter {
    let code = format!(
        "function envoy_on_response(response)\n  if \
         response:headers():get(\"{UNDELIVERED_HEADER}\") then\n    \
         response:streamInfo():drainConnectionUponCompletion()\n  end\nend\n"
    );
    let code = core::DataSource {
        specifier: Some(core::data_source::Specifier::InlineString(code)),
        ..Default::default()
    };
    let lua = Lua { default_source_code: Some(code), ..Default::default() };
    http_filter("envoy.filters.http.lua", pack(lua))
}

/// Builds the base connection manager. `chains` adds the policy's timeouts.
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
        max_request_headers_kb: uint32(protocol::MAX_HEADERS_KIB),
        common_http_protocol_options: Some(protocol::common()),
        stream_idle_timeout: seconds(NO_LIMIT),
        upgrade_configs: protocol::UPGRADES.map(upgrade).into(),
        server_header_transformation: ServerHeaderTransformation::PassThrough.into(),
        original_ip_detection_extensions: vec![untrusted_ip_detection()],
        // An application may reject a body before it is sent.
        proxy_100_continue: true,
        route_specifier: Some(RouteSpecifier::Rds(hcm::Rds {
            config_source: Some(ads()),
            route_config_name: route.to_owned(),
        })),
        ..Default::default()
    }
}

/// Prevents callers from setting retries and timeouts through `x-envoy-*` headers. By default, and
/// with an empty `internal_address_config`, Envoy treats a private `x-forwarded-for` address as
/// internal. An untrusted address from a detection extension is never internal.
fn untrusted_ip_detection() -> TypedExtensionConfig {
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

fn network_filter(manager: hcm::HttpConnectionManager) -> Filter {
    Filter {
        name: "envoy.filters.network.http_connection_manager".to_owned(),
        config_type: Some(filter::ConfigType::TypedConfig(pack(manager))),
    }
}
