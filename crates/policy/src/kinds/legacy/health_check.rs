//! HealthCheck: the predecessor of MeshHealthCheck.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::health_check::{Schedule, Status};
use crate::plan::{ClusterSettings, HeaderUpdate, HealthProbe};
use crate::schema::formats;
use crate::violation::Field;

/// The check. Without `http` or `tcp`, it only connects to the instance's proxy.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("required" = ["interval", "timeout", "unhealthyThreshold", "healthyThreshold"]))]
pub(crate) struct LegacyHealthCheck {
    #[serde(flatten)]
    schedule: Schedule,
    /// If a smaller percentage of instances is healthy, all get traffic again. Defaults to 50.
    #[schemars(range(max = 100))]
    healthy_panic_threshold: Option<f64>,
    /// Checks with an HTTP request.
    http: Option<Http>,
    /// Checks with an exchange of bytes.
    tcp: Option<Tcp>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Http {
    /// The path to request.
    #[schemars(extend("format" = "request-target", "examples" = ["/health"]))]
    path: String,
    /// Headers of the request.
    #[serde(default)]
    #[schemars(length(max = 32))]
    request_headers_to_add: Vec<HeaderOption>,
    /// The statuses of a healthy instance. Defaults to 200.
    #[serde(default)]
    expected_statuses: Vec<Status>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct HeaderOption {
    /// The header.
    header: Header,
    /// Whether existing values are kept. Defaults to true.
    append: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Header {
    /// The header's name.
    #[schemars(extend("format" = "mutable-header", "examples" = ["x-check"]))]
    key: String,
    /// The value.
    #[serde(default)]
    #[schemars(extend("format" = "header-value"))]
    value: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Tcp {
    /// Bytes to send.
    send: Option<Bytes>,
    /// Sequences of bytes that the response must contain, in order.
    #[serde(default)]
    receive: Vec<Bytes>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("format" = "base64", "examples" = ["cGluZw=="]))]
struct Bytes(String);

impl Conf for LegacyHealthCheck {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        at.ensure(self.http.is_none() || self.tcp.is_none(), "", "must not have both http and tcp");
    }
}

impl PolicyType for LegacyHealthCheck {
    const NAME: &'static str = "HealthCheck";
    const ABOUT: &'static str = "Makes each client check every instance of a service. Only the most specific \
        one applies, and none where a MeshHealthCheck does.";
    const SHAPE: Shape = Shape::Legacy { conf: Some(Section::new::<Self>(&[])) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshHealthCheck"];

    type Outbound = Self;
    type Inbound = Unused;

    fn cluster(conf: &Self, _: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        let decode = |Bytes(text): &Bytes| formats::base64(text).unwrap_or_default();
        let header = |HeaderOption { header, append }: &HeaderOption| {
            HeaderUpdate::new(&header.key, &header.value, *append != Some(false))
        };
        let probe = match &conf.http {
            Some(http) => HealthProbe::Http {
                path: http.path.clone(),
                headers: http.request_headers_to_add.iter().map(header).collect(),
                statuses: http.expected_statuses.iter().map(|status| status.0).collect(),
            },
            None => HealthProbe::Tcp {
                send: conf.tcp.iter().flat_map(|tcp| &tcp.send).flat_map(decode).collect(),
                receive: conf.tcp.iter().flat_map(|tcp| &tcp.receive).map(decode).collect(),
            },
        };
        conf.schedule.apply(probe, conf.healthy_panic_threshold.map(formats::per_million), cluster);
        Ok(())
    }
}
