//! Access logs for denied and failed calls. Envoy writes them to stderr, and the agent (`dp`) turns
//! them into readable messages.
//!
//! ```text
//! [call][out] FLAGS  CODE  DETAILS  CLUSTER  HOST  TRANSPORT_FAILURE  PEER  LISTENER   (separated by tabs)
//! ```

use envoy_types::pb::envoy::config::accesslog::v3 as pb;
use envoy_types::pb::envoy::config::accesslog::v3::access_log_filter::FilterSpecifier;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::extensions::access_loggers::filters::cel::v3::ExpressionFilter;
use envoy_types::pb::envoy::extensions::access_loggers::stream::v3::StderrAccessLog;
use envoy_types::pb::envoy::extensions::access_loggers::stream::v3::stderr_access_log::AccessLogFormat;
use higuma_model::message;

use super::message::{pack, text_format};
use crate::plan::Refusal;

/// Envoy's response flags for a call that it failed: no endpoint, no connection, retries exhausted, connection lost,
/// circuit breaker, four timeouts, and a request or response that is malformed or over a limit.
const FAILURE_FLAGS: [&str; 11] =
    ["UH", "UF", "URX", "UC", "UO", "UT", "SI", "UMSDR", "DT", "DPE", "UPE"];
/// Status of an RBAC denial.
const FORBIDDEN: u32 = 403;

/// Logs failed outbound requests.
pub(super) fn http_outbound() -> pb::AccessLog {
    log("out", flags(&FAILURE_FLAGS))
}

/// Logs failed and denied inbound requests. The application's own 403s also match, but have
/// different details.
pub(super) fn http_inbound() -> pb::AccessLog {
    let forbidden = filter(FilterSpecifier::StatusCodeFilter(message!(pb::StatusCodeFilter {
        comparison: Some(message!(pb::ComparisonFilter {
            op: pb::comparison_filter::Op::Eq.into(),
            value: Some(message!(core::RuntimeUInt32 {
                default_value: FORBIDDEN,
                runtime_key: "higuma.failures.status".to_owned(),
            })),
        })),
    })));
    log("in", any_of(vec![flags(&FAILURE_FLAGS), forbidden]))
}

/// Logs failed outbound connections.
pub(super) fn tcp_outbound() -> pb::AccessLog {
    log("out", flags(&FAILURE_FLAGS))
}

/// Logs failed and denied inbound connections. A denial sets termination details but no flag.
pub(super) fn tcp_inbound() -> pb::AccessLog {
    let denied = cel("connection.termination_details.startsWith('rbac_access_denied')".to_owned());
    log("in", any_of(vec![flags(&[]), denied]))
}

/// Logs every connection as refused by a transparent proxy.
pub(super) fn refused(reason: Refusal) -> pb::AccessLog {
    let (direction, details) = match reason {
        Refusal::NotReachable => ("out", "not_reachable"),
        Refusal::PassthroughDisabled | Refusal::NoPassthroughMatch => {
            ("out", "passthrough_disabled")
        }
        Refusal::UndeclaredPort => ("in", "undeclared_port"),
    };
    // An earlier agent ignores this field, whereas it would drop a line with unknown details.
    let cluster = if reason == Refusal::NoPassthroughMatch { "meshpassthrough" } else { "-" };
    stderr(direction, &["-", "-", details, cluster, "-", "-", "-", "%DOWNSTREAM_LOCAL_ADDRESS%"])
}

/// Matches if a CEL expression is true.
pub(super) fn cel(expression: String) -> pb::AccessLogFilter {
    let config = pack(message!(ExpressionFilter { expression }));
    filter(FilterSpecifier::ExtensionFilter(message!(pb::ExtensionFilter {
        name: "envoy.access_loggers.extension_filters.cel".to_owned(),
        config_type: Some(pb::extension_filter::ConfigType::TypedConfig(config)),
    })))
}

/// Matches if any of one or more filters does.
pub(super) fn any_of(mut filters: Vec<pb::AccessLogFilter>) -> pb::AccessLogFilter {
    match filters.len() {
        1 => filters.remove(0),
        _ => filter(FilterSpecifier::OrFilter(message!(pb::OrFilter { filters }))),
    }
}

pub(super) fn all_of(mut filters: Vec<pb::AccessLogFilter>) -> pb::AccessLogFilter {
    match filters.len() {
        1 => filters.remove(0),
        _ => filter(FilterSpecifier::AndFilter(message!(pb::AndFilter { filters }))),
    }
}

/// Matches upstream connection failures.
pub(super) fn connect_failure() -> pb::AccessLogFilter {
    flags(&["UF"])
}

/// Matches request timeouts and per-try timeouts.
pub(super) fn timeout() -> pb::AccessLogFilter {
    flags(&["UT"])
}

/// Matches any of the given response flags, or any flag if `names` is empty.
fn flags(names: &[&str]) -> pb::AccessLogFilter {
    let flags = names.iter().map(|&name| name.to_owned()).collect();
    filter(FilterSpecifier::ResponseFlagFilter(message!(pb::ResponseFlagFilter { flags })))
}

pub(super) fn filter(specifier: FilterSpecifier) -> pb::AccessLogFilter {
    higuma_meter::checkpoint();
    message!(pb::AccessLogFilter { filter_specifier: Some(specifier) })
}

fn log(direction: &str, filter: pb::AccessLogFilter) -> pb::AccessLog {
    let fields = [
        "%RESPONSE_FLAGS%",
        "%RESPONSE_CODE%",
        "%RESPONSE_CODE_DETAILS%%CONNECTION_TERMINATION_DETAILS%",
        "%UPSTREAM_CLUSTER_RAW%",
        "%UPSTREAM_HOST%",
        "%UPSTREAM_TRANSPORT_FAILURE_REASON%",
        "%DOWNSTREAM_PEER_URI_SAN%",
        "%DOWNSTREAM_LOCAL_ADDRESS%",
    ];
    message!(pb::AccessLog { filter: Some(filter), ..stderr(direction, &fields) })
}

fn stderr(direction: &str, fields: &[&str]) -> pb::AccessLog {
    let format = text_format(format!("[call][{direction}] {}\n", fields.join("\t")));
    message!(pb::AccessLog {
        name: "envoy.access_loggers.stderr".to_owned(),
        filter: None,
        config_type: Some(pb::access_log::ConfigType::TypedConfig(pack(message!(
            StderrAccessLog { access_log_format: Some(AccessLogFormat::LogFormat(format)) }
        )))),
    })
}
