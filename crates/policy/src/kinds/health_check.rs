//! MeshHealthCheck: active health checks by clients.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

use super::headers::Headers;
use super::{MESH_OR_SERVICES, PROXIES, Unused};
use crate::destination::Protocol;
use crate::duration::GoDuration;
use crate::evaluate::{Apply, Severity};
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{ClusterSettings, HealthCheck, HealthProbe, OutboundPlan};
use crate::schema::formats::Percent;
use crate::violation::Field;

/// The checks. The block for the service's protocol is used, and `tcp` if that one is disabled.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshHealthCheck {
    #[serde(flatten)]
    schedule: Schedule,
    /// If a smaller percentage of instances is healthy, all get traffic again. Defaults to 50.
    healthy_panic_threshold: Option<Percent>,
    /// The check for HTTP and HTTP/2 services.
    http: Option<Http>,
    /// The check for TCP services.
    tcp: Option<Tcp>,
    /// The check for gRPC services.
    grpc: Option<Grpc>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Schedule {
    /// The time between checks. Defaults to 1m.
    #[schemars(extend("x-positive" = true))]
    interval: Option<GoDuration>,
    /// The time to wait for a response. Defaults to 15s.
    #[schemars(extend("x-positive" = true))]
    timeout: Option<GoDuration>,
    /// The number of failed checks that make an instance unhealthy. Defaults to 5.
    #[schemars(range(min = 1))]
    unhealthy_threshold: Option<u32>,
    /// The number of successful checks that make it healthy again. Defaults to 1.
    #[schemars(range(min = 1))]
    healthy_threshold: Option<u32>,
    /// The longest random delay before the first check, until which a new instance gets no traffic.
    #[schemars(extend("x-positive" = true))]
    initial_jitter: Option<GoDuration>,
    /// The longest random time that is added to an interval.
    #[schemars(extend("x-positive" = true))]
    interval_jitter: Option<GoDuration>,
    /// The same, as a percentage of the interval.
    #[schemars(range(max = 100))]
    interval_jitter_percent: Option<u32>,
    /// The time between checks until the proxy has called the service. Defaults to 1m.
    #[schemars(extend("x-positive" = true))]
    no_traffic_interval: Option<GoDuration>,
    /// Whether requests fail below the panic threshold, instead of going to all instances.
    fail_traffic_on_panic: Option<bool>,
    /// A file on the client's host that gets a line for each change of health.
    #[schemars(extend("format" = "file-path", "examples" = ["/dev/stdout"]))]
    event_log_path: Option<String>,
    /// Whether that file gets every failed check, not only the first.
    always_log_health_check_failures: Option<bool>,
    /// Whether checks share a connection. Defaults to true. They never do under a producer policy or at an egress.
    reuse_connection: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Http {
    /// Turns this check off.
    disabled: Option<bool>,
    /// The path to request. Defaults to /.
    #[schemars(extend("format" = "request-target"))]
    path: Option<String>,
    /// Headers of the request.
    #[serde(default)]
    request_headers_to_add: Headers,
    /// The statuses of a healthy instance. Defaults to 200.
    expected_statuses: Option<Vec<Status>>,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
pub(super) struct Status(#[schemars(range(min = 100, max = 599))] pub(super) u16);

#[derive(Debug, Deserialize, JsonSchema)]
struct Tcp {
    /// Turns this check off.
    disabled: Option<bool>,
    /// Text to send. Without any, the check only connects to the instance's proxy.
    send: Option<String>,
    /// Pieces of text that the response must contain, in order.
    receive: Option<Vec<String>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Grpc {
    /// Turns this check off.
    disabled: Option<bool>,
    /// The service to ask grpc.health.v1.Health about.
    service_name: Option<String>,
    /// The :authority of the request.
    #[schemars(extend("format" = "authority"))]
    authority: Option<String>,
}

impl Conf for MeshHealthCheck {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let has_any = self.http.is_some() || self.tcp.is_some() || self.grpc.is_some();
        at.ensure(has_any, "", "at least one of http, tcp and grpc must be defined");
        self.http.iter().for_each(|it| {
            it.request_headers_to_add.validate(&at.field("http.requestHeadersToAdd"))
        });
    }
}

impl Schedule {
    /// Adds the check. `threshold` is in parts per million, and a circuit breaker's takes precedence.
    pub(super) fn apply(
        &self,
        probe: HealthProbe,
        threshold: Option<u32>,
        cluster: &mut ClusterSettings,
    ) {
        let seconds = |time: Option<GoDuration>, default| {
            time.map_or_else(|| Duration::from_secs(default), |time| time.0)
        };
        cluster.health_check = Some(Arc::new(HealthCheck {
            probe,
            interval: seconds(self.interval, 60),
            idle_interval: seconds(self.no_traffic_interval, 60),
            timeout: seconds(self.timeout, 15),
            initial_jitter: self.initial_jitter.map(|time| time.0),
            jitter: self.interval_jitter.map(|time| time.0),
            jitter_percent: self.interval_jitter_percent.unwrap_or_default(),
            unhealthy_threshold: self.unhealthy_threshold.unwrap_or(5),
            healthy_threshold: self.healthy_threshold.unwrap_or(1),
            reuses_connection: self.reuse_connection != Some(false),
            log_path: self.event_log_path.clone(),
            logs_all_failures: self.always_log_health_check_failures == Some(true),
        }));
        let panic = cluster.panic.get_or_insert_default();
        let is_default = panic.threshold == crate::plan::Panic::default().threshold;
        panic.threshold = threshold.filter(|_| is_default).unwrap_or(panic.threshold);
        panic.fails = self.fail_traffic_on_panic == Some(true);
    }
}

impl MeshHealthCheck {
    fn probe(&self, protocol: Protocol) -> Option<HealthProbe> {
        match protocol {
            Protocol::Http | Protocol::Http2 if self.http.as_ref()?.disabled != Some(true) => {
                self.http.as_ref().map(|http| HealthProbe::Http {
                    path: http.path.clone().unwrap_or_else(|| "/".to_owned()),
                    headers: http.request_headers_to_add.to_plan(),
                    statuses: http
                        .expected_statuses
                        .iter()
                        .flatten()
                        .map(|status| status.0)
                        .collect(),
                })
            }
            Protocol::Grpc if self.grpc.as_ref()?.disabled != Some(true) => {
                self.grpc.as_ref().map(|grpc| HealthProbe::Grpc {
                    service: grpc.service_name.clone().unwrap_or_default(),
                    authority: grpc.authority.clone().unwrap_or_default(),
                })
            }
            _ => self.tcp.as_ref().filter(|tcp| tcp.disabled != Some(true)).map(|tcp| {
                HealthProbe::Tcp {
                    send: tcp.send.clone().unwrap_or_default().into(),
                    receive: tcp.receive.iter().flatten().map(|text| text.clone().into()).collect(),
                }
            }),
        }
    }
}

impl PolicyType for MeshHealthCheck {
    const NAME: &'static str = "MeshHealthCheck";
    const ABOUT: &'static str = "Makes each client check every instance of a service, and avoid those that \
        fail. The checks need the client's permission.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: Some(Section::new::<Self>(MESH_OR_SERVICES)),
        from: None,
        rules: None,
    };

    type Outbound = Self;
    type Inbound = Unused;

    fn outbound(conf: &Self, cx: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        if let Some(protocol) = plan.protocol.filter(|protocol| conf.probe(*protocol).is_none()) {
            cx.note(
                "",
                Severity::Overridden,
                format!("no check is enabled for the protocol {protocol:?}"),
            );
        }
        Self::cluster(conf, cx, &mut { ClusterSettings::OUTBOUND })
    }

    fn cluster(conf: &Self, cx: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        if let Some(probe) = conf.probe(cx.protocol) {
            conf.schedule.apply(
                probe,
                conf.healthy_panic_threshold.as_ref().map(Percent::per_million),
                cluster,
            );
        }

        // A server that answers without reading would make the requests pile up in its clients.
        if let Some(check) = cluster.health_check.as_mut().filter(|_| cx.has_producer()) {
            Arc::make_mut(check).reuses_connection = false;
            if conf.schedule.reuse_connection == Some(true) {
                let message =
                    "reuseConnection: under a producer policy, each check has its own connection";
                cx.note("reuseConnection", Severity::Overridden, message.to_owned());
            }
        }
        Ok(())
    }
}
