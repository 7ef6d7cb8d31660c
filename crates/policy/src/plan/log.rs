//! Access logs.

use super::{Client, Collector};
use crate::capability::{format_accesses_host, is_host_file};
use crate::schema::log_format;

/// An access log of an inbound or outbound.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct AccessLog {
    pub sink: LogSink,
    pub filter: LogFilter,
}

/// Where entries go, and in which format.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LogSink {
    /// A path on the proxy's host.
    File(String, LogFormat),
    /// The `HOST:PORT` of a collector, to which the agent forwards lines.
    Tcp(String, LogFormat),
    OpenTelemetry {
        collector: Collector,
        body: LogValue,
        attributes: Vec<(String, LogValue)>,
    },
}

/// The format of a line.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LogFormat {
    /// Text without the final newline, or the fields of a JSON object.
    pub value: LogValue,
    pub omit_empty_values: bool,
}

/// Text in Envoy's access log format, or a structure of such text.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LogValue {
    Text(String),
    Map(Vec<(String, Self)>),
    List(Vec<Self>),
}

/// The traffic that is logged.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum LogFilter {
    All,
    /// Requests on the routes with these names.
    Routes(Vec<String>),
    /// Requests on any other route.
    OtherRoutes(Vec<String>),
    /// Traffic from any of these clients.
    Clients(Vec<Client>),
}

/// The values of the `%KUMA_…%` placeholders at one inbound or outbound.
#[derive(Debug, Clone, Copy)]
pub struct LogSource<'a> {
    pub mesh: &'a str,
    pub zone: &'a str,
    /// The proxy's `kuma.io/workload` label, or else its name.
    pub workload: &'a str,
    pub destination_service: &'a str,
    /// The proxy's own service and address for an outbound, and `None` for an inbound.
    pub caller: Option<(&'a str, &'a str)>,
}

impl LogSource<'_> {
    fn value(&self, placeholder: &str) -> Option<String> {
        let text = match (placeholder.strip_prefix("KUMA_")?, self.caller) {
            ("MESH", _) => self.mesh,
            ("ZONE", _) => self.zone,
            ("WORKLOAD", _) => self.workload,
            ("DESTINATION_SERVICE", _) => self.destination_service,
            ("TRAFFIC_DIRECTION", Some(_)) => "OUTBOUND",
            ("TRAFFIC_DIRECTION", None) => "INBOUND",
            ("SOURCE_SERVICE", Some((service, _))) => service,
            ("SOURCE_SERVICE", None) => "unknown",
            ("SOURCE_ADDRESS", Some((_, address))) => return Some(format!("{address}:0")),
            ("SOURCE_ADDRESS", None) => return Some("%DOWNSTREAM_REMOTE_ADDRESS%".to_owned()),
            (_, Some((_, address))) => address,
            (_, None) => return Some("%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%".to_owned()),
        };
        Some(text.replace('%', "%%"))
    }
}

impl AccessLog {
    /// Returns the log with its placeholders replaced.
    pub fn resolve(&self, source: &LogSource<'_>) -> Self {
        let mut log = self.clone();
        log.sink.for_each_text(&mut |text| {
            higuma_meter::checkpoint();
            let Ok((operators, rest)) = log_format::parse(text) else { return };
            let mut resolved = String::with_capacity(text.len());
            for (literal, operator) in operators {
                resolved.push_str(literal);
                resolved.push_str(source.value(operator.name).as_deref().unwrap_or(operator.text));
            }
            *text = resolved + rest;
        });
        log
    }
}

impl LogSink {
    /// Returns whether the log writes a file of its proxy's host, or reads the proxy's environment.
    pub fn accesses_host(&self) -> bool {
        let mut found = matches!(self, Self::File(path, _) if is_host_file(path));
        self.clone().for_each_text(&mut |text| found |= format_accesses_host(text));
        found
    }

    fn for_each_text(&mut self, visit: &mut impl FnMut(&mut String)) {
        match self {
            Self::File(_, format) | Self::Tcp(_, format) => format.value.for_each_text(visit),
            Self::OpenTelemetry { body, attributes, .. } => {
                body.for_each_text(visit);
                attributes.iter_mut().for_each(|(_, value)| value.for_each_text(visit));
            }
        }
    }
}

impl LogValue {
    fn for_each_text(&mut self, visit: &mut impl FnMut(&mut String)) {
        match self {
            Self::Text(text) => visit(text),
            Self::Map(entries) => {
                entries.iter_mut().for_each(|(_, value)| value.for_each_text(visit))
            }
            Self::List(values) => values.iter_mut().for_each(|value| value.for_each_text(visit)),
        }
    }
}
