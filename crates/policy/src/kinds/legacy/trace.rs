//! TrafficTrace: traces requests to one of the backends in the Mesh's `tracing`.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::trace::{ALL_REQUESTS, Zipkin, collector};
use crate::plan::{ProxySettings, Tracer, Tracing};
use crate::schema::formats;
use crate::violation::{Field, Violation};

/// The `tracing` section of a Mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MeshTracing {
    pub default_backend: String,
    pub backends: Vec<TracingBackend>,
}

/// A named backend in [`MeshTracing`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct TracingBackend {
    pub name: String,
    /// A percentage, or null for all requests.
    pub sampling: Value,
    /// `zipkin` or `datadog`.
    pub r#type: String,
    pub conf: Value,
}

impl TracingBackend {
    /// Converts the backend.
    ///
    /// # Errors
    /// Returns the first violation, with a path relative to the backend.
    pub fn to_plan(&self) -> Result<Tracing, Violation> {
        let percent = if self.sampling.is_null() { Some(100.0) } else { self.sampling.as_f64() };
        let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
        let percent = percent.ok_or_else(|| Violation::new("sampling", "must be from 0 to 100"))?;
        let (collector, tracer) = if self.r#type == "zipkin" {
            let conf = Zipkin::deserialize(&self.conf)
                .map_err(|error| Violation::new("conf", error.to_string()))?;
            conf.to_plan().ok_or_else(|| {
                Violation::new("conf.url", "must be an http or https URL without a query")
            })?
        } else {
            let (host, port) =
                (self.conf["address"].as_str().unwrap_or_default(), &self.conf["port"]);
            let url = if host.parse::<Ipv6Addr>().is_ok() {
                Some(format!("http://[{host}]:{port}"))
            } else {
                let is_host = formats::is_hostname(host) || host.parse::<Ipv4Addr>().is_ok();
                is_host.then(|| format!("http://{host}:{port}"))
            };
            let agent = url
                .filter(|_| port.is_number())
                .and_then(|url| collector(&url))
                .ok_or_else(|| Violation::new("conf", "must have an address and a port"))?;
            (agent, Tracer::Datadog { splits_service: self.conf["splitService"] == true })
        };
        let sampling = [formats::per_million(percent), ALL_REQUESTS, ALL_REQUESTS];
        Ok(Tracing { collector, tracer, sampling, tags: Vec::new() })
    }
}

/// Where to send spans.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct TrafficTrace {
    /// The name of a backend in the Mesh's `tracing`. Defaults to its `defaultBackend`.
    #[serde(default)]
    backend: String,
}

impl Conf for TrafficTrace {
    fn validate(&self, _: Usage, _: &Field<'_>) {}
}

impl PolicyType for TrafficTrace {
    const NAME: &'static str = "TrafficTrace";
    const ABOUT: &'static str = "Traces HTTP requests to a backend in the Mesh's `tracing`. Only the most \
        specific one applies, and none where a MeshTrace does.";
    const SHAPE: Shape = Shape::LegacyProxy { conf: Section::new::<Self>(&[]) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshTrace"];

    type Outbound = Self;
    type Inbound = Unused;

    fn proxy(conf: &Self, cx: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        let tracing = cx.cx.mesh.tracing.as_ref().ok_or("the Mesh has no tracing backends")?;
        let name = if conf.backend.is_empty() { &tracing.default_backend } else { &conf.backend };
        let backend = tracing.backends.iter().find(|backend| backend.name == *name);
        let backend = backend.ok_or_else(|| match name.is_empty() {
            true => "set conf.backend, or tracing.defaultBackend in the Mesh".to_owned(),
            false => format!("the Mesh has no tracing backend {name:?}"),
        })?;
        let tracing =
            backend.to_plan().map_err(|error| format!("tracing backend {name:?}: {error}"))?;
        settings.tracing = Some(Arc::new(tracing));
        Ok(())
    }
}
