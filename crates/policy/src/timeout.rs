//! MeshTimeout: connection and request timeouts.

use serde::{Deserialize, Serialize};

use crate::document::{AllowedTargets, Conf, PolicyKind, Violations};
use crate::duration::GoDuration;
use crate::plan::{Limit, PolicyRef, TrafficPlan};
use crate::target::{AllowedKinds, TargetKind, TargetRef};

pub const MESH_TIMEOUT: PolicyKind = PolicyKind::new::<Timeout>();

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
    const TARGETS: AllowedTargets = AllowedTargets {
        top: AllowedKinds {
            supported: &[
                TargetKind::Mesh,
                TargetKind::Dataplane,
                TargetKind::MeshSubset,
                TargetKind::MeshService,
                TargetKind::MeshServiceSubset,
            ],
            unimplemented: &[TargetKind::MeshGateway, TargetKind::MeshHTTPRoute],
        },
        to: AllowedKinds {
            supported: &[TargetKind::Mesh, TargetKind::MeshService],
            unimplemented: &[
                TargetKind::MeshExternalService,
                TargetKind::MeshMultiZoneService,
                TargetKind::MeshHTTPRoute,
            ],
        },
        from: AllowedKinds { supported: &[TargetKind::Mesh], unimplemented: &[] },
    };

    fn validate(&self, path: &str, violations: &mut Violations) {
        if self.connection_timeout.is_some_and(|duration| duration.0.is_zero()) {
            violations.add(format!("{path}.connectionTimeout"), "must be greater than zero");
        }
        let http = self.http.as_ref().is_some_and(|http| *http != Http::default());
        if self.connection_timeout.is_none() && self.idle_timeout.is_none() && !http {
            violations.add(path, "at least one timeout should be configured");
        }
    }

    fn apply(&self, policy: &PolicyRef, _: &TargetRef, plan: &mut TrafficPlan) {
        let timeouts = &mut plan.timeouts;
        let limit = |duration: Option<GoDuration>| {
            duration.map(|duration| Limit::from_duration(duration.0))
        };
        timeouts.connect.set(self.connection_timeout.map(|duration| duration.0), policy);
        timeouts.idle.set(limit(self.idle_timeout), policy);
        let Some(http) = &self.http else { return };
        timeouts.connection.set(limit(http.max_connection_duration), policy);
        timeouts.request_headers.set(limit(http.request_headers_timeout), policy);
        timeouts.request.set(limit(http.request_timeout), policy);
        timeouts.stream_idle.set(limit(http.stream_idle_timeout), policy);
        timeouts.stream.set(limit(http.max_stream_duration), policy);
    }
}

#[cfg(test)]
mod tests;
