//! MeshRateLimit: limits on the requests and connections of each inbound.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

use super::headers::Headers;
use super::{PROXIES, Unused};
use crate::duration::GoDuration;
use crate::evaluate::{Apply, Severity};
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{Client, InboundPlan, MAX_LIMIT_RESPONSES, Rate, RequestLimit};
use crate::target::TargetKind;
use crate::violation::Field;

pub(super) const TOO_MANY_REQUESTS: u16 = 429;
/// Envoy's lower bound.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// The limits. The clients of one rule share them.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshRateLimit {
    /// Limits that each proxy enforces on its own, so three instances allow three times as much.
    local: Local,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("minProperties" = 1))]
struct Local {
    /// The limit on HTTP requests.
    http: Option<Http>,
    /// The limit on new connections. Changing it closes the inbound's open ones.
    tcp: Option<Tcp>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
struct Http {
    /// Turns off a limit that another policy or rule sets.
    disabled: Option<bool>,
    /// The allowed rate.
    request_rate: Option<RateConf>,
    /// The response to a request beyond it.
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
    headers: Headers,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
struct Tcp {
    /// Turns off a limit that another policy sets.
    disabled: Option<bool>,
    /// The allowed rate. Connections beyond it are closed.
    connection_rate: Option<RateConf>,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
struct RateConf {
    /// The number per interval, all of which may arrive at once.
    #[schemars(range(min = 1), extend("examples" = [100]))]
    num: u32,
    /// More than 50ms.
    interval: GoDuration,
}

impl RateConf {
    fn to_plan(self) -> Rate {
        Rate { count: self.num, interval: self.interval.0 }
    }
}

pub(super) fn validate_interval(interval: GoDuration, at: &Field<'_>) {
    at.ensure(interval.0 > MIN_INTERVAL, "interval", "must be greater than 50ms");
}

/// Envoy rejects the statuses that its enum lacks.
pub(super) fn validate_status(status: Option<u16>, at: &Field<'_>) {
    let is_known = |status| matches!(status, 400..=417 | 421..=424 | 426 | 428 | 429 | 431 | 500..=508 | 510 | 511);
    at.ensure(
        status.is_none_or(is_known),
        "status",
        "must be a registered HTTP error status, such as 429",
    );
}

impl Conf for MeshRateLimit {
    fn validate(&self, usage: Usage, at: &Field<'_>) {
        if let Some(Http { request_rate, on_rate_limit, .. }) = &self.local.http {
            request_rate
                .iter()
                .for_each(|it| validate_interval(it.interval, &at.field("local.http.requestRate")));
            validate_status(on_rate_limit.status, &at.field("local.http.onRateLimit"));
            on_rate_limit.headers.validate(&at.field("local.http.onRateLimit.headers"));
        }
        if let Some(Tcp { connection_rate, .. }) = &self.local.tcp {
            at.ensure(usage != Usage::Client, "local.tcp", "cannot be set in a rule with matches");
            connection_rate.iter().for_each(|it| {
                validate_interval(it.interval, &at.field("local.tcp.connectionRate"))
            });
        }
    }
}

/// Adds the limit of a client at `position`.
pub(super) fn add_limit(
    plan: &mut InboundPlan,
    position: usize,
    entry: (Client, Option<RequestLimit>),
) -> Applied {
    let mut responses = Vec::new();
    for limit in plan.request_limits.iter().chain([&entry]).filter_map(|(_, limit)| limit.as_ref())
    {
        responses.extend(Some(&limit.response).filter(|response| !responses.contains(response)));
    }
    if responses.len() > MAX_LIMIT_RESPONSES {
        return Err(format!(
            "an inbound can have at most {MAX_LIMIT_RESPONSES} different onRateLimit responses"
        ));
    }
    plan.request_limits.insert(position, entry);
    Ok(())
}

impl PolicyType for MeshRateLimit {
    const NAME: &'static str = "MeshRateLimit";
    const ABOUT: &'static str =
        "Limits the rate of HTTP requests and TCP connections to each inbound.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: None,
        from: Some(Section::new::<Self>(&[TargetKind::Mesh])),
        rules: Some(Section::new::<Self>(&[]).with_matches()),
    };

    type Outbound = Unused;
    type Inbound = Self;

    fn inbound(
        conf: &Self,
        client: &Client,
        cx: &mut Apply<'_>,
        plan: &mut InboundPlan,
    ) -> Applied {
        let Local { http, tcp } = &conf.local;
        let limit = http.as_ref().filter(|http| http.disabled != Some(true)).and_then(|http| {
            let Response { status, headers } = &http.on_rate_limit;
            let response = (status.unwrap_or(TOO_MANY_REQUESTS), headers.to_plan());
            Some(RequestLimit { rate: http.request_rate?.to_plan(), response })
        });
        if limit.is_some() && tcp.is_none() && !plan.protocol.is_http() {
            cx.note("", Severity::Overridden, "request limits apply only to HTTP".to_owned());
        }

        // Narrower matchers come later.
        add_limit(plan, 0, (client.clone(), limit))?;
        if *client == Client::Any {
            let tcp = tcp.as_ref().filter(|tcp| tcp.disabled != Some(true));
            plan.connection_limit = tcp.and_then(|tcp| tcp.connection_rate).map(RateConf::to_plan);
        }
        Ok(())
    }
}
