//! Small parts of Envoy's messages that all generators share.

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::r#type::matcher::v3::{
    RegexMatcher, StringMatcher, string_matcher::MatchPattern,
};
use envoy_types::pb::google::protobuf::{Any, BoolValue, Duration, UInt32Value};
use envoy_types::util::pack_any;
use higuma_policy::Limit;
use prost::{Message, Name};

pub(super) fn number(value: u32) -> Option<UInt32Value> {
    Some(UInt32Value { value })
}

pub(super) fn truth(value: bool) -> Option<BoolValue> {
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
    let nanos = i32::try_from(time.subsec_nanos()).expect("invariant: below a second");
    Some(Duration { seconds, nanos })
}

/// 0 stands for no limit, and nothing for Envoy's own default.
pub(super) fn limit(limit: Limit) -> Option<Duration> {
    match limit {
        Limit::After(time) => duration(time),
        Limit::Never => seconds(0),
    }
}

/// Nothing where the limit is what Envoy takes by itself.
pub(super) fn other_than(own: Limit, envoys: Limit) -> Option<Duration> {
    if own == envoys { None } else { limit(own) }
}

pub(crate) fn pack<M: Message + Name>(message: M) -> Any {
    pack_any(message)
}

/// A socket address of TCP; `address` is the text of an IP address.
pub(super) fn address(address: &str, port: u16) -> core::Address {
    let socket = core::SocketAddress {
        address: address.to_owned(),
        port_specifier: Some(core::socket_address::PortSpecifier::PortValue(u32::from(port))),
        ..Default::default()
    };
    core::Address { address: Some(core::address::Address::SocketAddress(socket)) }
}

/// Everything comes over the one ADS stream.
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

/// The whole of it; RE2's syntax.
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
