//! Retry: the predecessor of MeshRetry.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::http_match::Method;
use crate::kinds::retry::{self, GrpcStatus, MeshRetry};
use crate::plan::{OutboundPlan, RoutePlan};
use crate::violation::Field;

/// The retries for each protocol. A request that no application received is always retried.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct LegacyRetry {
    /// For services with the protocol `http` or `http2`.
    http: Option<Http>,
    /// For services with the protocol `tcp`.
    tcp: Option<Tcp>,
    /// For services with the protocol `grpc`.
    grpc: Option<Grpc>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
struct Http {
    #[serde(flatten)]
    limits: Limits,
    /// Status codes to retry, in addition to the conditions.
    #[serde(default)]
    #[schemars(length(max = 64), inner(range(min = 100, max = 599)))]
    retriable_status_codes: Vec<u32>,
    /// Limits retries to these methods.
    #[serde(default)]
    #[schemars(length(max = 16))]
    retriable_methods: Vec<Method>,
    /// The conditions. Defaults to `gateway_error`.
    #[serde(default)]
    #[schemars(length(max = 16))]
    retry_on: Vec<HttpCondition>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(extend("x-unsupported-values" = {
    "retriable_headers": "A Retry cannot name the headers. Use retriableResponseHeaders in a MeshRetry."
}))]
enum HttpCondition {
    #[serde(rename = "all_5xx")]
    All5xx,
    GatewayError,
    Reset,
    ConnectFailure,
    EnvoyRatelimited,
    #[serde(rename = "retriable_4xx")]
    Retriable4xx,
    RefusedStream,
    RetriableStatusCodes,
    Http3PostConnectFailure,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Tcp {
    /// The number of attempts to connect.
    #[schemars(range(min = 1, max = 1000))]
    max_connect_attempts: u32,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
struct Grpc {
    /// The gRPC statuses to retry. Defaults to `cancelled`, `resource_exhausted`, `unavailable` and
    /// lost connections.
    #[serde(default)]
    #[schemars(length(max = 16))]
    retry_on: Vec<GrpcCondition>,
    #[serde(flatten)]
    limits: Limits,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum GrpcCondition {
    Cancelled,
    DeadlineExceeded,
    Internal,
    ResourceExhausted,
    Unavailable,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Limits {
    /// The maximum number of retries. Defaults to 1.
    #[schemars(range(min = 1, max = 1000))]
    num_retries: Option<u32>,
    /// The time that one attempt may take until its response begins.
    #[schemars(extend("x-positive" = true))]
    per_try_timeout: Option<GoDuration>,
    /// The exponential back-off between attempts, with jitter.
    back_off: Option<retry::BackOff>,
}

impl Limits {
    fn convert(&self) -> retry::Limits {
        let Self { num_retries, per_try_timeout, back_off } = *self;
        retry::Limits { num_retries, per_try_timeout, back_off, rate_limited_back_off: None }
    }

    fn validate(&self, at: &Field<'_>) {
        let has_base = self.back_off.is_none_or(|back_off| back_off.base_interval.is_some());
        at.ensure(has_base, "backOff.baseInterval", "must be defined");
        self.convert().validate(at);
    }
}

impl Http {
    fn convert(&self) -> retry::Http {
        let conditions = self.retry_on.iter().map(|condition| match condition {
            HttpCondition::All5xx => "5xx".to_owned(),
            // Every request has this condition, so naming it only replaces the default.
            HttpCondition::RetriableStatusCodes => "ConnectFailure".to_owned(),
            other => format!("{other:?}"),
        });
        let methods = self.retriable_methods.iter().map(|method| format!("HttpMethod{method:?}"));
        let codes = self.retriable_status_codes.iter().map(u32::to_string);
        let retry_on = Some(conditions.chain(methods).chain(codes).collect());
        retry::Http { limits: self.limits.convert(), retry_on, ..retry::Http::default() }
    }
}

impl Grpc {
    fn convert(&self) -> retry::Grpc {
        let statuses = self.retry_on.iter().map(|condition| match condition {
            GrpcCondition::Cancelled => GrpcStatus::Canceled,
            GrpcCondition::DeadlineExceeded => GrpcStatus::DeadlineExceeded,
            GrpcCondition::Internal => GrpcStatus::Internal,
            GrpcCondition::ResourceExhausted => GrpcStatus::ResourceExhausted,
            GrpcCondition::Unavailable => GrpcStatus::Unavailable,
        });
        retry::Grpc { limits: self.limits.convert(), retry_on: Some(statuses.collect()) }
    }
}

impl LegacyRetry {
    fn convert(&self) -> MeshRetry {
        MeshRetry {
            tcp: self
                .tcp
                .as_ref()
                .map(|tcp| retry::Tcp { max_connect_attempt: tcp.max_connect_attempts }),
            http: self.http.as_ref().map(Http::convert),
            grpc: self.grpc.as_ref().map(Grpc::convert),
        }
    }
}

impl Conf for LegacyRetry {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let has_any = self.tcp.is_some() || self.http.is_some() || self.grpc.is_some();
        at.ensure(has_any, "", "at least one of tcp, http or grpc must be set");
        if let Some(http) = &self.http {
            http.limits.validate(&at.field("http"));
            let needs_codes = http.retry_on.contains(&HttpCondition::RetriableStatusCodes);
            let reason = "cannot be empty when retryOn has retriable_status_codes";
            at.ensure(
                !needs_codes || !http.retriable_status_codes.is_empty(),
                "http.retriableStatusCodes",
                reason,
            );
        }
        if let Some(grpc) = &self.grpc {
            grpc.limits.validate(&at.field("grpc"));
            for (at, (index, status)) in at.each("grpc.retryOn", grpc.retry_on.iter().enumerate()) {
                at.ensure(!grpc.retry_on[..index].contains(status), "", "is listed twice");
            }
        }
    }
}

impl PolicyType for LegacyRetry {
    const NAME: &'static str = "Retry";
    const ABOUT: &'static str = "Retries failed requests and connections at the client's proxy. Only \
        the most specific one applies, and none where a MeshRetry does.";
    const SHAPE: Shape = Shape::Legacy { conf: Some(Section::new::<Self>(&[])) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshRetry"];

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        MeshRetry::outbound(&conf.convert(), cx, plan)
    }

    fn route(conf: &Self, cx: &mut Apply<'_>, route: &mut RoutePlan) -> Applied {
        MeshRetry::route(&conf.convert(), cx, route)
    }
}
