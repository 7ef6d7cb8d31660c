//! Default retries, for requests that no application received and for safe requests whose
//! connection was lost before the response began.

use envoy_types::pb::envoy::config::route::v3 as pb;
use envoy_types::pb::envoy::config::route::v3::header_matcher::HeaderMatchSpecifier;
use envoy_types::pb::envoy::config::route::v3::retry_policy as retry;
use envoy_types::pb::envoy::extensions::retry::host::previous_hosts::v3::PreviousHostsPredicate;
use envoy_types::pb::envoy::extensions::retry::priority::previous_priorities::v3::PreviousPrioritiesConfig;

use super::message::{milliseconds, pack, regex, uint32};

/// Matches Kuma's default.
const MAX_RETRIES: u32 = 5;
const RETRY_ON: &str = "connect-failure,refused-stream,reset-before-request,retriable-headers";
/// Set by an inbound on local replies to requests that never reached the application, so the
/// caller's Envoy can retry on another instance. Applications can neither set nor see it.
pub(super) const UNDELIVERED_HEADER: &str = "x-higuma-undelivered";
/// The retries span about a second, longer than with Kuma's 25 and 250 ms. If one endpoint is
/// ejected and the only other is not listening yet, retries must continue until Envoy ejects that
/// one too and enters panic mode (0.3 s observed under load).
const RETRY_BASE_MS: i32 = 50;
const RETRY_MAX_MS: i32 = 1_000;
/// Attempts to select a host that this request has not failed on.
const MAX_HOST_SELECTIONS: i64 = 5;
/// Number of failed attempts before a retry moves to the next priority.
const ATTEMPTS_PER_PRIORITY: i32 = 2;

/// An application may close an idle connection just as the inbound reuses it.
const INBOUND_RETRY_ON: &str = "refused-stream,reset-before-request";
const INBOUND_RETRIES: u32 = 2;
const INBOUND_BASE_MS: i32 = 5;
/// RFC 9110, section 9.2.1.
const SAFE_METHODS: &str = "GET|HEAD|OPTIONS|TRACE";

/// Retries undelivered requests on another host, then on another priority.
pub(super) fn outbound() -> pb::RetryPolicy {
    let other_host = retry::RetryHostPredicate {
        name: "envoy.retry_host_predicates.previous_hosts".to_owned(),
        config_type: Some(retry::retry_host_predicate::ConfigType::TypedConfig(pack(
            PreviousHostsPredicate {},
        ))),
    };
    let other_priority = retry::RetryPriority {
        name: "envoy.retry_priorities.previous_priorities".to_owned(),
        config_type: Some(retry::retry_priority::ConfigType::TypedConfig(pack(
            PreviousPrioritiesConfig { update_frequency: ATTEMPTS_PER_PRIORITY },
        ))),
    };
    pb::RetryPolicy {
        retry_on: RETRY_ON.to_owned(),
        num_retries: uint32(MAX_RETRIES),
        retry_back_off: Some(retry::RetryBackOff {
            base_interval: milliseconds(RETRY_BASE_MS),
            max_interval: milliseconds(RETRY_MAX_MS),
        }),
        retry_host_predicate: vec![other_host],
        host_selection_retry_max_attempts: MAX_HOST_SELECTIONS,
        retry_priority: Some(other_priority),
        retriable_headers: vec![pb::HeaderMatcher {
            name: UNDELIVERED_HEADER.to_owned(),
            header_match_specifier: Some(HeaderMatchSpecifier::PresentMatch(true)),
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// Retries on another connection to the same application.
pub(super) fn inbound() -> pb::RetryPolicy {
    pb::RetryPolicy {
        retry_on: INBOUND_RETRY_ON.to_owned(),
        num_retries: uint32(INBOUND_RETRIES),
        retry_back_off: Some(retry::RetryBackOff {
            base_interval: milliseconds(INBOUND_BASE_MS),
            max_interval: None,
        }),
        ..Default::default()
    }
}

/// Copies `route` for safe methods, which are retried even if they may have been received.
pub(super) fn for_safe_methods(route: &pb::Route) -> pb::Route {
    let mut route = route.clone();
    let methods = HeaderMatchSpecifier::StringMatch(regex(SAFE_METHODS.to_owned()));
    route.r#match.get_or_insert_default().headers.push(pb::HeaderMatcher {
        name: ":method".to_owned(),
        header_match_specifier: Some(methods),
        ..Default::default()
    });
    if let Some(pb::route::Action::Route(action)) = &mut route.action
        && let Some(policy) = &mut action.retry_policy
    {
        policy.retry_on.push_str(",reset");
    }
    route
}
