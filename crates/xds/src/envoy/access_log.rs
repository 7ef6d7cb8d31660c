//! The access logs that policies ask for.

use std::sync::Arc;

use envoy_types::pb::envoy::config::accesslog::v3 as pb;
use envoy_types::pb::envoy::config::accesslog::v3::access_log_filter::FilterSpecifier;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::extensions::access_loggers::file::v3::FileAccessLog;
use envoy_types::pb::envoy::extensions::access_loggers::grpc::v3::CommonGrpcAccessLogConfig;
use envoy_types::pb::envoy::extensions::access_loggers::open_telemetry::v3::OpenTelemetryAccessLogConfig;
use envoy_types::pb::google::protobuf::Any;
use envoy_types::pb::opentelemetry::proto::common::v1 as otel;
use higuma_model::message;
use higuma_policy::plan::{
    AccessLog, Client, Collector, HeaderMatch, LogFilter, LogFormat, LogSink, LogValue,
};
use prost::Message as _;

use super::failures::{all_of, any_of, cel, filter};
use super::message::{field, header_matcher, pack, text_format, text_value};
use super::tracing::{grpc_service, http_service};
use crate::names;

/// The pipe from which the agent (`dp`) forwards lines to TCP collectors. Each line is a JSON object
/// with `address` and `message`. Text is also sent as JSON, because a line break in a request could
/// otherwise start a line with another address.
const ACCESS_LOG_PIPE: &str = "/proc/self/fd/0";
/// Route names in one CEL expression, which Envoy limits to 100,000 characters.
const MAX_CEL_NAMES: usize = 128;

/// Builds the log of an HTTP connection manager.
pub(super) fn http(plan: &AccessLog) -> pb::AccessLog {
    log(plan, |client| {
        let header = HeaderMatch::client(client).as_ref().map(header_matcher);
        filter(FilterSpecifier::HeaderFilter(message!(pb::HeaderFilter { header })))
    })
}

/// Builds the log of a TCP proxy, which sees only the first URI of a client's certificate.
pub(super) fn tcp(plan: &AccessLog) -> pb::AccessLog {
    const PEER: &str = "connection.uri_san_peer_certificate";
    log(plan, |client| {
        cel(match client {
            Client::Spiffe { id, is_prefix: false } => format!("{PEER} == '{id}'"),
            Client::Spiffe { id, .. } => format!("{PEER} == '{id}' || {PEER}.startsWith('{id}/')"),
            Client::Any | Client::Tagged(_) => "true".to_owned(),
        })
    })
}

/// Returns the clusters that `logs` refer to.
pub(super) fn clusters(logs: &[AccessLog]) -> impl Iterator<Item = Arc<str>> {
    logs.iter().filter_map(|log| match &log.sink {
        LogSink::OpenTelemetry { collector, .. } => Some(names::collector(collector).into()),
        LogSink::File(..) | LogSink::Tcp(..) => None,
    })
}

/// Returns the log file that Envoy could not open, if that is why it rejected a resource.
pub fn unwritable_log(error: &str) -> Option<&str> {
    let (_, rest) = error.split_once("unable to open file '")?;
    rest.split_once("': ").map(|(path, _)| path)
}

fn log(plan: &AccessLog, by_client: impl Fn(&Client) -> pb::AccessLogFilter) -> pb::AccessLog {
    // Route names consist of a resource name and a hash, so they need no escaping.
    let on_routes = |names: &[String]| format!("xds.route_name in ['{}']", names.join("', '"));
    let filter = match &plan.filter {
        LogFilter::All => None,
        LogFilter::Routes(names) => {
            Some(any_of(names.chunks(MAX_CEL_NAMES).map(on_routes).map(cel).collect()))
        }
        LogFilter::OtherRoutes(names) => {
            let conditions = names.chunks(MAX_CEL_NAMES).map(on_routes);
            Some(all_of(conditions.map(|condition| cel(format!("!({condition})"))).collect()))
        }
        LogFilter::Clients(clients) => Some(any_of(clients.iter().map(by_client).collect())),
    };
    let (name, config) = match &plan.sink {
        LogSink::File(path, format) => ("file", file(path, format)),
        LogSink::Tcp(address, format) => {
            let message = match &format.value {
                // With the line break, even a lone operator yields a string.
                LogValue::Text(text) => LogValue::Text(format!("{text}\n")),
                message => message.clone(),
            };
            let address = ("address".to_owned(), LogValue::Text(address.clone()));
            let value = LogValue::Map(vec![address, ("message".to_owned(), message)]);
            ("file", file(ACCESS_LOG_PIPE, &LogFormat { value, ..*format }))
        }
        LogSink::OpenTelemetry { collector, body, attributes } => {
            ("open_telemetry", open_telemetry(collector, body, attributes))
        }
    };
    let config_type = Some(pb::access_log::ConfigType::TypedConfig(config));
    message!(pb::AccessLog { name: format!("envoy.access_loggers.{name}"), filter, config_type })
}

/// The generated `Struct` is a hash map, whose encoding is not deterministic, so JSON formats are
/// appended to their messages field by field.
fn file(path: &str, LogFormat { value, omit_empty_values }: &LogFormat) -> Any {
    const LOG_FORMAT: u32 = 5;
    const JSON_FORMAT: u32 = 2;
    let (format, json) = match value {
        LogValue::Map(entries) => (Default::default(), field(JSON_FORMAT, &json_object(entries))),
        LogValue::Text(text) => (text_format(format!("{text}\n")), Vec::new()),
        LogValue::List(_) => Default::default(),
    };
    let format = message!(core::SubstitutionFormatString {
        omit_empty_values: *omit_empty_values,
        ..format
    });
    let mut config = pack(message!(FileAccessLog { path: path.to_owned() }));
    config.value.extend(field(LOG_FORMAT, &[json, format.encode_to_vec()].concat()));
    config
}

/// Encodes a `google.protobuf.Struct`.
fn json_object(entries: &[(String, LogValue)]) -> Vec<u8> {
    const STRUCT_VALUE: u32 = 5;
    let entries = entries.iter().flat_map(|(key, value)| {
        let value = match value {
            LogValue::Text(text) => text_value(text.clone()).encode_to_vec(),
            LogValue::Map(entries) => field(STRUCT_VALUE, &json_object(entries)),
            LogValue::List(_) => Vec::new(),
        };
        field(1, &[field(1, key.as_bytes()), field(2, &value)].concat())
    });
    entries.collect()
}

fn open_telemetry(
    collector: &Collector,
    body: &LogValue,
    attributes: &[(String, LogValue)],
) -> Any {
    #[expect(deprecated, reason = "older supported Envoys lack the replacement")]
    pack(message!(OpenTelemetryAccessLogConfig {
        http_service: http_service(collector, "logs"),
        common_config: grpc_service(collector).map(|service| message!(CommonGrpcAccessLogConfig {
            log_name: "MeshAccessLog".to_owned(),
            grpc_service: Some(service),
            transport_api_version: core::ApiVersion::V3.into(),
        })),
        body: Some(any_value(body)),
        attributes: Some(key_values(attributes)),
    }))
}

fn any_value(value: &LogValue) -> otel::AnyValue {
    use otel::any_value::Value;
    let value = match value {
        LogValue::Text(text) => Value::StringValue(text.clone()),
        LogValue::Map(entries) => Value::KvlistValue(key_values(entries)),
        LogValue::List(values) => Value::ArrayValue(message!(otel::ArrayValue {
            values: values.iter().map(any_value).collect(),
        })),
    };
    message!(otel::AnyValue { value: Some(value) })
}

fn key_values(entries: &[(String, LogValue)]) -> otel::KeyValueList {
    let entry = |(key, value): &(String, LogValue)| {
        message!(otel::KeyValue { key: key.clone(), value: Some(any_value(value)) })
    };
    message!(otel::KeyValueList { values: entries.iter().map(entry).collect() })
}
