//! Helpers for building common Envoy protobuf values.

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::config::route::v3::{
    HeaderMatcher, header_matcher::HeaderMatchSpecifier,
};
use envoy_types::pb::envoy::r#type::matcher::v3::{
    RegexMatcher, StringMatcher, string_matcher::MatchPattern,
};
use envoy_types::pb::envoy::r#type::v3::fractional_percent::DenominatorType;
use envoy_types::pb::envoy::r#type::v3::{FractionalPercent, Percent};
use envoy_types::pb::google::protobuf::{
    Any, BoolValue, Duration, Struct, UInt32Value, Value, value,
};
use envoy_types::util::pack_any;
use higuma_model::message;
use higuma_policy::plan::{HeaderMatch, HeaderUpdate, Limit, ValueMatch};
use prost::{Message, Name};

pub(super) fn uint32(value: u32) -> Option<UInt32Value> {
    Some(message!(UInt32Value { value }))
}

pub(super) fn boolean(value: bool) -> Option<BoolValue> {
    Some(message!(BoolValue { value }))
}

pub(super) fn seconds(seconds: i64) -> Option<Duration> {
    Some(message!(Duration { seconds, nanos: 0 }))
}

pub(super) fn duration(time: std::time::Duration) -> Option<Duration> {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let nanos = i32::try_from(time.subsec_nanos()).expect("invariant: subsecond nanos fit in i32");
    Some(message!(Duration { seconds, nanos }))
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
    higuma_meter::checkpoint();
    pack_any(message)
}

/// Builds a TCP socket address. `address` must be an IP address.
pub(super) fn address(address: &str, port: u16) -> core::Address {
    let socket = message!(core::SocketAddress {
        address: address.to_owned(),
        port_specifier: Some(core::socket_address::PortSpecifier::PortValue(u32::from(port))),
    });
    message!(core::Address { address: Some(core::address::Address::SocketAddress(socket)) })
}

/// Returns the config source for the ADS stream.
pub(super) fn ads() -> core::ConfigSource {
    message!(core::ConfigSource {
        resource_api_version: core::ApiVersion::V3.into(),
        config_source_specifier: Some(core::config_source::ConfigSourceSpecifier::Ads(
            core::AggregatedConfigSource::default(),
        )),
    })
}

pub(super) fn exact(value: String) -> StringMatcher {
    higuma_meter::checkpoint();
    message!(StringMatcher { match_pattern: Some(MatchPattern::Exact(value)) })
}

pub(super) fn prefix(value: String) -> StringMatcher {
    higuma_meter::checkpoint();
    message!(StringMatcher { match_pattern: Some(MatchPattern::Prefix(value)) })
}

/// Matches the entire string against an RE2 pattern.
pub(super) fn regex(regex: String) -> StringMatcher {
    higuma_meter::checkpoint();
    let regex = message!(RegexMatcher { regex });
    message!(StringMatcher { match_pattern: Some(MatchPattern::SafeRegex(regex)) })
}

pub(super) fn inline(bytes: &[u8]) -> core::DataSource {
    message!(core::DataSource {
        specifier: Some(core::data_source::Specifier::InlineBytes(bytes.to_vec())),
    })
}

pub(super) fn inline_text(text: String) -> core::DataSource {
    message!(core::DataSource { specifier: Some(core::data_source::Specifier::InlineString(text)) })
}

/// Builds a plain access log format.
pub(super) fn text_format(line: String) -> core::SubstitutionFormatString {
    let format = core::substitution_format_string::Format::TextFormatSource(inline_text(line));
    message!(core::SubstitutionFormatString { format: Some(format) })
}

pub(super) fn text_value(text: String) -> Value {
    higuma_meter::checkpoint();
    message!(Value { kind: Some(value::Kind::StringValue(text)) })
}

/// Builds the metadata with an endpoint's labels, or with the one label that it must have.
pub(super) fn host_metadata(labels: Value) -> core::Metadata {
    metadata("envoy.lb", "tags", labels)
}

pub(super) fn metadata(namespace: &str, key: &str, value: Value) -> core::Metadata {
    let fields = message!(Struct { fields: [(key.to_owned(), value)].into() });
    message!(core::Metadata { filter_metadata: [(namespace.to_owned(), fields)].into() })
}

/// Returns the matcher for a value, or `None` if only its presence matters.
pub(super) fn string_matcher(value: &ValueMatch) -> Option<StringMatcher> {
    match value {
        ValueMatch::Exact(text) => Some(exact(text.clone())),
        ValueMatch::Prefix(text) => Some(prefix(text.clone())),
        ValueMatch::Regex(pattern) => Some(regex(pattern.clone())),
        ValueMatch::Present | ValueMatch::Absent => None,
    }
}

pub(super) fn header_matcher(HeaderMatch { name, value }: &HeaderMatch) -> HeaderMatcher {
    higuma_meter::checkpoint();
    let presence = HeaderMatchSpecifier::PresentMatch(*value == ValueMatch::Present);
    let specifier = string_matcher(value).map_or(presence, HeaderMatchSpecifier::StringMatch);
    message!(HeaderMatcher { name: name.clone(), header_match_specifier: Some(specifier) })
}

/// Adds a header. Unless `append` is set, it replaces any existing values.
pub(super) fn header(key: &str, value: &str, append: bool) -> core::HeaderValueOption {
    higuma_meter::checkpoint();
    use core::header_value_option::HeaderAppendAction::{
        AppendIfExistsOrAdd, OverwriteIfExistsOrAdd,
    };
    let header = message!(core::HeaderValue { key: key.to_owned(), value: value.to_owned() });
    message!(core::HeaderValueOption {
        header: Some(header),
        append_action: if append { AppendIfExistsOrAdd } else { OverwriteIfExistsOrAdd }.into(),
        keep_empty_value: value.is_empty(),
    })
}

/// Encodes a length-delimited protobuf field.
pub(super) fn field(number: u32, content: &[u8]) -> Vec<u8> {
    higuma_meter::checkpoint();
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut bytes);
    bytes
}

/// Encodes the entries of a map field in order. The generated maps have no deterministic order.
pub(super) fn map_field(number: u32, entries: &[(String, Any)]) -> Vec<u8> {
    let entry = |(key, value): &(String, Any)| {
        [field(1, key.as_bytes()), field(2, &value.encode_to_vec())].concat()
    };
    entries.iter().flat_map(|it| field(number, &entry(it))).collect()
}

pub(super) fn per_million(numerator: u32) -> Option<FractionalPercent> {
    Some(message!(FractionalPercent { numerator, denominator: DenominatorType::Million.into() }))
}

/// Converts parts per million.
pub(super) fn percent(per_million: u32) -> Option<Percent> {
    Some(message!(Percent { value: f64::from(per_million) / 10_000.0 }))
}

pub(super) fn headers(updates: &[HeaderUpdate]) -> Vec<core::HeaderValueOption> {
    updates.iter().map(|update| header(&update.name, &update.value, update.append)).collect()
}

pub(super) fn cidr(ip: std::net::IpAddr, length: u8) -> core::CidrRange {
    message!(core::CidrRange { address_prefix: ip.to_string(), prefix_len: uint32(length.into()) })
}
