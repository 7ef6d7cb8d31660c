//! MeshTrace: distributed tracing.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;

use super::collector::CollectorRef;
use super::{PROXIES, Unused};
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{Collector, CollectorProtocol, ProxySettings, SpanTag, Tracer, Tracing};
use crate::schema::formats::{self, Percent};
use crate::violation::Field;

pub(super) const ALL_REQUESTS: u32 = 1_000_000;

/// The collector, and which requests are traced.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshTrace {
    /// The collector. An empty list turns tracing off.
    #[schemars(length(max = 1))]
    backends: Vec<Backend>,
    /// The percentages of requests that are traced.
    #[serde(default)]
    sampling: Sampling,
    /// Tags of each span, besides kuma.mesh, kuma.zone and kuma.workload.
    #[schemars(length(max = 64))]
    tags: Option<Vec<Tag>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Backend {
    /// The type of the collector. The field of the same name configures it.
    r#type: BackendType,
    /// A collector with Zipkin's API, such as Jaeger. Proxies propagate B3 headers.
    zipkin: Option<Zipkin>,
    /// A Datadog agent.
    datadog: Option<Datadog>,
    /// An OpenTelemetry collector. Proxies propagate the traceparent header.
    open_telemetry: Option<CollectorRef>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum BackendType {
    Zipkin,
    Datadog,
    OpenTelemetry,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Zipkin {
    /// The URL that receives spans.
    #[schemars(extend("format" = "url", "examples" = ["http://zipkin.example.com:9411/api/v2/spans"]))]
    url: String,
    /// Whether trace IDs have 128 bits instead of 64.
    #[serde(rename = "traceId128bit")]
    long_ids: Option<bool>,
    /// The encoding. Defaults to httpJson.
    api_version: Option<Encoding>,
    /// Whether a client and its server share a span. Defaults to true.
    shared_span_context: Option<bool>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
enum Encoding {
    HttpJson,
    HttpProto,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Datadog {
    /// The agent's URL, without a path.
    #[schemars(extend("format" = "url", "examples" = ["http://datadog.example.com:8126"]))]
    url: String,
    /// Whether to report SERVICE_INBOUND and SERVICE_OUTBOUND_DESTINATION as separate services.
    #[serde(default)]
    split_service: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
struct Sampling {
    /// The upper bound after the other two. Defaults to 100.
    overall: Option<Percent>,
    /// Of the requests with the header x-client-trace-id. Defaults to 100.
    client: Option<Percent>,
    /// Of the requests that are not part of a trace yet. Defaults to 100.
    random: Option<Percent>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Tag {
    /// The name of the tag.
    #[schemars(length(min = 1, max = 256), extend("examples" = ["team"]))]
    name: String,
    /// A fixed value.
    #[schemars(length(min = 1))]
    literal: Option<String>,
    /// Takes the value from a request header.
    header: Option<HeaderTag>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct HeaderTag {
    /// The header's name.
    #[schemars(extend("format" = "token", "examples" = ["x-version"]))]
    name: String,
    /// The value if the header is absent. Without one, the tag is omitted.
    #[serde(default)]
    default: String,
}

impl Conf for MeshTrace {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        for (at, Backend { r#type, zipkin, datadog, open_telemetry }) in
            at.each("backends", &self.backends)
        {
            at.union(&[
                ("zipkin", *r#type == BackendType::Zipkin, zipkin.is_some()),
                ("datadog", *r#type == BackendType::Datadog, datadog.is_some()),
                ("openTelemetry", *r#type == BackendType::OpenTelemetry, open_telemetry.is_some()),
            ]);
            let agent = datadog.as_ref().and_then(|conf| collector(&conf.url));
            at.ensure(
                agent.is_none_or(|it| it.path.is_empty()),
                "datadog.url",
                "must not have a path",
            );
            open_telemetry.iter().for_each(|conf| conf.validate(&at.field("openTelemetry")));
        }
        for (at, tag) in at.each("tags", self.tags.iter().flatten()) {
            at.ensure(
                tag.literal.is_some() != tag.header.is_some(),
                "",
                "must have exactly one of literal and header",
            );
        }
    }
}

pub(super) fn collector(url: &str) -> Option<Collector> {
    let (is_https, host, port, path) = formats::url(url)?;
    let protocol = if is_https { CollectorProtocol::Https } else { CollectorProtocol::Http };
    Some(Collector { host: host.to_owned(), port, protocol, path: path.to_owned() })
}

impl Zipkin {
    pub(super) fn to_plan(&self) -> Option<(Collector, Tracer)> {
        let tracer = Tracer::Zipkin {
            is_proto: self.api_version == Some(Encoding::HttpProto),
            has_long_ids: self.long_ids == Some(true),
            shares_spans: self.shared_span_context != Some(false),
        };
        Some((collector(&self.url)?, tracer))
    }
}

impl PolicyType for MeshTrace {
    const NAME: &'static str = "MeshTrace";
    const ABOUT: &'static str = "Reports a span for each HTTP request. Applications must copy the trace \
        headers from the requests that they receive to those that they send.";
    const SHAPE: Shape = Shape::Proxy { top: PROXIES, conf: Section::new::<Self>(&[]) };

    type Outbound = Self;
    type Inbound = Unused;

    fn proxy(conf: &Self, cx: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        let backend = conf.backends.first().and_then(|backend| match backend {
            Backend { zipkin: Some(zipkin), .. } => zipkin.to_plan(),
            Backend { datadog: Some(Datadog { url, split_service }), .. } => {
                Some((collector(url)?, Tracer::Datadog { splits_service: *split_service }))
            }
            Backend { open_telemetry, .. } => {
                Some((open_telemetry.as_ref()?.resolve(cx)?, Tracer::OpenTelemetry))
            }
        });
        let Sampling { overall, client, random } = &conf.sampling;
        let sampling = [overall, client, random]
            .map(|it| it.as_ref().map_or(ALL_REQUESTS, Percent::per_million));
        let tags = conf.tags.iter().flatten().map(|Tag { name, literal, header }| SpanTag {
            name: name.clone(),
            header: header.as_ref().map(|header| header.name.clone()),
            value: header
                .as_ref()
                .map(|header| &header.default)
                .or(literal.as_ref())
                .cloned()
                .unwrap_or_default(),
        });
        settings.tracing = backend.map(|(collector, tracer)| {
            Arc::new(Tracing { collector, tracer, sampling, tags: tags.collect() })
        });
        Ok(())
    }
}
