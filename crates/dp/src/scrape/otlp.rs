//! Export of Prometheus text to an OpenTelemetry collector, through a listener of Envoy.
//!
//! The messages are those of `opentelemetry/proto/metrics/v1/metrics.proto`, with the fields in use.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use higuma_serve::axum::body::{Body, to_bytes};
use prost::Message;
use regex::Regex;
use serde::Deserialize;
use tokio::net::TcpStream;

use crate::call;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TEXT_BYTES: usize = 64 << 20;
/// Collectors accept 4 MiB per request.
const MAX_REQUEST_BYTES: usize = 2 << 20;
const METHOD: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";
const CUMULATIVE: i32 = 2;

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Export {
    address: SocketAddr,
    grpc: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(message, repeated, tag = 1)]
    resources: Vec<ResourceMetrics>,
}

#[derive(Clone, PartialEq, Message)]
struct ResourceMetrics {
    #[prost(message, optional, tag = 1)]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = 2)]
    scopes: Vec<Scope>,
}

#[derive(Clone, PartialEq, Message)]
struct Resource {
    #[prost(message, repeated, tag = 1)]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message)]
struct Attribute {
    #[prost(string, tag = 1)]
    key: String,
    /// An `AnyValue` with a string is encoded like a wrapped string.
    #[prost(message, optional, tag = 2)]
    value: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Scope {
    #[prost(message, repeated, tag = 2)]
    metrics: Vec<Metric>,
}

#[derive(Clone, PartialEq, Message)]
struct Metric {
    #[prost(string, tag = 1)]
    name: String,
    #[prost(message, optional, tag = 5)]
    gauge: Option<Numbers>,
    #[prost(message, optional, tag = 7)]
    sum: Option<Numbers>,
    #[prost(message, optional, tag = 9)]
    histogram: Option<Histogram>,
}

#[derive(Clone, PartialEq, Message)]
struct Numbers {
    #[prost(message, repeated, tag = 1)]
    points: Vec<Number>,
    #[prost(int32, tag = 2)]
    temporality: i32,
    #[prost(bool, tag = 3)]
    is_monotonic: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Number {
    #[prost(fixed64, tag = 2)]
    start: u64,
    #[prost(fixed64, tag = 3)]
    time: u64,
    #[prost(double, optional, tag = 4)]
    value: Option<f64>,
    #[prost(message, repeated, tag = 7)]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message)]
struct Histogram {
    #[prost(message, repeated, tag = 1)]
    points: Vec<Buckets>,
    #[prost(int32, tag = 2)]
    temporality: i32,
}

#[derive(Clone, PartialEq, Message)]
struct Buckets {
    #[prost(fixed64, tag = 2)]
    start: u64,
    #[prost(fixed64, tag = 3)]
    time: u64,
    #[prost(fixed64, tag = 4)]
    count: u64,
    #[prost(double, optional, tag = 5)]
    sum: Option<f64>,
    #[prost(fixed64, repeated, tag = 6)]
    counts: Vec<u64>,
    #[prost(double, repeated, tag = 7)]
    bounds: Vec<f64>,
    #[prost(message, repeated, tag = 9)]
    attributes: Vec<Attribute>,
}

fn attribute(key: &str, value: &str) -> Attribute {
    Attribute { key: key.to_owned(), value: Some(value.to_owned()) }
}

/// Parses a valid sample into its name, labels and value.
fn sample(line: &str) -> Option<(&str, Vec<Attribute>, f64)> {
    static LABEL: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"(\w+)\s*=\s*"((?:[^"\\]|\\.)*)""#).expect("invariant: the regex is valid")
    });
    let name = line.split(['{', ' ', '\t']).next().filter(|_| !line.starts_with('#'))?;
    let (labels, value) =
        line[name.len()..].rsplit_once('}').unwrap_or_else(|| ("", &line[name.len()..]));
    let unescape = |text: &str| {
        Vec::from_iter(
            text.split(r"\\").map(|part| part.replace(r"\n", "\n").replace("\\\"", "\"")),
        )
        .join(r"\")
    };
    let labels =
        LABEL.captures_iter(labels).map(|label| attribute(&label[1], &unescape(&label[2])));
    Some((name, labels.collect(), value.split_whitespace().next()?.parse().ok()?))
}

/// Adds a sample of a histogram. Its buckets are adjacent and ascending, and count all lower ones too.
fn add_to_histogram(points: &mut Vec<Buckets>, suffix: &str, mut point: Number) {
    let bound =
        point.attributes.iter().position(|it| it.key == "le").map(|at| point.attributes.remove(at));
    let (Number { start, time, attributes, .. }, value) =
        (point.clone(), point.value.unwrap_or_default());
    if points.last().is_none_or(|last| last.attributes != attributes) {
        points.push(Buckets { start, time, attributes, ..Buckets::default() });
    }
    let Some(last) = points.last_mut() else { return };
    match (suffix, bound.and_then(|it| it.value?.parse::<f64>().ok())) {
        ("_bucket", Some(bound)) => {
            last.counts.push((value as u64).saturating_sub(last.count));
            last.count = last.count.max(value as u64);
            last.bounds.extend(bound.is_finite().then_some(bound));
        }
        ("_sum", _) => last.sum = Some(value),
        _ => {}
    }
}

/// Converts counters and histograms to their cumulative types, and everything else to gauges.
fn convert(text: &str, start: u64, time: u64) -> Vec<Metric> {
    let (mut metrics, mut family) = (Vec::<Metric>::new(), ("", ""));
    for line in text.lines() {
        family =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')).unwrap_or(family);
        let Some((name, attributes, value)) = sample(line) else { continue };
        let (suffix, kind) =
            name.strip_prefix(family.0).map_or(("", ""), |suffix| (suffix, family.1));
        let name = if kind == "histogram" { family.0 } else { name };
        if metrics.last().is_none_or(|last| last.name != name) {
            metrics.push(Metric { name: name.to_owned(), ..Metric::default() });
        }
        let (Some(metric), value) = (metrics.last_mut(), Some(value)) else { continue };
        let point = Number { start, time, value, attributes };
        match kind {
            "histogram" => {
                let new = || Histogram { points: Vec::new(), temporality: CUMULATIVE };
                add_to_histogram(
                    &mut metric.histogram.get_or_insert_with(new).points,
                    suffix,
                    point,
                );
            }
            "counter" => {
                let new =
                    || Numbers { points: Vec::new(), temporality: CUMULATIVE, is_monotonic: true };
                metric.sum.get_or_insert_with(new).points.push(point);
            }
            _ => metric.gauge.get_or_insert_default().points.push(point),
        }
    }
    metrics
}

fn now() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos())
        .unwrap_or(u64::MAX)
}

pub(super) struct Exporter {
    /// In Unix nanoseconds.
    started: u64,
    is_failing: AtomicBool,
}

impl Exporter {
    pub(super) fn new() -> Self {
        Self { started: now(), is_failing: AtomicBool::new(false) }
    }

    /// Sends metrics, with `labels` as the attributes of their resource. Logs the start of an outage.
    pub(super) async fn export(
        &self,
        to: &Export,
        text: Body,
        labels: &BTreeMap<String, String>,
    ) -> Result<()> {
        let result = async {
            ensure!(to.address.ip().is_loopback(), "the address is not Envoy's");
            let text = to_bytes(text, MAX_TEXT_BYTES).await?;
            let service = labels.get("service").map(|name| attribute("service.name", name));
            let attributes =
                labels.iter().map(|(key, value)| attribute(key, value)).chain(service).collect();
            let resource = Some(Resource { attributes });
            let mut rest = convert(&String::from_utf8_lossy(&text), self.started, now());
            while !rest.is_empty() {
                let mut bytes = 0;
                let fitting = rest.iter().take_while(|metric| {
                    bytes += metric.encoded_len();
                    bytes <= MAX_REQUEST_BYTES
                });
                let scopes =
                    vec![Scope { metrics: rest.drain(..fitting.count().max(1)).collect() }];
                send(
                    to,
                    &Request {
                        resources: vec![ResourceMetrics { resource: resource.clone(), scopes }],
                    },
                )
                .await?;
            }
            Ok(())
        }
        .await;
        if let (false, Err(error)) =
            (self.is_failing.swap(result.is_err(), Ordering::Relaxed), &result)
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to export metrics; retrying at each interval"
            );
        }
        result
    }
}

async fn send(Export { address, grpc }: &Export, request: &Request) -> Result<()> {
    let (path, content_type) =
        if *grpc { (METHOD, call::GRPC) } else { ("/", "application/x-protobuf") };
    let post = async {
        call::post_http2(
            TcpStream::connect(address).await?,
            path,
            (content_type, request.encode_to_vec()),
        )
        .await
    };
    let response = tokio::time::timeout(TIMEOUT, post).await??;
    ensure!(response.status().is_success(), "status {}", response.status());
    // A failed call has its status in the headers.
    let status = response.headers().get("grpc-status");
    ensure!(status.is_none_or(|status| status == "0"), "gRPC status {status:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_each_type() {
        let text = "# TYPE a counter\na{x=\"q\\\"}\"} 2\n# TYPE h histogram\nh_bucket{le=\"1\"} 2\nh_bucket{le=\"+Inf\"} 5\n\
            h_sum{} 9\nh_count{} 5\nplain 7 1700000000\n";
        let [counter, histogram, gauge] = &convert(text, 1, 2)[..] else {
            panic!("expected three metrics")
        };
        assert_eq!(counter.sum.as_ref().unwrap().points[0].attributes, [attribute("x", "q\"}")]);
        let point = &histogram.histogram.as_ref().unwrap().points[0];
        assert_eq!(
            (&point.counts[..], &point.bounds[..], point.count, point.sum),
            (&[2, 3][..], &[1.0][..], 5, Some(9.0))
        );
        assert_eq!(gauge.gauge.as_ref().unwrap().points[0].value, Some(7.0));
    }
}
