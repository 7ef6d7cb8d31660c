//! MeshAccessLog: logs of requests and connections, to files and to TCP and OpenTelemetry collectors.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::collector::CollectorRef;
use super::{ANY_DESTINATION, PROXIES};
use crate::destination::Protocol;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{
    AccessLog, Client, InboundPlan, LogFilter, LogFormat, LogSink, LogValue, OutboundPlan,
    RoutePlan,
};
use crate::schema::log_format;
use crate::target::TargetKind;
use crate::violation::Field;

/// The default formats have the fields of Kuma's, in the same order.
const HTTP_FORMAT: &str = concat!(
    r#"[%START_TIME%] %KUMA_MESH% "%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL%" %RESPONSE_CODE% "#,
    r#"%RESPONSE_FLAGS% %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESPONSE_DURATION% "#,
    r#""%REQ(X-FORWARDED-FOR)%" "%REQ(USER-AGENT)%" "%REQ(X-B3-TRACEID?TRACEPARENT)%" "#,
    r#""%REQ(X-REQUEST-ID)%" "%REQ(:AUTHORITY)%" "%KUMA_SOURCE_SERVICE%" "#,
    r#""%KUMA_DESTINATION_SERVICE%" "%KUMA_SOURCE_ADDRESS_WITHOUT_PORT%" "%UPSTREAM_HOST%""#,
);
const TCP_FORMAT: &str = "[%START_TIME%] %RESPONSE_FLAGS% %KUMA_MESH% \
    %KUMA_SOURCE_ADDRESS_WITHOUT_PORT%(%KUMA_SOURCE_SERVICE%)->%UPSTREAM_HOST%\
    (%KUMA_DESTINATION_SERVICE%) took %DURATION%ms, sent %BYTES_SENT% bytes, received: \
    %BYTES_RECEIVED% bytes";
/// Limits for an OpenTelemetry body.
const MAX_BODY_DEPTH: usize = 4;
const MAX_BODY_BYTES: usize = 16 << 10;

/// Where to log. In `to`, the winning policy's backends replace the others. In `from` and `rules`,
/// every item logs on its own.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshAccessLog {
    /// The backends. An empty list turns logging off.
    #[schemars(length(max = 8))]
    backends: Vec<Backend>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Backend {
    /// The type of the backend. The field of the same name configures it.
    r#type: BackendType,
    /// Sends lines to a TCP collector. Lines are dropped, and counted, while it is unreachable.
    tcp: Option<Tcp>,
    /// Appends lines to a file on the proxy's host. The file is not rotated.
    file: Option<File>,
    /// Sends records to an OpenTelemetry collector.
    open_telemetry: Option<OpenTelemetry>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum BackendType {
    Tcp,
    File,
    OpenTelemetry,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Tcp {
    /// The format of a line. Defaults to Kuma's plain format for the protocol.
    format: Option<Format>,
    /// The collector's `HOST:PORT`.
    #[schemars(extend("format" = "host-port", "examples" = ["logs.example.com:5140"]))]
    address: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct File {
    /// The format of a line. Defaults to Kuma's plain format for the protocol.
    format: Option<Format>,
    /// The absolute path. Its directory must exist and be writable by the proxy.
    #[schemars(extend("format" = "file-path", "examples" = ["/dev/stdout"]))]
    path: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Format {
    /// The type of the format. The field of the same name defines it.
    r#type: FormatType,
    /// Text with Envoy's operators, such as `%RESPONSE_CODE%`, and the `%KUMA_…%` placeholders.
    #[schemars(length(min = 1), extend("format" = "log-format"))]
    plain: Option<String>,
    /// The fields of a JSON object.
    #[schemars(length(min = 1, max = 128))]
    json: Option<Vec<Entry>>,
    /// Omits values that are unknown, instead of writing `-` or null.
    #[serde(default)]
    omit_empty_values: bool,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum FormatType {
    Plain,
    Json,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Entry {
    /// The name of the field.
    #[schemars(length(min = 1, max = 256), extend("examples" = ["status"]))]
    key: String,
    /// Text with Envoy's operators and the `%KUMA_…%` placeholders.
    #[schemars(length(min = 1), extend("format" = "log-format", "examples" = ["%RESPONSE_CODE%"]))]
    value: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct OpenTelemetry {
    /// The attributes of each record.
    #[serde(default)]
    #[schemars(length(max = 128))]
    attributes: Vec<Entry>,
    /// The body of each record: text with operators, or an OpenTelemetry AnyValue that consists of
    /// `stringValue`, `kvlistValue` and `arrayValue`. Defaults to Kuma's plain format.
    #[schemars(extend("x-names" = "log-format", "examples" = ["%RESPONSE_CODE%"]))]
    body: Option<Value>,
    #[serde(flatten)]
    collector: CollectorRef,
}

impl Conf for MeshAccessLog {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        for (at, Backend { r#type, tcp, file, open_telemetry }) in
            at.each("backends", &self.backends)
        {
            at.union(&[
                ("tcp", *r#type == BackendType::Tcp, tcp.is_some()),
                ("file", *r#type == BackendType::File, file.is_some()),
                ("openTelemetry", *r#type == BackendType::OpenTelemetry, open_telemetry.is_some()),
            ]);
            for (name, format) in [
                ("tcp.format", tcp.as_ref().and_then(|tcp| tcp.format.as_ref())),
                ("file.format", file.as_ref().and_then(|file| file.format.as_ref())),
            ] {
                let (at, Some(format)) = (at.field(name), format) else { continue };
                at.union(&[
                    ("plain", format.r#type == FormatType::Plain, format.plain.is_some()),
                    ("json", format.r#type == FormatType::Json, format.json.is_some()),
                ]);
                validate_keys(format.json.as_deref().unwrap_or_default(), "json", &at);
            }
            let (at, Some(conf)) = (at.field("openTelemetry"), open_telemetry) else { continue };
            conf.collector.validate(&at);
            validate_keys(&conf.attributes, "attributes", &at);
            if let Some(body) = &conf.body {
                at.ensure(
                    body.to_string().len() <= MAX_BODY_BYTES,
                    "body",
                    "is larger than 16 KiB",
                );
                any_value(body, 0)
                    .err()
                    .into_iter()
                    .for_each(|reason| at.field("body").reject(reason));
            }
        }
    }
}

fn validate_keys(entries: &[Entry], name: &str, at: &Field<'_>) {
    for (at, (index, entry)) in at.each(name, entries.iter().enumerate()) {
        let is_first = entries[..index].iter().all(|other| other.key != entry.key);
        at.ensure(is_first, "key", "is already used by another entry");
    }
}

/// Converts an OpenTelemetry AnyValue, or plain text.
fn any_value(value: &Value, depth: usize) -> Result<LogValue, String> {
    let only = value.as_object().filter(|fields| fields.len() == 1).and_then(|f| f.iter().next());
    let values =
        |list: &Value| list["values"].as_array().cloned().filter(|_| depth < MAX_BODY_DEPTH);
    let invalid = || {
        format!(
            "must be text, or one of stringValue, kvlistValue.values and arrayValue.values, nested \
             at most {MAX_BODY_DEPTH} levels deep"
        )
    };
    match (value, only.map(|(name, inner)| (name.as_str(), inner))) {
        (Value::String(text), _) | (_, Some(("stringValue", Value::String(text)))) => {
            log_format::check(text).map(|()| LogValue::Text(text.clone()))
        }
        (_, Some(("arrayValue", list))) => {
            let values = values(list).ok_or_else(invalid)?;
            values
                .iter()
                .map(|value| any_value(value, depth + 1))
                .collect::<Result<_, _>>()
                .map(LogValue::List)
        }
        (_, Some(("kvlistValue", list))) => {
            let entry = |entry: &Value| {
                let key = entry["key"].as_str().ok_or_else(invalid)?;
                Ok((key.to_owned(), any_value(&entry["value"], depth + 1)?))
            };
            values(list)
                .ok_or_else(invalid)?
                .iter()
                .map(entry)
                .collect::<Result<_, _>>()
                .map(LogValue::Map)
        }
        _ => Err(invalid()),
    }
}

fn entries(entries: &[Entry]) -> Vec<(String, LogValue)> {
    entries.iter().map(|entry| (entry.key.clone(), LogValue::Text(entry.value.clone()))).collect()
}

/// Returns a plain format, or the protocol's default for empty text.
pub(super) fn plain(text: &str, protocol: Protocol) -> LogFormat {
    let default = if protocol.is_http() { HTTP_FORMAT } else { TCP_FORMAT };
    let text = if text.is_empty() { default } else { text.strip_suffix('\n').unwrap_or(text) };
    LogFormat { value: LogValue::Text(text.to_owned()), omit_empty_values: false }
}

impl Backend {
    fn to_sink(&self, cx: &mut Apply<'_>) -> Option<LogSink> {
        let protocol = cx.protocol;
        let format = |format: &Option<Format>| {
            let Some(Format { plain: text, json, omit_empty_values, .. }) = format else {
                return plain("", protocol);
            };
            let value = match json {
                Some(fields) => LogValue::Map(entries(fields)),
                None => plain(text.as_deref().unwrap_or_default(), protocol).value,
            };
            LogFormat { value, omit_empty_values: *omit_empty_values }
        };
        match self {
            Self { file: Some(file), .. } => {
                Some(LogSink::File(file.path.clone(), format(&file.format)))
            }
            Self { tcp: Some(tcp), .. } => {
                Some(LogSink::Tcp(tcp.address.clone(), format(&tcp.format)))
            }
            Self { open_telemetry, .. } => {
                let conf = open_telemetry.as_ref()?;
                let collector = conf.collector.resolve(cx)?;
                let body = conf.body.as_ref().and_then(|body| any_value(body, 0).ok());
                let body = body.unwrap_or_else(|| plain("", protocol).value);
                let attributes = entries(&conf.attributes);
                Some(LogSink::OpenTelemetry { collector, body, attributes })
            }
        }
    }
}

impl MeshAccessLog {
    fn to_plan(&self, cx: &mut Apply<'_>) -> Vec<AccessLog> {
        let sinks = self.backends.iter().filter_map(|backend| backend.to_sink(cx));
        sinks.map(|sink| AccessLog { sink, filter: LogFilter::All }).collect()
    }
}

impl PolicyType for MeshAccessLog {
    const NAME: &'static str = "MeshAccessLog";
    const ABOUT: &'static str = "Logs each HTTP request, or each TCP connection when it closes.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: Some(Section::new::<Self>(ANY_DESTINATION)),
        from: Some(Section::new::<Self>(&[TargetKind::Mesh])),
        rules: Some(Section::new::<Self>(&[]).with_matches()),
    };
    const INBOUND_IS_ADDITIVE: bool = true;

    type Outbound = Self;
    type Inbound = Self;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        plan.logs = conf.to_plan(cx);
        Ok(())
    }

    fn route(conf: &Self, cx: &mut Apply<'_>, route: &mut RoutePlan) -> Applied {
        route.logs = cx.route.is_targeted.then(|| conf.to_plan(cx));
        Ok(())
    }

    fn inbound(
        conf: &Self,
        client: &Client,
        cx: &mut Apply<'_>,
        plan: &mut InboundPlan,
    ) -> Applied {
        for AccessLog { sink, .. } in conf.to_plan(cx) {
            // A call that meets several matches is written to a sink once.
            let index = plan.logs.iter().position(|log| log.sink == sink).unwrap_or_else(|| {
                plan.logs.push(AccessLog { sink, filter: LogFilter::Clients(Vec::new()) });
                plan.logs.len() - 1
            });
            match (&mut plan.logs[index].filter, client) {
                (filter, Client::Any) => *filter = LogFilter::All,
                (LogFilter::Clients(clients), _) => clients.push(client.clone()),
                _ => {}
            }
        }
        Ok(())
    }
}
