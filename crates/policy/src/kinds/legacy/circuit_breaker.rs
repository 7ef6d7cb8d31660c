//! CircuitBreaker: the predecessor of MeshCircuitBreaker, for outbounds only.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::duration::GoDuration;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::circuit_breaker::{
    self as new, Consecutive, FailurePercentage, Limits, MeshCircuitBreaker,
};
use crate::plan::ClusterSettings;
use crate::violation::Field;

/// The limits and detectors. The defaults are those of MeshCircuitBreaker.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CircuitBreaker {
    /// The time between analyses.
    #[schemars(extend("x-positive" = true))]
    interval: Option<GoDuration>,
    /// The time for which an instance is ejected, multiplied by its number of ejections.
    #[schemars(extend("x-positive" = true))]
    base_ejection_time: Option<GoDuration>,
    /// The largest percentage of instances that is ejected.
    #[schemars(range(max = 100))]
    max_ejection_percent: Option<u32>,
    /// Whether connection failures and timeouts count only for localErrors.
    #[serde(default)]
    split_external_and_local_errors: bool,
    /// The conditions that eject an instance.
    detectors: Option<Detectors>,
    /// Limits on concurrency.
    thresholds: Option<Limits>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
struct Detectors {
    /// Responses with a status of 500 or more, and connection failures.
    total_errors: Option<Consecutive>,
    /// Responses with the status 502, 503 or 504.
    gateway_errors: Option<Consecutive>,
    /// Connection failures and timeouts. Requires splitExternalAndLocalErrors.
    local_errors: Option<Consecutive>,
    /// A success rate far below that of the other instances.
    standard_deviation: Option<StandardDeviation>,
    /// A failure rate above a threshold.
    failure: Option<FailurePercentage>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct StandardDeviation {
    /// The number of requests that an instance needs in an interval.
    request_volume: Option<u32>,
    /// The number of instances that must have enough requests.
    minimum_hosts: Option<u32>,
    /// The distance from the mean in standard deviations.
    factor: Option<f64>,
}

impl Conf for CircuitBreaker {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let has_any = self.detectors.is_some() || self.thresholds.is_some();
        at.ensure(has_any, "", "at least one of detectors and thresholds must be defined");
    }
}

impl PolicyType for CircuitBreaker {
    const NAME: &'static str = "CircuitBreaker";
    const ABOUT: &'static str = "Limits outbound concurrency and ejects instances that fail. Only the most \
        specific one applies, and none where a MeshCircuitBreaker does.";
    const SHAPE: Shape = Shape::Legacy { conf: Some(Section::new::<Self>(&[])) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshCircuitBreaker"];

    type Outbound = Self;
    type Inbound = Unused;

    fn cluster(conf: &Self, cx: &mut Apply<'_>, cluster: &mut ClusterSettings) -> Applied {
        let outlier_detection = conf.detectors.as_ref().map(|detectors| new::Outliers {
            disabled: None,
            interval: conf.interval,
            base_ejection_time: conf.base_ejection_time,
            max_ejection_percent: conf.max_ejection_percent,
            split_external_and_local_errors: Some(conf.split_external_and_local_errors),
            healthy_panic_threshold: None,
            detectors: Some(new::Detectors {
                total_failures: detectors.total_errors,
                gateway_failures: detectors.gateway_errors,
                local_origin_failures: detectors.local_errors,
                success_rate: detectors.standard_deviation.as_ref().map(|conf| new::SuccessRate {
                    minimum_hosts: conf.minimum_hosts,
                    request_volume: conf.request_volume,
                    standard_deviation_factor: conf.factor.map(Into::into),
                }),
                failure_percentage: detectors.failure,
            }),
        });
        let converted =
            MeshCircuitBreaker { connection_limits: conf.thresholds, outlier_detection };
        MeshCircuitBreaker::cluster(&converted, cx, cluster)
    }
}
