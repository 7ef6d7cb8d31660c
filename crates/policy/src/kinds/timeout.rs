//! MeshTimeout: connection and request timeouts.

use schemars::JsonSchema;
use serde::Deserialize;

use super::{ANY_DESTINATION, PROXIES_OR_ROUTE};
use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{
    Client, ClusterSettings, ConnectionSettings, InboundPlan, OutboundPlan, RequestTimeouts,
    RoutePlan,
};
use crate::target::TargetKind;
use crate::violation::Field;

/// The timeouts. `0s` disables one.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshTimeout {
    /// Time to establish a connection. Defaults to 5s for outbounds and 10s for inbounds.
    #[schemars(extend("x-positive" = true))]
    pub(super) connection_timeout: Option<GoDuration>,
    /// Time after which a connection without data or requests is closed. For HTTP, defaults to 1h for
    /// outbounds and 2h for inbounds. TCP has no default.
    pub(super) idle_timeout: Option<GoDuration>,
    /// Timeouts for HTTP, HTTP/2 and gRPC.
    #[serde(default)]
    pub(super) http: Http,
}

#[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Http {
    /// Time from the end of a request to the end of its response, including retries.
    pub(super) request_timeout: Option<GoDuration>,
    /// Time after which a request without data in either direction is reset.
    pub(super) stream_idle_timeout: Option<GoDuration>,
    /// Time from the start of a request to the end of its response.
    pub(super) max_stream_duration: Option<GoDuration>,
    /// Time after which an upstream connection gets no new requests. Defaults to 10s between proxies,
    /// which spreads load over the instances behind a zone ingress.
    pub(super) max_connection_duration: Option<GoDuration>,
    /// Time to receive all headers of a request.
    pub(super) request_headers_timeout: Option<GoDuration>,
}

impl Conf for MeshTimeout {
    fn validate(&self, usage: Usage, at: &Field<'_>) {
        at.ensure(!self.is_empty(), "", "at least one timeout should be configured");
        let reason = match usage {
            Usage::Connection => return,
            Usage::Route => "cannot be set for a route, because it applies to whole connections",
            Usage::Client => "cannot be set in a rule with matches",
        };
        for (name, value) in [
            ("connectionTimeout", self.connection_timeout),
            ("idleTimeout", self.idle_timeout),
            ("http.maxConnectionDuration", self.http.max_connection_duration),
            ("http.requestHeadersTimeout", self.http.request_headers_timeout),
            (
                "http.maxStreamDuration",
                self.http.max_stream_duration.filter(|_| usage == Usage::Client),
            ),
        ] {
            at.ensure(value.is_none(), name, reason);
        }
    }
}

impl MeshTimeout {
    pub(super) fn is_empty(&self) -> bool {
        self.connection_timeout.is_none()
            && self.idle_timeout.is_none()
            && self.http == Http::default()
    }

    fn connection(&self, connection: &mut ConnectionSettings) {
        connection.idle.set(self.idle_timeout);
        connection.request_headers.set(self.http.request_headers_timeout);
    }

    fn request(&self) -> RequestTimeouts {
        let mut timeouts = RequestTimeouts::default();
        timeouts.request.set(self.http.request_timeout);
        timeouts.stream_idle.set(self.http.stream_idle_timeout);
        timeouts.stream.set(self.http.max_stream_duration);
        timeouts
    }
}

impl PolicyType for MeshTimeout {
    const NAME: &'static str = "MeshTimeout";
    const ABOUT: &'static str = "Sets the timeouts of connections and HTTP requests.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES_OR_ROUTE,
        to: Some(Section::new::<Self>(ANY_DESTINATION)),
        from: Some(Section::new::<Self>(&[TargetKind::Mesh])),
        rules: Some(Section::new::<Self>(&[]).with_matches()),
    };

    type Outbound = Self;
    type Inbound = Self;

    fn outbound(conf: &Self, _: &mut Apply<'_>, plan: &mut OutboundPlan) -> Applied {
        conf.connection(&mut plan.connection);
        Ok(())
    }

    fn route(conf: &Self, _: &mut Apply<'_>, route: &mut RoutePlan) -> Applied {
        route.timeouts = conf.request();
        Ok(())
    }

    fn cluster(conf: &Self, _: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        cluster.connect = conf.connection_timeout.map_or(cluster.connect, |timeout| timeout.0);
        cluster.idle.set(conf.idle_timeout);
        cluster.max_duration.set(conf.http.max_connection_duration);
        Ok(())
    }

    fn inbound(
        conf: &Self,
        client: &Client,
        cx: &mut Apply<'_>,
        plan: &mut InboundPlan,
    ) -> Applied {
        if *client == Client::Any {
            conf.connection(&mut plan.connection);
            Self::cluster(conf, cx, &mut plan.cluster)?;
            plan.timeouts.clear();
        }
        // Narrower matchers come later.
        plan.timeouts.insert(0, (client.clone(), conf.request()));
        Ok(())
    }
}
