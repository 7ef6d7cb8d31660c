//! MeshMetric: the metrics of proxies and applications.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::collector::CollectorRef;
use super::{PROXIES, Unused};
use crate::capability::DEFAULT_METRICS_PORT;
use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{MetricsSettings, PrometheusEndpoint, ProxySettings};
use crate::schema::regex;
use crate::violation::Field;

const DEFAULT_PATH: &str = "/metrics";
const DEFAULT_INTERVAL: Duration = Duration::from_secs(60);
/// The metrics of the profile Basic: traffic, errors, latency, saturation and the proxy's own state.
const BASIC: &str = "^envoy_(cluster_(upstream_(rq|cx)|membership|outlier_detection_ejections|health_check|\
    circuit_breakers|grpc)|http_(downstream_(rq|cx)|fault)|listener_downstream_cx|tcp_downstream_cx|\
    server_(live|uptime|memory|state)|control_plane_connected)|rbac|rate_limit";
/// The agent receives its settings in a header.
const MAX_SCRAPE_BYTES: usize = 2000;

/// What is collected, and who gets it.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshMetric {
    /// The selection of Envoy's metrics.
    #[serde(default)]
    sidecar: Sidecar,
    /// Applications whose Prometheus metrics are added to the proxy's.
    #[schemars(length(max = 16))]
    applications: Option<Vec<Application>>,
    /// Who gets the metrics. Without any, the proxy exposes none.
    #[schemars(length(max = 8))]
    backends: Option<Vec<Backend>>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Sidecar {
    /// Selects metrics by their Prometheus names.
    #[serde(default)]
    profiles: Profiles,
    /// Whether to include metrics that have never changed. Defaults to false.
    include_unused: Option<bool>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Profiles {
    /// The sets to start from, of which the widest counts. Defaults to Basic.
    #[serde(default)]
    append_profiles: Vec<Profile>,
    /// Metrics to leave out.
    #[schemars(length(max = 32))]
    exclude: Option<Vec<Selector>>,
    /// Metrics to add, even if they are excluded.
    #[schemars(length(max = 32))]
    include: Option<Vec<Selector>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Profile {
    /// Basic covers traffic, errors, latency and saturation, and all that the dashboards use.
    name: ProfileName,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
enum ProfileName {
    None,
    Basic,
    All,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Selector {
    /// How to compare.
    r#type: SelectorType,
    /// The text, or an RE2 pattern for any part of the name.
    #[schemars(length(min = 1, max = 256), extend("examples" = ["envoy_http"]))]
    r#match: String,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum SelectorType {
    Prefix,
    Regex,
    Exact,
    Contains,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Application {
    /// The value of the label higuma_application. Defaults to the port.
    #[schemars(length(max = 63))]
    name: Option<String>,
    /// An IP address. Defaults to the proxy's.
    #[schemars(extend("x-names" = "address"))]
    address: Option<String>,
    /// The application's port.
    #[schemars(range(min = 1), extend("x-names" = "local-port", "examples" = [8080]))]
    port: u16,
    /// Defaults to /metrics.
    #[schemars(extend("format" = "request-target"))]
    path: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Backend {
    /// The type of the backend. The field of the same name configures it.
    r#type: BackendType,
    /// An endpoint on the proxy's address for Prometheus to scrape.
    prometheus: Option<Prometheus>,
    /// An OpenTelemetry collector that the agent exports to.
    open_telemetry: Option<OpenTelemetry>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum BackendType {
    Prometheus,
    OpenTelemetry,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Prometheus {
    /// Names the scraper. Of several backends with the same value, the last applies.
    client_id: Option<String>,
    /// Defaults to 5670.
    #[schemars(range(min = 1), extend("x-names" = "metrics-port"))]
    port: Option<u16>,
    /// Defaults to /metrics.
    #[schemars(extend("format" = "url-path"))]
    path: Option<String>,
    /// The protection of the endpoint.
    #[serde(default)]
    tls: Tls,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
struct Tls {
    /// Disabled lets anyone scrape. ActiveMTLSBackend requires a certificate of the mesh.
    #[serde(default)]
    #[schemars(extend("x-unsupported-values" = {"ProvidedTLS": "Use ActiveMTLSBackend instead."}))]
    mode: TlsMode,
}

#[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
enum TlsMode {
    #[default]
    Disabled,
    #[serde(rename = "ActiveMTLSBackend")]
    Mesh,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct OpenTelemetry {
    #[serde(flatten)]
    collector: CollectorRef,
    /// The time between exports, at least 1s. Defaults to 1m.
    refresh_interval: Option<GoDuration>,
}

impl Conf for MeshMetric {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let (Profiles { include, exclude, .. }, profiles) =
            (&self.sidecar.profiles, at.field("sidecar.profiles"));
        for (at, selector) in profiles
            .each("include", include.iter().flatten())
            .chain(profiles.each("exclude", exclude.iter().flatten()))
        {
            regex::check(&selector.pattern())
                .unwrap_or_else(|reason| at.field("match").reject(reason));
        }
        for (at, application) in at.each("applications", self.applications.iter().flatten()) {
            let is_ip = application
                .address
                .as_ref()
                .is_none_or(|it| it.parse::<std::net::IpAddr>().is_ok());
            at.ensure(is_ip, "address", "must be an IP address");
        }
        for (at, Backend { r#type, prometheus, open_telemetry }) in
            at.each("backends", self.backends.iter().flatten())
        {
            at.union(&[
                ("prometheus", *r#type == BackendType::Prometheus, prometheus.is_some()),
                ("openTelemetry", *r#type == BackendType::OpenTelemetry, open_telemetry.is_some()),
            ]);
            let (at, Some(conf)) = (at.field("openTelemetry"), open_telemetry) else { continue };
            conf.collector.validate(&at);
            at.ensure(
                conf.refresh_interval.is_none_or(|it| it.0.as_secs() > 0),
                "refreshInterval",
                "must be at least 1s",
            );
        }
        self.scrape().err().into_iter().for_each(|reason| at.reject(reason));
    }
}

impl Selector {
    fn pattern(&self) -> String {
        let text = regex_syntax::escape(&self.r#match);
        match self.r#type {
            SelectorType::Prefix => format!("^{text}"),
            SelectorType::Regex => self.r#match.clone(),
            SelectorType::Exact => format!("^{text}$"),
            SelectorType::Contains => text,
        }
    }
}

impl MeshMetric {
    fn scrape(&self) -> Result<Value, String> {
        let Profiles { append_profiles, exclude, include } = &self.sidecar.profiles;
        let profile = match append_profiles.iter().map(|profile| profile.name).max() {
            Some(ProfileName::None) => "^$",
            None | Some(ProfileName::Basic) => BASIC,
            Some(ProfileName::All) => "",
        };
        let patterns = |all: &Option<Vec<Selector>>| {
            all.iter().flatten().map(Selector::pattern).collect::<Value>()
        };
        let applications = self.applications.iter().flatten().map(|Application { name, address, port, path }| {
            let (name, path) = (name.clone().unwrap_or_else(|| port.to_string()), path.as_deref());
            json!({"name": name, "address": address, "port": port, "path": path.unwrap_or(DEFAULT_PATH)})
        });
        let scrape = json!({
            "usedOnly": self.sidecar.include_unused != Some(true),
            "applications": applications.collect::<Value>(),
            "names": {"profile": profile, "include": patterns(include), "exclude": patterns(exclude)},
        });
        let is_small = scrape.to_string().len() <= MAX_SCRAPE_BYTES + BASIC.len();
        is_small
            .then_some(scrape)
            .ok_or_else(|| format!("sidecar and applications exceed {MAX_SCRAPE_BYTES} bytes"))
    }
}

impl PolicyType for MeshMetric {
    const NAME: &'static str = "MeshMetric";
    const ABOUT: &'static str = "Exposes or exports the metrics of proxies and their applications. It replaces \
        the Mesh's `metrics`.";
    const SHAPE: Shape = Shape::Proxy { top: PROXIES, conf: Section::new::<Self>(&[]) };

    type Outbound = Self;
    type Inbound = Unused;

    fn proxy(conf: &Self, cx: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        let mut metrics = MetricsSettings { scrape: conf.scrape()?, ..MetricsSettings::default() };
        let mut clients = Vec::new();
        for backend in conf.backends.iter().flatten().rev() {
            if let Some(conf) =
                backend.prometheus.as_ref().filter(|it| !clients.contains(&&it.client_id))
            {
                clients.push(&conf.client_id);
                metrics.endpoints.push(PrometheusEndpoint {
                    port: conf.port.unwrap_or(DEFAULT_METRICS_PORT),
                    path: conf.path.clone().unwrap_or_else(|| DEFAULT_PATH.to_owned()),
                    uses_mtls: conf.tls.mode == TlsMode::Mesh,
                });
            }
            metrics.exports.extend(backend.open_telemetry.as_ref().and_then(|conf| {
                Some((
                    conf.collector.resolve(cx)?,
                    conf.refresh_interval.map_or(DEFAULT_INTERVAL, |it| it.0),
                ))
            }));
        }
        settings.metrics = Some(metrics);
        Ok(())
    }
}
