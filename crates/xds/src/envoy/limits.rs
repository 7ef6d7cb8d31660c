//! Rate limits and injected faults. Every HTTP inbound has their filters, disabled until a route
//! configures them, so that a new policy closes no connection.

use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3::RuntimeFractionalPercent;
use envoy_types::pb::envoy::config::listener::v3::Filter;
use envoy_types::pb::envoy::config::route::v3::{RateLimit, rate_limit};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::{
    LocalRateLimitDescriptor, rate_limit_descriptor,
};
use envoy_types::pb::envoy::extensions::filters::common::fault::v3::{
    FaultDelay, FaultRateLimit, fault_delay, fault_rate_limit,
};
use envoy_types::pb::envoy::extensions::filters::http::fault::v3::{
    FaultAbort, HttpFault, fault_abort,
};
use envoy_types::pb::envoy::extensions::filters::http::local_ratelimit::v3::LocalRateLimit;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpFilter;
use envoy_types::pb::envoy::extensions::filters::network::local_ratelimit::v3 as network;
use envoy_types::pb::envoy::r#type::v3::{HttpStatus, TokenBucket};
use envoy_types::pb::google::protobuf::Any;
use higuma_model::message;
use higuma_policy::plan::{
    Client, Fault, HeaderMatch, MAX_FAULTS, MAX_LIMIT_RESPONSES, Rate, RequestLimit,
};

use super::filter;
use super::http::http_filter;
use super::message::{boolean, duration, header_matcher, headers, pack, per_million, uint32};

const FAULT: &str = "envoy.filters.http.fault";
const LIMIT: &str = "envoy.filters.http.local_ratelimit";
const TOO_MANY_REQUESTS: u16 = 429;
/// As in Kuma.
const STAT_PREFIX: &str = "rate_limit";
/// Envoy requires a bucket for the requests that match no client.
const UNLIMITED: Rate = Rate { count: u32::MAX, interval: Duration::from_millis(50) };

/// The first filter has Envoy's usual name, which patches refer to.
fn name(filter: &str, index: usize) -> String {
    if index == 0 { filter.to_owned() } else { format!("{filter}.{index}") }
}

/// Returns the filters of an inbound's connection manager.
pub(super) fn filters() -> impl Iterator<Item = HttpFilter> {
    let limit = || pack(message!(LocalRateLimit { stat_prefix: STAT_PREFIX.to_owned() }));
    let limits =
        (0..MAX_LIMIT_RESPONSES).map(move |index| http_filter(&name(LIMIT, index), limit()));
    let faults =
        (0..MAX_FAULTS).map(|index| http_filter(&name(FAULT, index), pack(HttpFault::default())));
    limits.chain(faults).map(|filter| message!(HttpFilter { disabled: true, ..filter }))
}

fn bucket(Rate { count, interval }: Rate) -> Option<TokenBucket> {
    Some(message!(TokenBucket {
        max_tokens: count,
        tokens_per_fill: uint32(count),
        fill_interval: duration(interval),
    }))
}

pub(super) fn connections(rate: Rate) -> Filter {
    let config = message!(network::LocalRateLimit {
        stat_prefix: "tcp_rate_limit".to_owned(),
        token_bucket: bucket(rate),
    });
    filter::inline("envoy.filters.network.local_ratelimit", pack(config))
}

/// Returns a virtual host's configuration of each filter. A route's would give it buckets of its own.
/// `status` overrides that of the policies.
pub(super) fn requests(
    limits: &[(Client, Option<RequestLimit>)],
    mtls: bool,
    status: Option<u16>,
) -> Vec<(String, Any)> {
    let (mut configs, mut earlier) = (Vec::new(), Vec::new());
    for (client, limit) in limits {
        let conditions = HeaderMatch::all_for(client, mtls);
        if let Some(RequestLimit { rate, response }) = limit {
            let index =
                configs.iter().position(|(known, _)| *known == response).unwrap_or(configs.len());
            if index == configs.len() {
                let always = Some(message!(RuntimeFractionalPercent {
                    default_value: per_million(1_000_000),
                }));
                let config = message!(LocalRateLimit {
                    stat_prefix: STAT_PREFIX.to_owned(),
                    status: Some(message!(HttpStatus {
                        code: status.unwrap_or(response.0).into(),
                    })),
                    // The default, `UNAVAILABLE`, would make callers eject the instance.
                    rate_limited_as_resource_exhausted: response.0 == TOO_MANY_REQUESTS,
                    response_headers_to_add: headers(&response.1),
                    token_bucket: bucket(UNLIMITED),
                    filter_enabled: always.clone(),
                    filter_enforced: always,
                });
                configs.push((response, config));
            }
            add_client(&mut configs[index].1, *rate, &conditions, &earlier);
        }
        if conditions.is_empty() {
            break;
        }
        earlier.push(conditions);
    }
    configs
        .into_iter()
        .enumerate()
        .map(|(index, (_, config))| (name(LIMIT, index), pack(config)))
        .collect()
}

/// Returns a route's configuration that turns off the filters of [`requests`].
pub(super) fn exempt_from(filters: &[(String, Any)]) -> Vec<(String, Any)> {
    let config = pack(message!(LocalRateLimit {
        stat_prefix: STAT_PREFIX.to_owned(),
        token_bucket: bucket(UNLIMITED),
    }));
    filters.iter().map(|(name, _)| (name.clone(), config.clone())).collect()
}

/// Adds a bucket for the requests that meet `own`, and none of the `earlier` conditions.
fn add_client(
    config: &mut LocalRateLimit,
    rate: Rate,
    own: &[HeaderMatch],
    earlier: &[Vec<HeaderMatch>],
) {
    use rate_limit::action::{ActionSpecifier, HeaderValueMatch};
    let (key, value) = ("client".to_owned(), earlier.len().to_string());
    let all = earlier.iter().map(|conditions| (&conditions[..], false)).chain([(own, true)]);
    let actions =
        all.filter(|(conditions, _)| !conditions.is_empty()).map(|(conditions, is_expected)| {
            message!(rate_limit::Action {
                action_specifier: Some(ActionSpecifier::HeaderValueMatch(message!(
                    HeaderValueMatch {
                        descriptor_key: key.clone(),
                        descriptor_value: value.clone(),
                        expect_match: boolean(is_expected),
                        headers: conditions.iter().map(header_matcher).collect()
                    }
                ))),
            })
        });
    let actions: Vec<_> = actions.collect();
    if actions.is_empty() {
        config.token_bucket = bucket(rate);
        return;
    }
    let entries = vec![message!(rate_limit_descriptor::Entry { key, value }); actions.len()];
    config
        .descriptors
        .push(message!(LocalRateLimitDescriptor { entries, token_bucket: bucket(rate) }));
    config.rate_limits.push(message!(RateLimit { actions }));
}

/// Returns a route's configuration of each filter.
pub(super) fn faults(faults: &[(Vec<HeaderMatch>, Fault)]) -> Vec<(String, Any)> {
    let config = |(conditions, fault): &(Vec<HeaderMatch>, Fault)| {
        message!(HttpFault {
            headers: conditions.iter().map(header_matcher).collect(),
            delay: fault.delay.map(|(time, share)| message!(FaultDelay {
                percentage: per_million(share),
                fault_delay_secifier: duration(time)
                    .map(fault_delay::FaultDelaySecifier::FixedDelay),
            })),
            abort: fault.abort.map(|(status, share)| message!(FaultAbort {
                percentage: per_million(share),
                error_type: Some(fault_abort::ErrorType::HttpStatus(status.into())),
            })),
            response_rate_limit: fault.bandwidth.map(|(limit_kbps, share)| message!(
                FaultRateLimit {
                    percentage: per_million(share),
                    limit_type: Some(fault_rate_limit::LimitType::FixedLimit(message!(
                        fault_rate_limit::FixedLimit { limit_kbps }
                    ),)),
                }
            )),
        })
    };
    faults
        .iter()
        .enumerate()
        .map(|(index, fault)| (name(FAULT, index), pack(config(fault))))
        .collect()
}
