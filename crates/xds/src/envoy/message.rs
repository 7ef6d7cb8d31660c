//! Helpers for building common Envoy protobuf values.

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::r#type::matcher::v3::{
    RegexMatcher, StringMatcher, string_matcher::MatchPattern,
};
use envoy_types::pb::google::protobuf::{Any, BoolValue, Duration, UInt32Value};
use envoy_types::util::pack_any;
use higuma_policy::Limit;
use prost::{Message, Name};

pub(super) fn uint32(value: u32) -> Option<UInt32Value> {
    Some(UInt32Value { value })
}

pub(super) fn boolean(value: bool) -> Option<BoolValue> {
    Some(BoolValue { value })
}

pub(super) fn seconds(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

pub(super) fn milliseconds(ms: i32) -> Option<Duration> {
    Some(Duration { seconds: i64::from(ms / 1000), nanos: (ms % 1000) * 1_000_000 })
}

pub(super) fn duration(time: std::time::Duration) -> Option<Duration> {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let nanos = i32::try_from(time.subsec_nanos()).expect("invariant: subsecond nanos fit in i32");
    Some(Duration { seconds, nanos })
}

/// Encodes "no limit" as 0, because an unset field selects Envoy's default.
pub(super) fn limit(limit: Limit) -> Option<Duration> {
    match limit {
        Limit::After(time) => duration(time),
        Limit::Never => seconds(0),
    }
}

/// Encodes a limit, or returns `None` if it equals Envoy's default.
pub(super) fn unless_default(value: Limit, default: Limit) -> Option<Duration> {
    if value == default { None } else { limit(value) }
}

pub(crate) fn pack<M: Message + Name>(message: M) -> Any {
    pack_any(message)
}

/// Builds a TCP socket address. `address` must be an IP address.
pub(super) fn address(address: &str, port: u16) -> core::Address {
    let socket = core::SocketAddress {
        address: address.to_owned(),
        port_specifier: Some(core::socket_address::PortSpecifier::PortValue(u32::from(port))),
        ..Default::default()
    };
    core::Address { address: Some(core::address::Address::SocketAddress(socket)) }
}

/// Returns the config source for the ADS stream.
pub(super) fn ads() -> core::ConfigSource {
    core::ConfigSource {
        resource_api_version: core::ApiVersion::V3.into(),
        config_source_specifier: Some(core::config_source::ConfigSourceSpecifier::Ads(
            core::AggregatedConfigSource::default(),
        )),
        ..Default::default()
    }
}

pub(super) fn exact(value: String) -> StringMatcher {
    StringMatcher { match_pattern: Some(MatchPattern::Exact(value)), ..Default::default() }
}

pub(super) fn prefix(value: String) -> StringMatcher {
    StringMatcher { match_pattern: Some(MatchPattern::Prefix(value)), ..Default::default() }
}

/// Matches the entire string against an RE2 pattern.
pub(super) fn regex(regex: String) -> StringMatcher {
    let regex = RegexMatcher { regex, ..Default::default() };
    StringMatcher { match_pattern: Some(MatchPattern::SafeRegex(regex)), ..Default::default() }
}

pub(super) fn inline(bytes: &[u8]) -> core::DataSource {
    core::DataSource {
        specifier: Some(core::data_source::Specifier::InlineBytes(bytes.to_vec())),
        ..Default::default()
    }
}
