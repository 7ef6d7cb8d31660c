//! MeshCircuitBreaker: concurrency limits and outlier detection.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

use super::{MESH_OR_SERVICES, PROXIES};
use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{
    Client, ClusterSettings, ConnectionLimits, InboundPlan, OutlierDetection, RateDetector,
};
use crate::schema::formats::{Decimal, Percent};
use crate::target::TargetKind;
use crate::violation::Field;

/// Envoy's default. A longer base time raises it.
const MAX_EJECTION_TIME: Duration = Duration::from_secs(300);

/// The limits and detectors. They apply to each proxy on its own.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshCircuitBreaker {
    /// Limits on concurrency. Requests beyond them fail with 503. There are none by default.
    pub(super) connection_limits: Option<Limits>,
    /// Ejects instances that fail. By default, only connection failures eject an instance.
    pub(super) outlier_detection: Option<Outliers>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
pub(super) struct Limits {
    /// Open connections. The HTTP/2 connections that carry requests between proxies do not count: limit those with `maxRequests`.
    #[schemars(range(min = 1))]
    max_connections: Option<u32>,
    /// Connection pools.
    #[schemars(range(min = 1))]
    max_connection_pools: Option<u32>,
    /// Requests that wait for a connection.
    #[schemars(range(min = 1))]
    max_pending_requests: Option<u32>,
    /// Retries in progress.
    #[schemars(range(min = 1))]
    max_retries: Option<u32>,
    /// Requests in progress.
    #[schemars(range(min = 1))]
    max_requests: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Outliers {
    /// Turns off all ejection, including the default.
    pub(super) disabled: Option<bool>,
    /// The time between analyses. Defaults to 10s.
    #[schemars(extend("x-positive" = true))]
    pub(super) interval: Option<GoDuration>,
    /// The time for which an instance is ejected, multiplied by its number of ejections. Defaults to 30s.
    #[schemars(extend("x-positive" = true))]
    pub(super) base_ejection_time: Option<GoDuration>,
    /// The largest percentage of instances that is ejected. Defaults to 10, so none of fewer than ten.
    #[schemars(range(max = 100))]
    pub(super) max_ejection_percent: Option<u32>,
    /// Whether connection failures and timeouts count only for localOriginFailures.
    pub(super) split_external_and_local_errors: Option<bool>,
    /// If a smaller percentage of instances is healthy, all get traffic again. Defaults to 50.
    pub(super) healthy_panic_threshold: Option<Percent>,
    /// The conditions that eject an instance.
    pub(super) detectors: Option<Detectors>,
}

#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
pub(super) struct Detectors {
    /// Responses with a status of 500 or more, and connection failures.
    pub(super) total_failures: Option<Consecutive>,
    /// Responses with the status 502, 503 or 504.
    pub(super) gateway_failures: Option<Consecutive>,
    /// Connection failures and timeouts. Requires splitExternalAndLocalErrors.
    pub(super) local_origin_failures: Option<Consecutive>,
    /// A success rate far below that of the other instances.
    pub(super) success_rate: Option<SuccessRate>,
    /// A failure rate above a threshold.
    pub(super) failure_percentage: Option<FailurePercentage>,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
pub(super) struct Consecutive {
    /// The number of failures in a row. Defaults to 5.
    #[schemars(range(min = 1))]
    consecutive: Option<u32>,
}

#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct SuccessRate {
    /// The number of instances that must have enough requests. Defaults to 5.
    #[schemars(range(min = 1))]
    pub(super) minimum_hosts: Option<u32>,
    /// The number of requests that an instance needs in an interval. Defaults to 100.
    #[schemars(range(min = 1))]
    pub(super) request_volume: Option<u32>,
    /// The distance from the mean in standard deviations. Defaults to 1.9.
    pub(super) standard_deviation_factor: Option<Decimal>,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct FailurePercentage {
    /// The number of instances that must have enough requests. Defaults to 5.
    #[schemars(range(min = 1))]
    minimum_hosts: Option<u32>,
    /// The number of requests that an instance needs in an interval. Defaults to 50.
    #[schemars(range(min = 1))]
    request_volume: Option<u32>,
    /// The percentage of failed requests. Defaults to 85.
    #[schemars(range(max = 100))]
    threshold: Option<u32>,
}

impl Conf for MeshCircuitBreaker {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let has_any = self.connection_limits.is_some() || self.outlier_detection.is_some();
        at.ensure(
            has_any,
            "",
            "at least one of connectionLimits and outlierDetection must be defined",
        );
        let (at, Some(outliers)) = (at.field("outlierDetection"), &self.outlier_detection) else {
            return;
        };
        at.ensure(
            outliers.detectors.is_some() || outliers.disabled == Some(true),
            "detectors",
            "must be defined",
        );
        let rate = outliers.detectors.as_ref().and_then(|all| all.success_rate.as_ref());
        let factor = rate.and_then(|rate| rate.standard_deviation_factor.as_ref());
        let name = "detectors.successRate.standardDeviationFactor";
        at.ensure(factor.is_none_or(|it| it.thousandths() > 0), name, "must be greater than zero");
    }
}

impl Outliers {
    fn to_plan(&self) -> Option<OutlierDetection> {
        let detectors = self.detectors.as_ref().filter(|_| self.disabled != Some(true))?;
        let count = |detector: Option<Consecutive>| detector.map(|it| it.consecutive.unwrap_or(5));
        let base_ejection = self.base_ejection_time.map_or(Duration::from_secs(30), |time| time.0);
        Some(OutlierDetection {
            interval: self.interval.map_or(Duration::from_secs(10), |time| time.0),
            base_ejection,
            max_ejection: base_ejection.max(MAX_EJECTION_TIME),
            max_percent: self.max_ejection_percent.unwrap_or(10),
            always_ejects_one: false,
            splits_errors: self.split_external_and_local_errors == Some(true),
            total_failures: count(detectors.total_failures),
            gateway_failures: count(detectors.gateway_failures),
            local_failures: count(detectors.local_origin_failures),
            success_rate: detectors.success_rate.as_ref().map(|conf| RateDetector {
                min_hosts: conf.minimum_hosts.unwrap_or(5),
                min_requests: conf.request_volume.unwrap_or(100),
                threshold: conf
                    .standard_deviation_factor
                    .as_ref()
                    .map_or(1900, Decimal::thousandths),
            }),
            failure_percentage: detectors.failure_percentage.map(|conf| RateDetector {
                min_hosts: conf.minimum_hosts.unwrap_or(5),
                min_requests: conf.request_volume.unwrap_or(50),
                threshold: conf.threshold.unwrap_or(85),
            }),
        })
    }
}

impl PolicyType for MeshCircuitBreaker {
    const NAME: &'static str = "MeshCircuitBreaker";
    const ABOUT: &'static str =
        "Limits concurrent connections and requests, and ejects instances that fail.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: Some(Section::new::<Self>(MESH_OR_SERVICES)),
        from: Some(Section::new::<Self>(&[TargetKind::Mesh])),
        rules: Some(Section::new::<Self>(&[])),
    };

    type Outbound = Self;
    type Inbound = Self;

    fn cluster(conf: &Self, _: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        let limits = conf.connection_limits.unwrap_or_default();
        cluster.limits = ConnectionLimits {
            connections: limits.max_connections,
            pools: limits.max_connection_pools,
            pending: limits.max_pending_requests,
            retries: limits.max_retries,
            requests: limits.max_requests,
        };
        let Some(outliers) = &conf.outlier_detection else { return Ok(()) };
        cluster.outliers = outliers.to_plan();
        if cluster.outliers.is_some() {
            let (panic, own) =
                (cluster.panic.get_or_insert_default(), &outliers.healthy_panic_threshold);
            panic.threshold = own.as_ref().map_or(panic.threshold, Percent::per_million);
        }
        Ok(())
    }

    fn inbound(conf: &Self, _: &Client, cx: &mut Apply<'_>, plan: &mut InboundPlan) -> Applied {
        Self::cluster(conf, cx, &mut plan.cluster)
    }
}
