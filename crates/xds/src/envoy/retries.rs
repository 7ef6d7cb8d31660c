//! Retry policies.

use envoy_types::pb::envoy::config::route::v3 as pb;
use envoy_types::pb::envoy::config::route::v3::retry_policy as retry;
use envoy_types::pb::envoy::extensions::retry::host::omit_host_metadata::v3::OmitHostMetadataConfig;
use envoy_types::pb::envoy::extensions::retry::host::previous_hosts::v3::PreviousHostsPredicate;
use envoy_types::pb::envoy::extensions::retry::priority::previous_priorities::v3::PreviousPrioritiesConfig;
use envoy_types::pb::google::protobuf::Any;
use higuma_model::message;
use higuma_policy::plan::{HostSelection, RateLimitedBackOff, ResetFormat, Retry};

use super::message::{duration, header_matcher, host_metadata, pack, text_value, uint32};
use crate::names;

pub(super) fn policy(plan: &Retry) -> pb::RetryPolicy {
    let other_priority = |attempts: u32| {
        message!(retry::RetryPriority {
            name: "envoy.retry_priorities.previous_priorities".to_owned(),
            config_type: Some(retry::retry_priority::ConfigType::TypedConfig(pack(message!(
                PreviousPrioritiesConfig {
                    update_frequency: i32::try_from(attempts).unwrap_or(i32::MAX),
                }
            ),))),
        })
    };
    message!(pb::RetryPolicy {
        retry_on: plan.conditions.join(","),
        retriable_status_codes: plan.status_codes.clone(),
        retriable_headers: plan.response_headers.iter().map(header_matcher).collect(),
        num_retries: uint32(plan.max_retries),
        per_try_timeout: plan.per_try_timeout.and_then(duration),
        retry_back_off: Some(message!(retry::RetryBackOff {
            base_interval: duration(plan.base_interval),
            max_interval: plan.max_interval.and_then(duration),
        })),
        rate_limited_retry_back_off: plan.rate_limited.as_ref().map(rate_limited),
        retry_host_predicate: host_predicates(&plan.hosts),
        host_selection_retry_max_attempts: plan.hosts.max_attempts.into(),
        retry_priority: update_frequency(plan).map(other_priority),
    })
}

/// Returns the number of attempts after which a retry changes its priority: one, or all but the last.
///
/// With a number in between, Envoy reuses the priorities of an earlier attempt. It then crashes if the cluster has been
/// replaced by one with fewer priorities, which the owner of a service can cause.
fn update_frequency(plan: &Retry) -> Option<u32> {
    match plan.hosts.attempts_per_priority? {
        1 => Some(1),
        attempts => Some(attempts.max(plan.max_retries)),
    }
}

fn rate_limited(plan: &RateLimitedBackOff) -> retry::RateLimitedRetryBackOff {
    let headers = plan.headers.iter().map(|(name, format)| {
        let format = match format {
            ResetFormat::Seconds => retry::ResetHeaderFormat::Seconds,
            ResetFormat::UnixTimestamp => retry::ResetHeaderFormat::UnixTimestamp,
        };
        message!(retry::ResetHeader { name: name.clone(), format: format.into() })
    });
    message!(retry::RateLimitedRetryBackOff {
        reset_headers: headers.collect(),
        max_interval: duration(plan.max_interval),
    })
}

fn host_predicates(plan: &HostSelection) -> Vec<retry::RetryHostPredicate> {
    let predicate = |name: &str, config: Any| {
        message!(retry::RetryHostPredicate {
            name: format!("envoy.retry_host_predicates.{name}"),
            config_type: Some(retry::retry_host_predicate::ConfigType::TypedConfig(config)),
        })
    };
    let previous = plan
        .omits_previous
        .then(|| predicate("previous_hosts", pack(PreviousHostsPredicate::default())));
    let tagged = plan.omitted_tags.iter().map(|tags| {
        let metadata_match = Some(host_metadata(text_value(names::host_label(tags))));
        predicate("omit_host_metadata", pack(message!(OmitHostMetadataConfig { metadata_match })))
    });
    previous.into_iter().chain(tagged).collect()
}
