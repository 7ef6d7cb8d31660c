//! MeshRetry: retries of requests and connections.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

use super::http_match::{self, Header};
use super::{ANY_DESTINATION, PROXIES_OR_ROUTE, Unused};
use crate::destination::Protocol;
use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{
    self, HeaderMatch, HostSelection, OutboundPlan, ResetFormat, Retry, RetryRule, RoutePlan,
    ValueMatch,
};
use crate::policy::References;
use crate::tags::Tags;
use crate::violation::Field;

/// The limit for all routes to one destination, which share it equally.
const MAX_EXPANDED_BYTES: usize = 2 << 20;
/// The values of `retryOn`, and Envoy's names for them.
const HTTP_CONDITIONS: [(&str, &str); 8] = [
    ("5xx", "5xx"),
    ("GatewayError", "gateway-error"),
    ("Reset", "reset"),
    ("Retriable4xx", "retriable-4xx"),
    ("ConnectFailure", "connect-failure"),
    ("EnvoyRatelimited", "envoy-ratelimited"),
    ("RefusedStream", "refused-stream"),
    ("Http3PostConnectFailure", "http3-post-connect-failure"),
];
const METHODS: [&str; 9] =
    ["Connect", "Delete", "Get", "Head", "Options", "Patch", "Post", "Put", "Trace"];
/// Kuma's conditions for a policy that names none.
const DEFAULT_HTTP: &[&str] = &["gateway-error"];
const DEFAULT_GRPC: &[&str] =
    &["cancelled", "gateway-error", "reset", "resource-exhausted", "unavailable"];
const DEFAULT_RATE_LIMITED_MAX: Duration = Duration::from_secs(300);

/// The retries for each protocol. A request that no application received is always retried.
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(super) struct MeshRetry {
    /// For services with the protocol `tcp`.
    pub(super) tcp: Option<Tcp>,
    /// For services with the protocol `http` or `http2`.
    pub(super) http: Option<Http>,
    /// For services with the protocol `grpc`.
    pub(super) grpc: Option<Grpc>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Tcp {
    /// The number of attempts to connect. Defaults to 5.
    #[schemars(range(min = 1, max = 1000))]
    pub(super) max_connect_attempt: u32,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
pub(super) struct Http {
    #[serde(flatten)]
    pub(super) limits: Limits,
    /// The conditions: `5xx`, `GatewayError` (the default), `Reset`, `Retriable4xx`, `ConnectFailure`,
    /// `EnvoyRatelimited`, `RefusedStream`, `Http3PostConnectFailure`, or a status code in quotes.
    /// Entries such as `HttpMethodGet` limit retries to those methods.
    #[schemars(length(max = 64), extend("examples" = [["5xx"]]))]
    pub(super) retry_on: Option<Vec<String>>,
    /// Also retries a response that meets any of these conditions.
    #[schemars(length(max = 16))]
    pub(super) retriable_response_headers: Option<Vec<Header>>,
    /// Limits retries to requests that meet any of these conditions, or have a method in `retryOn`.
    #[schemars(length(max = 8))]
    pub(super) retriable_request_headers: Option<Vec<Header>>,
    /// The instances that a retry avoids. Defaults to OmitPreviousHosts and OmitPreviousPriorities.
    #[schemars(length(max = 8))]
    pub(super) host_selection: Option<Vec<HostPredicate>>,
    /// The number of attempts to find an instance that `hostSelection` accepts. Defaults to 5.
    #[schemars(range(max = 1000))]
    pub(super) host_selection_max_attempts: Option<u32>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
pub(super) struct Grpc {
    #[serde(flatten)]
    pub(super) limits: Limits,
    /// The gRPC statuses to retry. Defaults to Canceled, ResourceExhausted, Unavailable and lost
    /// connections.
    #[schemars(length(max = 16))]
    pub(super) retry_on: Option<Vec<GrpcStatus>>,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
pub(super) enum GrpcStatus {
    Canceled,
    DeadlineExceeded,
    Internal,
    ResourceExhausted,
    Unavailable,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Limits {
    /// The maximum number of retries. Defaults to 1. With 0, only undelivered requests are retried.
    // Envoy reserves memory for this many hosts in every request.
    #[schemars(range(max = 1000))]
    pub(super) num_retries: Option<u32>,
    /// The time that one attempt may take until its response begins. `0s` is no limit, the default.
    pub(super) per_try_timeout: Option<GoDuration>,
    /// The exponential back-off between attempts, with jitter.
    pub(super) back_off: Option<BackOff>,
    /// A back-off that the server chooses with a response header.
    pub(super) rate_limited_back_off: Option<RateLimitedBackOff>,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
pub(super) struct BackOff {
    /// The first interval. Defaults to 50ms.
    #[schemars(extend("x-positive" = true))]
    pub(super) base_interval: Option<GoDuration>,
    /// The longest interval. Defaults to ten times `baseInterval`.
    #[schemars(extend("x-positive" = true))]
    pub(super) max_interval: Option<GoDuration>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct RateLimitedBackOff {
    /// The headers that say when to retry, in order of preference.
    #[schemars(length(min = 1, max = 16))]
    reset_headers: Vec<ResetHeader>,
    /// A header that asks for a longer wait is ignored. Defaults to 300s.
    #[schemars(extend("x-positive" = true))]
    max_interval: Option<GoDuration>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct ResetHeader {
    /// The header's name, in lowercase.
    #[schemars(extend("format" = "header-name", "examples" = ["retry-after"]))]
    name: String,
    /// The meaning of the header's value.
    format: ResetFormat,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct HostPredicate {
    /// The instances to avoid. A priority is the local zone, or the other zones.
    predicate: Predicate,
    /// For OmitHostsWithTags, the tags that such an instance has. Another zone is avoided if all of
    /// its instances have them.
    #[schemars(extend("format" = "tags"))]
    tags: Option<Tags>,
    /// For OmitPreviousPriorities, the number of attempts in each priority. Defaults to 2. Any value but 1 is raised to
    /// `numRetries`, because Envoy could otherwise crash.
    #[schemars(range(min = 1, max = 2_147_483_647))]
    update_frequency: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
#[expect(clippy::enum_variant_names, reason = "these are the values in a manifest")]
enum Predicate {
    OmitPreviousHosts,
    OmitHostsWithTags,
    OmitPreviousPriorities,
}

/// An entry of `http.retryOn`.
enum RetryOn {
    Condition(&'static str),
    Method(String),
    Status(u32),
}

impl RetryOn {
    fn parse(text: &str) -> Option<Self> {
        if let Some((_, name)) = HTTP_CONDITIONS.iter().find(|(value, _)| *value == text) {
            return Some(Self::Condition(name));
        }
        match text.strip_prefix("HttpMethod") {
            Some(method) => METHODS.contains(&method).then(|| Self::Method(method.to_uppercase())),
            None => text.parse().ok().filter(|code| (100..600).contains(code)).map(Self::Status),
        }
    }
}

impl Conf for MeshRetry {
    fn validate(&self, usage: Usage, at: &Field<'_>) {
        let has_any = self.tcp.is_some() || self.http.is_some() || self.grpc.is_some();
        at.ensure(has_any, "", "at least one of tcp, http or grpc must be set");
        at.ensure(usage != Usage::Route || self.tcp.is_none(), "tcp", "cannot be set for a route");
        self.grpc.iter().for_each(|grpc| grpc.limits.validate(&at.field("grpc")));
        let (at, Some(http)) = (at.field("http"), &self.http) else { return };
        http.limits.validate(&at);
        for (at, text) in at.each("retryOn", http.retry_on.iter().flatten()) {
            let reason = "must be a condition such as 5xx or GatewayError, a method such as \
                HttpMethodGet, or a status code";
            at.ensure(RetryOn::parse(text).is_some(), "", reason);
        }
        let requests =
            at.each("retriableRequestHeaders", http.retriable_request_headers.iter().flatten());
        let responses =
            at.each("retriableResponseHeaders", http.retriable_response_headers.iter().flatten());
        requests.chain(responses).for_each(|(at, header)| header.validate(&at));
        let mut seen = Vec::new();
        for (at, entry) in at.each("hostSelection", http.host_selection.iter().flatten()) {
            let has_tags = entry.tags.as_ref().is_some_and(|tags| !tags.is_empty());
            at.union(&[("tags", entry.predicate == Predicate::OmitHostsWithTags, has_tags)]);
            let is_priorities = entry.predicate == Predicate::OmitPreviousPriorities;
            // Kuma's API fills in the default for every predicate.
            let is_default = entry.update_frequency.is_none_or(|frequency| frequency == 2);
            at.ensure(
                is_priorities || is_default,
                "updateFrequency",
                "must not be set for this type",
            );
            let is_repeated = is_priorities && seen.contains(&entry.predicate);
            at.ensure(!is_repeated, "predicate", "may be used only once");
            seen.push(entry.predicate);
        }
    }
}

impl Limits {
    pub(super) fn validate(&self, at: &Field<'_>) {
        if let Err(reason) = self.to_plan() {
            at.field("backOff.maxInterval").reject(reason);
        }
    }

    /// Returns the retry for undelivered requests, with these limits.
    fn to_plan(&self) -> Result<Retry, String> {
        let mut retry = Retry::undelivered();
        retry.max_retries = self.num_retries.unwrap_or(1);
        retry.per_try_timeout = self.per_try_timeout.map(|t| t.0).filter(|t| !t.is_zero());
        if let Some(BackOff { base_interval, max_interval }) = self.back_off {
            if let Some((base, max)) =
                base_interval.zip(max_interval).filter(|(base, max)| max < base)
            {
                return Err(format!(
                    "the maximum back-off ({max}) is less than baseInterval ({base})"
                ));
            }
            retry.max_interval = max_interval.map(|max| max.0);
            let default = retry.base_interval.min(retry.max_interval.unwrap_or(Duration::MAX));
            retry.base_interval = base_interval.map_or(default, |base| base.0);
        }
        retry.rate_limited =
            self.rate_limited_back_off.as_ref().map(|conf| plan::RateLimitedBackOff {
                headers: conf.reset_headers.iter().map(|h| (h.name.clone(), h.format)).collect(),
                max_interval: conf.max_interval.map_or(DEFAULT_RATE_LIMITED_MAX, |max| max.0),
            });
        Ok(retry)
    }
}

impl Http {
    /// Returns the retry, and the conditions of which a request must meet one, if there are any.
    fn to_plan(&self) -> Result<(Retry, Vec<HeaderMatch>), String> {
        let (mut retry, mut conditions, mut methods) =
            (self.limits.to_plan()?, Vec::new(), Vec::new());
        for entry in self.retry_on.iter().flatten().filter_map(|text| RetryOn::parse(text)) {
            match entry {
                RetryOn::Condition(name) => conditions.push(name),
                RetryOn::Method(method) => methods.push(method),
                RetryOn::Status(code) => retry.status_codes.push(code),
            }
        }
        let conditions = if conditions.is_empty() { DEFAULT_HTTP } else { &conditions };
        conditions.iter().for_each(|name| retry.add_condition(name));
        if !retry.status_codes.is_empty() {
            retry.add_condition("retriable-status-codes");
        }
        retry
            .response_headers
            .extend(self.retriable_response_headers.iter().flatten().map(Header::to_plan));
        let max_attempts = self.host_selection_max_attempts.unwrap_or(retry.hosts.max_attempts);
        if let Some(predicates) = &self.host_selection {
            let find = |predicate| predicates.iter().find(|entry| entry.predicate == predicate);
            let priorities = find(Predicate::OmitPreviousPriorities);
            retry.hosts = HostSelection {
                omits_previous: find(Predicate::OmitPreviousHosts).is_some(),
                omitted_tags: self.omitted_tags().cloned().collect(),
                attempts_per_priority: priorities.map(|entry| entry.update_frequency.unwrap_or(2)),
                max_attempts,
            };
        }
        retry.hosts.max_attempts = max_attempts;
        let methods = (!methods.is_empty()).then(|| ValueMatch::Regex(methods.join("|")));
        let methods = methods.map(|methods| http_match::header(":method", methods));
        let headers = self.retriable_request_headers.iter().flatten().map(Header::to_plan);
        Ok((retry, methods.into_iter().chain(headers).collect()))
    }

    fn omitted_tags(&self) -> impl Iterator<Item = &Tags> {
        let tags = self.host_selection.iter().flatten().filter_map(|entry| entry.tags.as_ref());
        tags.filter(|tags| !tags.is_empty())
    }
}

impl Grpc {
    fn to_plan(&self) -> Result<Retry, String> {
        let mut retry = self.limits.to_plan()?;
        let statuses = self.retry_on.iter().flatten().map(|status| match status {
            GrpcStatus::Canceled => "cancelled",
            GrpcStatus::DeadlineExceeded => "deadline-exceeded",
            GrpcStatus::Internal => "internal",
            GrpcStatus::ResourceExhausted => "resource-exhausted",
            GrpcStatus::Unavailable => "unavailable",
        });
        let statuses: Vec<_> = statuses.collect();
        let conditions = if statuses.is_empty() { DEFAULT_GRPC } else { &statuses };
        conditions.iter().for_each(|name| retry.add_condition(name));
        Ok(retry)
    }
}

impl MeshRetry {
    /// Converts the section for the requests of a protocol, if there is one.
    fn for_requests(
        &self,
        protocol: Protocol,
    ) -> Result<Option<(Retry, Vec<HeaderMatch>)>, String> {
        match (protocol, &self.http, &self.grpc) {
            (Protocol::Grpc, _, Some(grpc)) => Ok(Some((grpc.to_plan()?, Vec::new()))),
            (Protocol::Http | Protocol::Http2, Some(http), _) => http.to_plan().map(Some),
            _ => Ok(None),
        }
    }
}

impl PolicyType for MeshRetry {
    const NAME: &'static str = "MeshRetry";
    const ABOUT: &'static str = "Retries failed requests and connections at the client's proxy.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES_OR_ROUTE,
        to: Some(Section::new::<Self>(ANY_DESTINATION)),
        from: None,
        rules: None,
    };

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        conf.for_requests(cx.protocol)?;
        if let Some(tcp) = conf.tcp.as_ref().filter(|_| !plan.is_http()) {
            plan.connection.connect_attempts = tcp.max_connect_attempt;
        }
        Ok(())
    }

    fn route(conf: &Self, cx: &mut Apply<'_>, route: &mut RoutePlan) -> Applied {
        let Some((retry, conditions)) = conf.for_requests(cx.protocol)? else { return Ok(()) };
        let rule = |when, retry| RetryRule { when, retry, is_from_policy: true };
        let mut rules = Vec::new();
        let mut others = Retry { per_try_timeout: retry.per_try_timeout, ..Retry::undelivered() };
        if retry.max_retries > 0 && conditions.is_empty() {
            others = retry;
        } else if retry.max_retries > 0 {
            rules.extend(
                conditions.into_iter().map(|condition| rule(vec![condition], retry.clone())),
            );
        }
        rules.push(rule(Vec::new(), others));
        let (size, count) = (route.expanded_size(&rules), cx.route.count);
        if size * count > MAX_EXPANDED_BYTES && size > route.expanded_size(&route.retries) {
            return Err(format!("its conditions are too large to repeat on {count} routes"));
        }
        route.retries = rules.into();
        Ok(())
    }

    fn references(conf: &Self, references: &mut References) {
        references.omitted_hosts.extend(conf.http.iter().flat_map(Http::omitted_tags).cloned());
    }
}
