//! Timeout: the predecessor of MeshTimeout, for outbounds only.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::destination::Protocol;
use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::timeout::{self, MeshTimeout};
use crate::plan::{ClusterSettings, OutboundPlan, RoutePlan};
use crate::violation::Field;

/// The timeouts. Those that are not set keep the defaults of MeshTimeout.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LegacyTimeout {
    /// Time to establish a connection.
    #[schemars(extend("x-positive" = true))]
    connect_timeout: Option<GoDuration>,
    /// Timeouts for TCP services.
    tcp: Option<Tcp>,
    /// Timeouts for HTTP, HTTP/2 and gRPC services.
    #[serde(default)]
    http: Http,
    /// Timeouts for gRPC services, where `http` does not set them.
    grpc: Option<Grpc>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Tcp {
    /// Time after which a connection without data is closed.
    #[schemars(extend("x-positive" = true))]
    idle_timeout: GoDuration,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Http {
    /// Time from the end of a request to the end of its response, including retries.
    #[schemars(extend("x-positive" = true))]
    request_timeout: Option<GoDuration>,
    /// Time after which a connection without requests is closed.
    #[schemars(extend("x-positive" = true))]
    idle_timeout: Option<GoDuration>,
    /// Time after which a request without data in either direction is reset.
    stream_idle_timeout: Option<GoDuration>,
    /// Time from the start of a request to the end of its response.
    max_stream_duration: Option<GoDuration>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
struct Grpc {
    /// Time after which a call without data in either direction is reset.
    #[schemars(extend("x-positive" = true))]
    stream_idle_timeout: Option<GoDuration>,
    /// Time from the start of a call to its end.
    max_stream_duration: Option<GoDuration>,
}

impl LegacyTimeout {
    fn convert(&self, protocol: Protocol) -> MeshTimeout {
        let grpc = self.grpc.filter(|_| protocol == Protocol::Grpc).unwrap_or_default();
        let tcp_idle = self.tcp.as_ref().map(|tcp| tcp.idle_timeout);
        MeshTimeout {
            connection_timeout: self.connect_timeout,
            idle_timeout: if protocol.is_http() { self.http.idle_timeout } else { tcp_idle },
            http: timeout::Http {
                request_timeout: self.http.request_timeout,
                stream_idle_timeout: self.http.stream_idle_timeout.or(grpc.stream_idle_timeout),
                max_stream_duration: self.http.max_stream_duration.or(grpc.max_stream_duration),
                ..timeout::Http::default()
            },
        }
    }
}

impl Conf for LegacyTimeout {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let protocols = [Protocol::Tcp, Protocol::Grpc].map(|protocol| self.convert(protocol));
        let has_any = protocols.iter().any(|conf| !conf.is_empty());
        at.ensure(has_any, "", "at least one timeout should be configured");
    }
}

impl PolicyType for LegacyTimeout {
    const NAME: &'static str = "Timeout";
    const ABOUT: &'static str = "Sets the timeouts of outbound traffic. Only the most specific one \
        applies, and none where a MeshTimeout does.";
    const SHAPE: Shape = Shape::Legacy { conf: Some(Section::new::<Self>(&[])) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshTimeout"];

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        MeshTimeout::outbound(&conf.convert(plan.protocol.unwrap_or(Protocol::Tcp)), cx, plan)
    }

    fn route(conf: &Self, cx: &mut Apply<'_>, route: &mut RoutePlan) -> Applied {
        MeshTimeout::route(&conf.convert(cx.protocol), cx, route)
    }

    fn cluster(conf: &Self, cx: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        MeshTimeout::cluster(&conf.convert(Protocol::Http), cx, cluster)
    }
}
