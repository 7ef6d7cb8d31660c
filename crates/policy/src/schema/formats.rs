//! The string formats that schemas refer to. They reject what Envoy would.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::{log_format, regex};
use crate::duration::{GoDuration, parse_go};
use crate::kind::SpecSource;
use crate::tags::has_name_syntax;
use crate::violation::excerpt;

/// Envoy allows 16 KiB, and escaping can double a value's length.
const MAX_HEADER_VALUE_BYTES: usize = 4096;
const MAX_NAME_BYTES: usize = 256;
const MAX_PATH_BYTES: usize = 1024;

/// Checks `text` against the schema's `format` and returns its canonical form.
pub(super) fn check(schema: &Value, text: &str, source: SpecSource) -> Result<String, String> {
    let ensure = |is_valid: bool, reason: &str| is_valid.then_some(()).ok_or_else(|| reason.into());
    let result = match schema["format"].as_str().unwrap_or_default() {
        "duration" => return duration(text, schema["x-positive"] == true, source),
        "regex" => regex::check(text),
        "log-format" => log_format::check(text),
        "header-name" => ensure(
            is_header_name(text) && !text.contains(char::is_uppercase),
            "must be a lowercase header name, such as x-request-id",
        ),
        "mutable-header" => mutable_header(text),
        "header-value" if log_format::has_legacy_operator(text) => {
            Err("must not use PER_REQUEST_STATE, or a metadata operator with a JSON list"
                .to_owned())
        }
        "header-value" if source == SpecSource::User && text.contains("%QUERY_PARAM(") => {
            Err("must not use QUERY_PARAM, with which a caller could add any header".to_owned())
        }
        "header-value" => ensure(
            text.len() <= MAX_HEADER_VALUE_BYTES && !text.contains(|c: char| c.is_control()),
            "must have at most 4096 bytes and no control characters",
        ),
        "url-path" => ensure(
            text.starts_with('/') && is_path_text(text),
            "must be an absolute URL path without a query, such as /api",
        ),
        "hostname" => ensure(
            is_hostname(text) && !text.contains(char::is_uppercase),
            "must be a lowercase DNS name, such as api.example.com",
        ),
        "file-path" => file_path(text),
        "host-port" => ensure(host_port(text, None).is_some(), "must be HOST:PORT"),
        "endpoint" => {
            ensure(host_port(text, Some(1)).is_some(), "must be HOST or HOST:PORT, with no scheme")
        }
        // A denial that uses an impossible name would never match.
        "name" if source == SpecSource::User => {
            ensure(has_name_syntax(text), "may contain only letters, digits and . - _ : /")
        }
        "url" => ensure(url(text).is_some(), "must be an http or https URL without a query"),
        "host" => ensure(
            is_hostname(text) || text.parse::<IpAddr>().is_ok(),
            "must be a DNS name or an IP address",
        ),
        "request-target" => ensure(
            text.starts_with('/') && is_path_text(&text.replace('?', "")),
            "must be an absolute URL path of at most 1,024 bytes, such as /health",
        ),
        "token" => {
            ensure(is_header_name(text.trim_start_matches(':')), "must be a header or cookie name")
        }
        "authority" => ensure(host_port(text, Some(1)).is_some(), "must be HOST or HOST:PORT"),
        "base64" => ensure(
            base64(text).is_some_and(|bytes| !bytes.is_empty()),
            "must be base64, and not empty",
        ),
        "spiffe-id" => spiffe_id(text, source),
        _ => Ok(()),
    };
    result.map(|()| text.to_owned())
}

fn duration(text: &str, is_positive: bool, source: SpecSource) -> Result<String, String> {
    let Some(duration) = parse_go(text) else {
        let text = excerpt(text);
        return Err(format!("must be a non-negative duration such as 30s or 250ms, not {text:?}"));
    };
    if is_positive && duration.is_zero() {
        return Err("must be greater than zero".to_owned());
    }
    // Envoy truncates to milliseconds, and zero disables most timeouts.
    if source == SpecSource::User && !duration.is_zero() && duration < Duration::from_millis(1) {
        return Err("must be at least 1ms".to_owned());
    }
    Ok(GoDuration(duration).to_string())
}

/// Checks a port number or the name of an inbound.
pub(super) fn port_or_name(value: &Value) -> Result<Value, String> {
    let is_port = value.as_u64().is_some_and(|port| (1..=u16::MAX.into()).contains(&port));
    let is_name = value.as_str().is_some_and(|name| (1..=63).contains(&name.len()));
    let reason = "must be a port from 1 to 65535, or the name of an inbound";
    (is_port || is_name).then(|| value.clone()).ok_or_else(|| reason.to_owned())
}

pub(crate) fn spiffe_id(text: &str, source: SpecSource) -> Result<(), String> {
    let id = text.strip_prefix("spiffe://").unwrap_or_default();
    let is_valid_char = |c: u8| c.is_ascii_alphanumeric() || b"-._/:".contains(&c);
    if id.is_empty() || id.ends_with('/') || !id.bytes().all(is_valid_char) {
        let reason = "must be a SPIFFE ID without a trailing slash, such as spiffe://default/web";
        return Err(reason.to_owned());
    }
    let trust_domain = id.split('/').next().unwrap_or_default();
    if source == SpecSource::User
        && (id.contains("//") || trust_domain.contains(char::is_uppercase))
    {
        return Err("must have a lowercase trust domain and no empty path segment".to_owned());
    }
    Ok(())
}

/// Returns whether `text` is a token (RFC 9110, section 5.6.2).
pub(crate) fn is_header_name(text: &str) -> bool {
    let is_valid = |c: u8| c.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&c);
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_valid)
}

/// Envoy obeys these if a route sets them. More retries than a policy states can crash it, and statistics are never freed.
const RESERVED_HEADERS: [&str; 2] = ["x-envoy-max-retries", "x-envoy-upstream-alt-stat-name"];

/// Checks the name of a header that a route adds or removes.
pub(crate) fn mutable_header(text: &str) -> Result<(), String> {
    if text.starts_with(':') || text.eq_ignore_ascii_case("host") {
        return Err("cannot be modified as a header: rewrite the host or path instead".to_owned());
    }
    if RESERVED_HEADERS.iter().any(|name| text.eq_ignore_ascii_case(name)) {
        return Err("is reserved, because it would override a limit of the proxy".to_owned());
    }
    is_header_name(text).then_some(()).ok_or_else(|| "must be a header name".to_owned())
}

/// Returns whether `text` can be part of the path of a request.
pub(crate) fn is_path_text(text: &str) -> bool {
    let is_valid = |c: u8| c.is_ascii_graphic() && !b"?#\\".contains(&c);
    text.len() <= MAX_PATH_BYTES && text.bytes().all(is_valid)
}

/// Checks the path of a log file.
pub(crate) fn file_path(text: &str) -> Result<(), String> {
    let is_file = text.starts_with('/') && !text.ends_with('/');
    if !is_file || text.len() > MAX_PATH_BYTES || text.contains(|c: char| c.is_control()) {
        return Err("must be the absolute path of a file, such as /dev/stdout".to_owned());
    }
    // Envoy quotes the path in the error that identifies an unwritable file.
    if text.contains('\'') { Err("must not contain a single quote".to_owned()) } else { Ok(()) }
}

pub(crate) fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_valid = |c: u8| c.is_ascii_alphanumeric() || b"-_".contains(&c);
        (1..=63).contains(&label.len()) && label.bytes().all(is_valid) && !label.starts_with('-')
    };
    text.len() <= 253 && text.split('.').all(is_label) && text.parse::<IpAddr>().is_err()
}

/// Parses `HOST:PORT` or, if there is a `default` port, `HOST`. An IPv6 address is in brackets.
pub(crate) fn host_port(text: &str, default: Option<u16>) -> Option<(&str, u16)> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) if !port.starts_with('+') => (host, port.parse().ok()?),
        _ => (text, default?),
    };
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok().then_some(ip)?,
        None => {
            (is_hostname(host) || host.parse::<std::net::Ipv4Addr>().is_ok()).then_some(host)?
        }
    };
    (port != 0).then_some((host, port))
}

/// Parses a URL into whether it is https, its host, its port and its path, which may be empty.
pub(crate) fn url(text: &str) -> Option<(bool, &str, u16, &str)> {
    let (scheme, rest) =
        text.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (host, port) = host_port(authority, Some(if scheme == "https" { 443 } else { 80 }))?;
    is_path_text(path).then_some((scheme == "https", host, port, path))
}

pub(crate) fn base64(text: &str) -> Option<Vec<u8>> {
    base64::Engine::decode(&base64::engine::general_purpose::STANDARD, text).ok()
}

/// A non-negative number: an integer, or a decimal number in a string.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[schemars(extend("type" = ["integer", "string"], "format" = "decimal", "examples" = [2, "1.5"]))]
pub(crate) struct Decimal(Value);

impl Decimal {
    pub(crate) fn thousandths(&self) -> u32 {
        (to_decimal(&self.0).unwrap_or_default() * 1000.0).round() as u32
    }
}

fn to_decimal(value: &Value) -> Option<f64> {
    let number = match value {
        Value::String(text) => text.parse().ok()?,
        other => f64::from(u32::try_from(other.as_u64()?).ok()?),
    };
    (0.0..=1e6).contains(&number).then_some(number)
}

pub(super) fn decimal(value: &Value) -> Result<Value, String> {
    let reason = "must be from 0 to 1000000: an integer, or a decimal number in quotes";
    to_decimal(value).map(|_| value.clone()).ok_or_else(|| reason.to_owned())
}

/// Checks a floating-point field of a legacy kind against the schema's `maximum`.
pub(super) fn number(schema: &Value, value: &Value) -> Result<Value, String> {
    let max = schema["maximum"].as_f64().unwrap_or(1e6);
    let number = value
        .as_f64()
        .or_else(|| value.as_str()?.parse().ok())
        .filter(|it| (0.0..=max).contains(it));
    let canonical = |it: f64| if it.fract() == 0.0 { Value::from(it as u64) } else { it.into() };
    number.map(canonical).ok_or_else(|| format!("must be a number from 0 to {max}"))
}

/// Converts a percentage to parts per million.
pub(crate) fn per_million(percent: f64) -> u32 {
    (percent * 10_000.0).round() as u32
}

/// A percentage: an integer, or a decimal number in a string.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[schemars(extend("type" = ["integer", "string"], "format" = "percent", "examples" = [10, "0.5"]))]
pub(crate) struct Percent(Value);

impl Percent {
    /// Returns the share in parts per million.
    pub(crate) fn per_million(&self) -> u32 {
        per_million(to_percent(&self.0).unwrap_or_default())
    }
}

fn to_percent(value: &Value) -> Option<f64> {
    to_decimal(value).filter(|number| *number <= 100.0)
}

pub(super) fn percent(value: &Value) -> Result<Value, String> {
    let reason = "must be from 0 to 100: an integer, or a decimal number in quotes";
    to_percent(value).map(|_| value.clone()).ok_or_else(|| reason.to_owned())
}

impl From<f64> for Decimal {
    fn from(number: f64) -> Self {
        Self(number.to_string().into())
    }
}
