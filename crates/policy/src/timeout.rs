//! MeshTimeout: how long connections and requests may take.

use serde::{Deserialize, Serialize};

use crate::document::{Conf, Findings, PolicyKind, Positions};
use crate::duration::GoDuration;
use crate::plan::{By, Limit, TrafficPlan};
use crate::target::{Takes, TargetKind, TargetRef};

pub const MESH_TIMEOUT: PolicyKind = PolicyKind::of::<Timeout>();

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Timeout {
    #[serde(skip_serializing_if = "Option::is_none")]
    connection_timeout: Option<GoDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_timeout: Option<GoDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    http: Option<Http>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Http {
    #[serde(skip_serializing_if = "Option::is_none")]
    request_timeout: Option<GoDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream_idle_timeout: Option<GoDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_stream_duration: Option<GoDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_connection_duration: Option<GoDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_headers_timeout: Option<GoDuration>,
}

impl Conf for Timeout {
    const NAME: &'static str = "MeshTimeout";
    const POSITIONS: Positions = Positions {
        top: Takes {
            here: &[
                TargetKind::Mesh,
                TargetKind::Dataplane,
                TargetKind::MeshSubset,
                TargetKind::MeshService,
                TargetKind::MeshServiceSubset,
            ],
            not_yet: &[TargetKind::MeshGateway, TargetKind::MeshHTTPRoute],
        },
        to: Takes {
            here: &[TargetKind::Mesh, TargetKind::MeshService],
            not_yet: &[
                TargetKind::MeshExternalService,
                TargetKind::MeshMultiZoneService,
                TargetKind::MeshHTTPRoute,
            ],
        },
        from: Takes { here: &[TargetKind::Mesh], not_yet: &[] },
    };

    fn check(&self, at: &str, findings: &mut Findings) {
        if self.connection_timeout.is_some_and(|time| time.0.is_zero()) {
            findings.refuse(format!("{at}.connectionTimeout"), "must be greater than zero");
        }
        let http = self.http.as_ref().is_some_and(|http| *http != Http::default());
        if self.connection_timeout.is_none() && self.idle_timeout.is_none() && !http {
            findings.refuse(at, "at least one timeout should be configured");
        }
    }

    fn apply(&self, by: &By, _: &TargetRef, plan: &mut TrafficPlan) {
        let timeouts = &mut plan.timeouts;
        let limit = |time: Option<GoDuration>| time.map(|time| Limit::of(time.0));
        timeouts.connect.set(self.connection_timeout.map(|time| time.0), by);
        timeouts.idle.set(limit(self.idle_timeout), by);
        let Some(http) = &self.http else { return };
        timeouts.connection.set(limit(http.max_connection_duration), by);
        timeouts.request_headers.set(limit(http.request_headers_timeout), by);
        timeouts.request.set(limit(http.request_timeout), by);
        timeouts.stream_idle.set(limit(http.stream_idle_timeout), by);
        timeouts.stream.set(limit(http.max_stream_duration), by);
    }
}

#[cfg(test)]
mod tests;
