//! RateLimit: the predecessor of MeshRateLimit, for HTTP only.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::rate_limit::{TOO_MANY_REQUESTS, add_limit, validate_interval, validate_status};
use crate::plan::{Client, HeaderUpdate, InboundPlan, Rate, RequestLimit};
use crate::violation::Field;

/// The limit that each proxy enforces for each source.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct RateLimit {
    /// The limit on HTTP requests.
    http: Option<Http>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Http {
    /// The number of requests per interval.
    #[schemars(range(min = 1), extend("examples" = [100]))]
    requests: u32,
    /// More than 50ms.
    interval: GoDuration,
    /// The response to a request beyond the limit.
    #[serde(default)]
    on_rate_limit: Response,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
struct Response {
    /// Defaults to 429.
    #[schemars(range(min = 400, max = 511))]
    status: Option<u16>,
    /// Headers of the response.
    #[serde(default)]
    #[schemars(length(max = 32))]
    headers: Vec<Header>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Header {
    /// The header's name.
    #[schemars(extend("format" = "mutable-header", "examples" = ["x-limited"]))]
    key: String,
    /// The value.
    #[schemars(extend("format" = "header-value", "examples" = ["true"]))]
    value: String,
    /// Whether existing values are kept.
    #[serde(default)]
    append: bool,
}

impl Conf for RateLimit {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let Some(http) = &self.http else { return at.field("http").reject("must be defined") };
        validate_interval(http.interval, &at.field("http"));
        validate_status(http.on_rate_limit.status, &at.field("http.onRateLimit"));
    }
}

impl PolicyType for RateLimit {
    const NAME: &'static str = "RateLimit";
    const ABOUT: &'static str = "Limits the rate of HTTP requests to each inbound. A request counts for the most \
        specific source of any RateLimit, and for none where a MeshRateLimit applies.";
    const SHAPE: Shape = Shape::LegacyInbound { conf: Section::new::<Self>(&[]) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshRateLimit"];
    const INBOUND_IS_ADDITIVE: bool = true;

    type Outbound = Unused;
    type Inbound = Self;

    fn inbound(conf: &Self, client: &Client, _: &mut Apply<'_>, plan: &mut InboundPlan) -> Applied {
        let Some(Http { requests, interval, on_rate_limit }) = &conf.http else { return Ok(()) };
        let headers =
            on_rate_limit.headers.iter().map(|it| HeaderUpdate::new(&it.key, &it.value, it.append));
        let response = (on_rate_limit.status.unwrap_or(TOO_MANY_REQUESTS), headers.collect());
        let limit =
            RequestLimit { rate: Rate { count: *requests, interval: interval.0 }, response };
        let rank = |client: &Client| {
            let tags = client.tags();
            (tags.len(), tags.iter().filter(|(_, value)| *value != "*").count())
        };
        let position = plan.request_limits.partition_point(|(other, _)| rank(other) > rank(client));
        add_limit(plan, position, (client.clone(), Some(limit)))
    }
}
