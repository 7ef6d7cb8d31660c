//! HTTP connection managers.

use envoy_types::pb::envoy::config::common::mutation_rules::v3::{HeaderMutation, header_mutation};
use envoy_types::pb::envoy::config::core::v3::header_value_option::HeaderAppendAction;
use envoy_types::pb::envoy::config::core::v3::{
    HeaderValueOption, Http2ProtocolOptions, TypedExtensionConfig,
};
use envoy_types::pb::envoy::config::listener::v3::Filter;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::extensions::filters::http::lua::v3::{Lua, LuaPerRoute, lua_per_route};
use envoy_types::pb::envoy::extensions::filters::http::rbac::v3::Rbac;
use envoy_types::pb::envoy::extensions::filters::http::router::v3::Router;
use envoy_types::pb::envoy::extensions::filters::http::upstream_codec::v3::UpstreamCodec;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use envoy_types::pb::envoy::extensions::http::early_header_mutation::header_mutation::v3::HeaderMutation as EarlyHeaderMutation;
use envoy_types::pb::envoy::extensions::http::original_ip_detection::custom_header::v3::CustomHeaderConfig;
use envoy_types::pb::google::protobuf::Any;
use higuma_api::TERMINATION_FILE_VARIABLE;
use higuma_model::message;
use higuma_policy::plan::{CERTIFICATE_HEADER, UNDELIVERED_HEADER};

use super::health::{GRPC_CHECK_PATH, SKIPPED_CHECK_STATUS};
use super::message::{ads, header, inline_text, pack, seconds, uint32};
use super::{access_log, failures, filter, lifetime, limits, protocol, rbac, tracing};
use crate::names::{self, HEALTH_CHECK_HEADER};
use crate::plan::{Authorization, Availability, Direction, HttpPlan};
use crate::proxy::ListenerRevision;

const NO_LIMIT: i64 = 0;

const PROBES: &str = "probes";
const MONITORING_HEADERS_KIB: u32 = 16;
const MONITORING_STREAMS: u32 = 8;
/// The longest that a scrape takes, and that its connection is reused.
const SCRAPE_SECS: i64 = 30;
/// The smallest HTTP/2 flow-control window that Envoy accepts.
const MIN_WINDOW_BYTES: u32 = 65_535;

/// A header that no client is expected to send.
const ORIGIN_HEADER: &str = "x-higuma-origin";

const LUA_FILTER: &str = "envoy.filters.http.lua";
pub(super) const RBAC_FILTER: &str = "envoy.filters.http.rbac";

/// Builds the connection manager of an inbound or outbound. With `mtls`, the RBAC filter denies
/// anything the route does not allow, so permission changes also apply to open connections.
pub(super) fn manager(
    plan: &HttpPlan,
    direction: Direction,
    mtls: Option<&Authorization>,
    revision: ListenerRevision,
) -> hcm::HttpConnectionManager {
    let mut manager = base(&plan.route, &plan.stat_prefix, &plan.default_host);
    manager.http2_protocol_options = Some(protocol::http2_server(revision));
    match direction {
        Direction::Inbound => {
            manager.local_reply_config = Some(mark_undelivered());
            manager.access_log = vec![failures::http_inbound()];
            manager.http_filters.splice(..0, limits::filters().chain([drain_filter(revision)]));
            if revision >= ListenerRevision::V2 {
                accept_added_headers(&mut manager);
                if mtls.is_none() {
                    manager.http_filters.insert(0, lifetime::close_with_application());
                }
            }
        }
        Direction::Outbound => manager.access_log = vec![failures::http_outbound()],
    }
    manager.access_log.extend(plan.logs.iter().map(access_log::http));
    manager.tracing =
        plan.tracing.as_ref().map(|(tracing, service)| tracing::config(tracing, service));
    if let Some(authorization) = mtls {
        lifetime::limit(&mut manager, authorization, revision);
        if revision >= ListenerRevision::V2 {
            manager.early_header_mutation_extensions = vec![hide_mtls_from_scheme()];
        }
        let deny = message!(Rbac { rules: Some(rbac::deny_all()) });
        manager.http_filters.insert(0, http_filter(RBAC_FILTER, pack(deny)));
        let forward = hcm::http_connection_manager::ForwardClientCertDetails::SanitizeSet;
        manager.forward_client_cert_details = forward.into();
        manager.set_current_client_cert_details =
            Some(message!(hcm::http_connection_manager::SetCurrentClientCertDetails { uri: true }));
    }
    manager
}

/// With direct access, no proxy has set the scheme of a request. Envoy would report the mTLS connection as `https`, and
/// the application would redirect its client there.
fn hide_mtls_from_scheme() -> TypedExtensionConfig {
    let scheme = message!(HeaderValueOption {
        append_action: HeaderAppendAction::AddIfAbsent.into(),
        ..header("x-forwarded-proto", "http", false)
    });
    let mutation =
        message!(HeaderMutation { action: Some(header_mutation::Action::Append(scheme)) });
    message!(TypedExtensionConfig {
        name: "envoy.http.early_header_mutation.header_mutation".to_owned(),
        typed_config: Some(pack(message!(EarlyHeaderMutation { mutations: vec![mutation] }))),
    })
}

/// Returns the filters of a cluster that sends HTTP/2 over TLS. Servers such as Kestrel reject the client's scheme there.
///
/// The connection manager could match the scheme to the transport, but would also do that for mTLS between proxies.
pub(super) fn use_https_scheme() -> Vec<hcm::HttpFilter> {
    let code = r#"function envoy_on_request(request)
  request:headers():replace(":scheme", "https")
end
"#;
    upstream_script("higuma.filters.http.scheme", code.to_owned())
}

/// Returns the filters of an application's cluster, which bound the header that describes the client's certificate.
///
/// Envoy lists every URI of both proxies, and so each of their tags. Servers such as nginx and Tomcat reject a request
/// at 8 KiB, which a pod with 45 ports reaches. Routes match the whole header, so this must follow the router. Only
/// whole entries are dropped, because the start of one identity can be another.
pub(super) fn shorten_client_certificate() -> Vec<hcm::HttpFilter> {
    const MAX_BYTES: usize = 3 << 10;
    /// The part of it that is reserved for the client's namespace and zone.
    const ORIGIN_BYTES: usize = 256;

    let code = format!(
        r#"function envoy_on_request(request)
  local details = request:headers():get("{CERTIFICATE_HEADER}")
  if not details or #details <= {MAX_BYTES} then
    return
  end

  local kept, bytes, has_uri = {{}}, 0, false
  for entry in details:gmatch("[^;]+") do
    local is_kept = #kept == 0
    if entry:sub(1, 3) ~= "By=" then
      local is_origin = entry:find("^URI=kuma://k8s%.kuma%.io/namespace/") or entry:find("^URI=kuma://kuma%.io/zone/")
      local room = {MAX_BYTES} - bytes - (is_origin and 0 or {ORIGIN_BYTES})
      is_kept = not has_uri or #entry < room
      has_uri = has_uri or entry:sub(1, 4) == "URI="
    end
    if is_kept then
      kept[#kept + 1] = entry
      bytes = bytes + #entry + 1
    end
  end
  request:headers():replace("{CERTIFICATE_HEADER}", table.concat(kept, ";"))
end
"#
    );
    upstream_script("higuma.filters.http.client_certificate", code)
}

fn upstream_script(name: &str, code: String) -> Vec<hcm::HttpFilter> {
    let lua = message!(Lua { default_source_code: Some(inline_text(code)) });
    vec![
        http_filter(name, pack(lua)),
        http_filter("envoy.filters.http.upstream_codec", pack(UpstreamCodec::default())),
    ]
}

/// Leaves room for the headers that the caller's proxy adds. A request that only this proxy rejects would count as a
/// failure of its instance.
fn accept_added_headers(manager: &mut hcm::HttpConnectionManager) {
    const ADDED_HEADERS: u32 = 200;
    const ADDED_KIB: u32 = 128;

    let options = manager.common_http_protocol_options.get_or_insert_default();
    options.max_headers_count = uint32(protocol::MAX_HEADERS + ADDED_HEADERS);
    manager.max_request_headers_kb = uint32(protocol::MAX_HEADERS_KIB + ADDED_KIB);
}

/// Lowers the limits of a listener that anyone can call. With the usual ones, one HTTP/2 connection could hold any
/// amount of memory, at a thousand times the bytes that it sends.
fn limit_to_monitoring(manager: &mut hcm::HttpConnectionManager) {
    manager.max_request_headers_kb = uint32(MONITORING_HEADERS_KIB);
    manager.common_http_protocol_options.get_or_insert_default().max_headers_count = None;
    manager.http2_protocol_options = Some(message!(Http2ProtocolOptions {
        max_concurrent_streams: uint32(MONITORING_STREAMS),
        initial_stream_window_size: uint32(MIN_WINDOW_BYTES),
        initial_connection_window_size: uint32(MIN_WINDOW_BYTES),
    }));
}

/// Also discards the responses that a client does not read. The agent limits their rate, so this bounds their memory.
pub(super) fn limit_to_scrapes(manager: &mut hcm::HttpConnectionManager) {
    limit_to_monitoring(manager);
    // HTTP/2 would multiply what a connection holds, and scrapers do not need it.
    manager.codec_type = hcm::http_connection_manager::CodecType::Http1.into();
    manager.http2_protocol_options = None;

    let options = manager.common_http_protocol_options.get_or_insert_default();
    options.max_stream_duration = seconds(SCRAPE_SECS);
    options.max_connection_duration = seconds(SCRAPE_SECS);
}

/// Builds the connection manager for probes.
pub(super) fn probes(route: &str) -> Filter {
    let mut manager = base(route, PROBES, PROBES);
    limit_to_monitoring(&mut manager);
    network_filter(manager)
}

/// Builds a connection manager with fixed routes, for requests that leave the mesh.
pub(super) fn fixed(routes: RouteConfiguration, revision: ListenerRevision) -> Filter {
    let route_specifier =
        Some(hcm::http_connection_manager::RouteSpecifier::RouteConfig(routes.clone()));
    let mut manager = message!(hcm::HttpConnectionManager {
        route_specifier,
        http2_protocol_options: Some(protocol::http2_server(revision)),
        ..base("", &routes.name, "unknown")
    });

    // The requests of a connection go to its original address. The client resolves the name again only for a new one.
    if revision >= ListenerRevision::V2 {
        manager.local_reply_config = Some(mark_undelivered());
        let filters = [close_after_undelivered(), lifetime::close_with_application()];
        manager.http_filters.splice(..0, filters);
    }
    network_filter(manager)
}

/// Drains the connection after a reply that [`mark_undelivered`] has marked, and removes the mark.
fn close_after_undelivered() -> hcm::HttpFilter {
    let code = format!(
        r#"function envoy_on_response(response)
  if response:headers():get("{UNDELIVERED_HEADER}") then
    response:headers():remove("{UNDELIVERED_HEADER}")
    response:streamInfo():drainConnectionUponCompletion()
  end
end
"#
    );
    let lua = message!(Lua { default_source_code: Some(inline_text(code)) });
    http_filter("higuma.filters.http.undelivered", pack(lua))
}

/// Marks the local reply that a proxy sends when it cannot connect to the application or server.
fn mark_undelivered() -> hcm::LocalReplyConfig {
    let mapper = message!(hcm::ResponseMapper {
        filter: Some(failures::connect_failure()),
        headers_to_add: vec![header(UNDELIVERED_HEADER, "true", false)],
    });
    message!(hcm::LocalReplyConfig { mappers: vec![mapper] })
}

/// Drains the connection after an undelivered request. An ingress pins each connection to one
/// instance, so the retry would otherwise arrive here again. Envoy has no built-in setting for
/// this. It also drains it if the pod has begun to terminate since the request's route was chosen.
fn drain_filter(revision: ListenerRevision) -> hcm::HttpFilter {
    let mut prelude = String::new();
    let mut condition = format!("response:headers():get(\"{UNDELIVERED_HEADER}\")");
    if revision >= ListenerRevision::V2 {
        prelude = format!(
            r#"local termination_file = os.getenv("{TERMINATION_FILE_VARIABLE}")
local function is_terminating()
  local file = termination_file and io.open(termination_file)
  return file and file:close()
end
"#
        );
        condition += " or is_terminating()";
    }

    let code = format!(
        "{prelude}function envoy_on_response(response)\n  if {condition} then\n    \
         response:streamInfo():drainConnectionUponCompletion()\n  end\nend\n"
    );
    let lua = message!(Lua { default_source_code: Some(inline_text(code)) });
    http_filter(LUA_FILTER, pack(lua))
}

/// Returns the script with which a virtual host replaces that filter's, if it needs one. Unlike a change of the
/// listener, it closes no connection that still has streams.
pub(super) fn for_availability(availability: Availability) -> Option<(String, Any)> {
    const DRAIN: &str = "function envoy_on_response(response)\n  \
                         response:streamInfo():drainConnectionUponCompletion()\nend\n";

    let code = match availability {
        Availability::Ready => return None,
        Availability::Draining => DRAIN.to_owned(),
        Availability::Unready => refuse_proxies(),
        Availability::OutOfService => refuse_proxies() + DRAIN,
    };
    let source = lua_per_route::Override::SourceCode(inline_text(code));
    let config = message!(LuaPerRoute { r#override: Some(source) });
    Some((LUA_FILTER.to_owned(), pack(config)))
}

/// Returns a script that refuses requests as undelivered. Only a proxy that can choose another instance sends an SNI.
///
/// An ingress stands for its whole zone, so this must not eject it: health checks pass, and outlier detection does not
/// count the status 421. gRPC has no such status.
fn refuse_proxies() -> String {
    /// The caller's proxy may not keep a larger body for a retry.
    const MAX_BODY_BYTES: u32 = 1 << 20;

    format!(
        r#"function envoy_on_request(request)
  if not request:connection():ssl() or request:streamInfo():requestedServerName() == "" then
    return
  end
  request:streamInfo():drainConnectionUponCompletion()

  local headers = request:headers()
  if headers:get("{HEALTH_CHECK_HEADER}") then
    if headers:get(":path") ~= "{GRPC_CHECK_PATH}" then
      request:respond({{[":status"] = "{SKIPPED_CHECK_STATUS}"}}, "")
    end
  elseif (tonumber(headers:get("content-length") or "") or 0) <= {MAX_BODY_BYTES} then
    local is_grpc = (headers:get("content-type") or ""):find("application/grpc", 1, true)
    local status = is_grpc and "503" or "421"
    request:respond({{[":status"] = status, ["{UNDELIVERED_HEADER}"] = "true"}}, "the instance is not ready\n")
  end
end
"#
    )
}

/// Builds the base connection manager. The caller adds the HTTP/2 options, and `chains` the policy's timeouts.
fn base(route: &str, stat_prefix: &str, service: &str) -> hcm::HttpConnectionManager {
    use hcm::http_connection_manager::{
        CodecType, RouteSpecifier, ServerHeaderTransformation, UpgradeConfig,
    };
    let upgrade = |name: &str| message!(UpgradeConfig { upgrade_type: name.to_owned() });
    let router = message!(Router { suppress_envoy_headers: true });
    message!(hcm::HttpConnectionManager {
        codec_type: CodecType::Auto.into(),
        stat_prefix: names::stat(stat_prefix),
        http_filters: vec![http_filter("envoy.filters.http.router", pack(router))],
        http_protocol_options: Some(protocol::http1(service)),
        max_request_headers_kb: uint32(protocol::MAX_HEADERS_KIB),
        common_http_protocol_options: Some(protocol::common()),
        stream_idle_timeout: seconds(NO_LIMIT),
        upgrade_configs: protocol::UPGRADES.map(upgrade).into(),
        server_header_transformation: ServerHeaderTransformation::PassThrough.into(),
        original_ip_detection_extensions: vec![untrusted_ip_detection()],
        // An application may reject a body before it is sent.
        proxy_100_continue: true,
        route_specifier: Some(RouteSpecifier::Rds(message!(hcm::Rds {
            config_source: Some(ads()),
            route_config_name: route.to_owned(),
        }))),
    })
}

/// Prevents callers from setting retries and timeouts through `x-envoy-*` headers. By default, and
/// with an empty `internal_address_config`, Envoy treats a private `x-forwarded-for` address as
/// internal. An untrusted address from a detection extension is never internal.
fn untrusted_ip_detection() -> TypedExtensionConfig {
    let header_name = ORIGIN_HEADER.to_owned();
    message!(TypedExtensionConfig {
        name: "envoy.http.original_ip_detection.custom_header".to_owned(),
        typed_config: Some(pack(message!(CustomHeaderConfig { header_name }))),
    })
}

pub(super) fn http_filter(name: &str, config: Any) -> hcm::HttpFilter {
    message!(hcm::HttpFilter {
        name: name.to_owned(),
        config_type: Some(hcm::http_filter::ConfigType::TypedConfig(config)),
    })
}

pub(super) fn network_filter(manager: hcm::HttpConnectionManager) -> Filter {
    filter::inline("envoy.filters.network.http_connection_manager", pack(manager))
}
