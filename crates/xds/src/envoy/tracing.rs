//! Tracing, and the connections to OpenTelemetry collectors.

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::route::v3::Route;
use envoy_types::pb::envoy::config::trace::v3 as pb;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager as hcm;
use envoy_types::pb::envoy::r#type::tracing::v3::{CustomTag, custom_tag};
use higuma_model::message;
use higuma_policy::plan::{
    Collector, CollectorProtocol, HeaderMatch, SpanTag, Tracer, Tracing, ValueMatch,
};

use super::message::{boolean, header_matcher, pack, percent, seconds};
use super::mutation;
use crate::names;

const EXPORT_TIMEOUT_SECS: i64 = 10;
const REQUEST_ID: &str = "x-request-id";
/// Holds the client's request ID while Envoy samples and routes the request.
const SAVED_REQUEST_ID: &str = "x-higuma-request-id";
/// Asks Envoy to trace a request.
const CLIENT_TRACE_ID: &str = "x-client-trace-id";
const SAVED_CLIENT_TRACE_ID: &str = "x-higuma-client-trace-id";
const OPEN_TELEMETRY_TRACER: &str = "envoy.tracers.opentelemetry";

/// Makes a connection manager that traces sample by a request ID of its own, and then restore the client's.
///
/// Envoy takes its random number from the ID, and never samples one that does not start with eight hex digits. Turning
/// off `use_request_id_for_trace_sampling` would sample every request.
pub(super) fn ignore_client_request_id(manager: &mut HttpConnectionManager) {
    if manager.tracing.is_none() {
        return;
    }

    let save = mutation::rename(REQUEST_ID, SAVED_REQUEST_ID);
    manager.early_header_mutation_extensions.push(mutation::early(save));

    let restore = mutation::rename(SAVED_REQUEST_ID, REQUEST_ID);
    manager.http_filters.insert(0, mutation::filter("higuma.request_id", restore));
}

/// Makes a connection manager that traces with OpenTelemetry follow the decision in a request's `traceparent`.
///
/// Envoy would sample such a request again, unless its client asks for a trace. It never samples what its parent did not.
pub(super) fn follow_trace_parent(manager: &mut HttpConnectionManager) {
    let provider = manager.tracing.as_ref().and_then(|tracing| tracing.provider.as_ref());
    if provider.is_none_or(|provider| provider.name != OPEN_TELEMETRY_TRACER) {
        return;
    }

    let mut ask_for_trace = mutation::rename(CLIENT_TRACE_ID, SAVED_CLIENT_TRACE_ID);
    let id = format!("%REQ({SAVED_CLIENT_TRACE_ID}?traceparent)%");
    ask_for_trace.push(mutation::set(CLIENT_TRACE_ID, &id));
    manager.early_header_mutation_extensions.push(mutation::early(ask_for_trace));

    let mut restore = vec![mutation::remove(CLIENT_TRACE_ID)];
    restore.extend(mutation::rename(SAVED_CLIENT_TRACE_ID, CLIENT_TRACE_ID));
    manager.http_filters.insert(0, mutation::filter("higuma.client_trace_id", restore));
}

/// Splits a route that matches the request ID in two, of which one matches the [saved](ignore_client_request_id) ID.
pub(super) fn match_client_request_id(mut route: Route) -> Vec<Route> {
    let is_id = |name: &str| name.eq_ignore_ascii_case(REQUEST_ID);
    if !route.r#match.iter().flat_map(|matches| &matches.headers).any(|header| is_id(&header.name))
    {
        return vec![route];
    }

    let saved_id = |value| header_matcher(&HeaderMatch::new(SAVED_REQUEST_ID, value));
    let mut traced = route.clone();
    let headers = &mut traced.r#match.get_or_insert_default().headers;
    for header in headers.iter_mut().filter(|header| is_id(&header.name)) {
        header.name = SAVED_REQUEST_ID.to_owned();
    }
    headers.push(saved_id(ValueMatch::Present));

    route.r#match.get_or_insert_default().headers.push(saved_id(ValueMatch::Absent));
    vec![traced, route]
}

pub(super) fn config(plan: &Tracing, service: &str) -> hcm::Tracing {
    let [overall_sampling, client_sampling, random_sampling] = plan.sampling.map(percent);
    message!(hcm::Tracing {
        overall_sampling,
        client_sampling,
        random_sampling,
        custom_tags: plan.tags.iter().map(tag).collect(),
        provider: Some(provider(plan, service.to_owned())),
    })
}

fn provider(
    Tracing { collector, tracer, .. }: &Tracing,
    service_name: String,
) -> pb::tracing::Http {
    use pb::zipkin_config::CollectorEndpointVersion::{HttpJson, HttpProto};
    let (collector_cluster, collector_hostname) =
        (names::collector(collector), collector.authority());
    let (name, config) = match *tracer {
        Tracer::Zipkin { is_proto, has_long_ids, shares_spans } => {
            let config = message!(pb::ZipkinConfig {
                collector_cluster,
                collector_hostname,
                collector_endpoint: if collector.path.is_empty() { "/" } else { &collector.path }
                    .to_owned(),
                collector_endpoint_version: if is_proto { HttpProto } else { HttpJson }.into(),
                trace_id_128bit: has_long_ids,
                shared_span_context: boolean(shares_spans),
            });
            ("zipkin", pack(config))
        }
        Tracer::Datadog { .. } => (
            "datadog",
            pack(message!(pb::DatadogConfig {
                collector_cluster,
                collector_hostname,
                service_name,
                remote_config: None,
            })),
        ),
        Tracer::OpenTelemetry => {
            let (grpc_service, http_service) =
                (grpc_service(collector), http_service(collector, "traces"));
            (
                "opentelemetry",
                pack(message!(pb::OpenTelemetryConfig {
                    grpc_service,
                    http_service,
                    service_name,
                })),
            )
        }
    };
    let config_type = Some(pb::tracing::http::ConfigType::TypedConfig(config));
    message!(pb::tracing::Http { name: format!("envoy.tracers.{name}"), config_type })
}

fn tag(SpanTag { name, header, value }: &SpanTag) -> CustomTag {
    let source = match header.clone() {
        Some(name) => custom_tag::Type::RequestHeader(message!(custom_tag::Header {
            name,
            default_value: value.clone(),
        })),
        None => custom_tag::Type::Literal(message!(custom_tag::Literal { value: value.clone() })),
    };
    message!(CustomTag { tag: name.clone(), r#type: Some(source) })
}

/// Returns `None` unless the collector uses gRPC.
pub(super) fn grpc_service(collector: &Collector) -> Option<core::GrpcService> {
    use core::grpc_service::{EnvoyGrpc, TargetSpecifier};
    // The default authority is the cluster's name, which is not a valid one.
    let target = message!(EnvoyGrpc {
        cluster_name: names::collector(collector),
        authority: collector.authority(),
    });
    let service =
        message!(core::GrpcService { target_specifier: Some(TargetSpecifier::EnvoyGrpc(target)) });
    (collector.protocol == CollectorProtocol::Grpc).then_some(service)
}

/// Returns `None` if the collector uses gRPC.
pub(super) fn http_service(collector: &Collector, signal: &str) -> Option<core::HttpService> {
    let http_uri = Some(message!(core::HttpUri {
        uri: collector.url(signal),
        timeout: seconds(EXPORT_TIMEOUT_SECS),
        http_upstream_type: Some(core::http_uri::HttpUpstreamType::Cluster(names::collector(
            collector,
        ))),
    }));
    (collector.protocol != CollectorProtocol::Grpc)
        .then(|| message!(core::HttpService { http_uri }))
}
