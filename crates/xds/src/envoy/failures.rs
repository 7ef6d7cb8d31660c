//! Calls that a proxy refuses or can't deliver, as lines on Envoy's stderr. Whoever runs Envoy reads
//! them (`dp`) and says in words what happened.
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

use super::message::pack;

/// Envoy's response flags for a call that it failed: no endpoint, no connection, retries exhausted, connection lost,
/// circuit breaker, four timeouts, and a request or response that is malformed or over a limit.
const FAILED: [&str; 11] = ["UH", "UF", "URX", "UC", "UO", "UT", "SI", "UMSDR", "DT", "DPE", "UPE"];
/// What Envoy answers in place of the application where a permission is missing.
const FORBIDDEN: u32 = 403;

/// Requests of the application.
pub(super) fn of_requests_out() -> pb::AccessLog {
    log("out", flags(&FAILED))
}

/// Requests to the application. Its own answers of 403 come with them; their details tell them apart.
pub(super) fn of_requests_in() -> pb::AccessLog {
    let forbidden = filter(FilterSpecifier::StatusCodeFilter(pb::StatusCodeFilter {
        comparison: Some(pb::ComparisonFilter {
            op: pb::comparison_filter::Op::Eq.into(),
            value: Some(core::RuntimeUInt32 {
                default_value: FORBIDDEN,
                runtime_key: "higuma.failures.status".to_owned(),
            }),
        }),
    }));
    let either = pb::OrFilter { filters: vec![flags(&FAILED), forbidden] };
    log("in", filter(FilterSpecifier::OrFilter(either)))
}

/// Connections of the application.
pub(super) fn of_connections_out() -> pb::AccessLog {
    log("out", flags(&FAILED))
}

/// Connections to the application. One that lacks a permission has no flag, only a reason.
pub(super) fn of_connections_in() -> pb::AccessLog {
    let denied = ExpressionFilter {
        expression: "connection.termination_details.startsWith('rbac_access_denied')".to_owned(),
        ..Default::default()
    };
    let denied = filter(FilterSpecifier::ExtensionFilter(pb::ExtensionFilter {
        name: "envoy.access_loggers.extension_filters.cel".to_owned(),
        config_type: Some(pb::extension_filter::ConfigType::TypedConfig(pack(denied))),
    }));
    let either = pb::OrFilter { filters: vec![flags(&[]), denied] };
    log("in", filter(FilterSpecifier::OrFilter(either)))
}

/// Passes what reached nobody since no connection could be made.
pub(super) fn not_connected() -> pb::AccessLogFilter {
    flags(&["UF"])
}

/// Passes what has one of the flags, or any where none is named.
fn flags(names: &[&str]) -> pb::AccessLogFilter {
    let flags = names.iter().map(|&name| name.to_owned()).collect();
    filter(FilterSpecifier::ResponseFlagFilter(pb::ResponseFlagFilter { flags }))
}

fn filter(specifier: FilterSpecifier) -> pb::AccessLogFilter {
    pb::AccessLogFilter { filter_specifier: Some(specifier) }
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
    let line = format!("[call][{direction}] {}\n", fields.join("\t"));
    let format = core::SubstitutionFormatString {
        format: Some(core::substitution_format_string::Format::TextFormatSource(
            core::DataSource {
                specifier: Some(core::data_source::Specifier::InlineString(line)),
                ..Default::default()
            },
        )),
        ..Default::default()
    };
    pb::AccessLog {
        name: "envoy.access_loggers.stderr".to_owned(),
        filter: Some(filter),
        config_type: Some(pb::access_log::ConfigType::TypedConfig(pack(StderrAccessLog {
            access_log_format: Some(AccessLogFormat::LogFormat(format)),
        }))),
    }
}
