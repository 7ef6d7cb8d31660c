//! TrafficLog: logs outbound traffic to one of the backends in the Mesh's `logging`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::destination::Protocol;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::{Unused, access_log};
use crate::plan::{AccessLog, LogFilter, LogSink, OutboundPlan};
use crate::schema::{formats, log_format};
use crate::violation::{Field, Violation};

/// The `logging` section of a Mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Logging {
    pub default_backend: String,
    pub backends: Vec<LoggingBackend>,
}

/// A named backend in [`Logging`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct LoggingBackend {
    pub name: String,
    /// Empty for the default format.
    pub format: String,
    /// `file` or `tcp`.
    pub r#type: String,
    /// `path` for a file, and `address` for TCP.
    pub conf: Value,
}

impl LoggingBackend {
    /// Converts the backend for traffic with this protocol.
    ///
    /// # Errors
    /// Returns all violations, with paths relative to the backend.
    pub fn to_sink(&self, protocol: Protocol) -> Result<LogSink, Vec<Violation>> {
        let is_tcp = self.r#type == "tcp";
        let name = if is_tcp { "address" } else { "path" };
        let (target, format) = (self.conf[name].as_str().unwrap_or_default(), &self.format);
        let checked = match is_tcp {
            true => {
                formats::host_port(target, None).map(drop).ok_or_else(|| "must be HOST:PORT".into())
            }
            false => formats::file_path(target),
        };
        let errors =
            [(format!("conf.{name}"), checked), ("format".into(), log_format::check(format))];
        let errors =
            errors.into_iter().filter_map(|(at, result)| Some(Violation::new(at, result.err()?)));
        let (errors, format): (Vec<_>, _) = (errors.collect(), access_log::plain(format, protocol));
        match (errors.is_empty(), is_tcp) {
            (false, _) => Err(errors),
            (true, true) => Ok(LogSink::Tcp(target.to_owned(), format)),
            (true, false) => Ok(LogSink::File(target.to_owned(), format)),
        }
    }
}

/// Where to log.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct TrafficLog {
    /// The name of a backend in the Mesh's `logging`. Defaults to its `defaultBackend`.
    #[serde(default)]
    backend: String,
}

impl Conf for TrafficLog {
    fn validate(&self, _: Usage, _: &Field<'_>) {}
}

impl PolicyType for TrafficLog {
    const NAME: &'static str = "TrafficLog";
    const ABOUT: &'static str = "Logs outbound traffic to a backend in the Mesh's `logging`. Only the \
        most specific one applies, and none where a MeshAccessLog does.";
    const SHAPE: Shape = Shape::Legacy { conf: Some(Section::new::<Self>(&[])) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshAccessLog"];

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        let logging = cx.cx.mesh.logging.as_ref().ok_or("the Mesh has no logging backends")?;
        let name = if conf.backend.is_empty() { &logging.default_backend } else { &conf.backend };
        let backend = logging.backends.iter().find(|backend| backend.name == *name);
        let backend = backend.ok_or_else(|| match name.is_empty() {
            true => "set conf.backend, or logging.defaultBackend in the Mesh".to_owned(),
            false => format!("the Mesh has no logging backend {name:?}"),
        })?;
        let sink = backend.to_sink(cx.protocol);
        let sink = sink.map_err(|errors| format!("logging backend {name:?}: {}", errors[0]))?;
        plan.logs = vec![AccessLog { sink, filter: LogFilter::All }];
        Ok(())
    }
}
