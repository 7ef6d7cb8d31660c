//! Matches a request against a route, as Envoy does.

use higuma_api::query::Call;
use higuma_policy::plan::{HeaderMatch, PathMatch, RequestMatch, ValueMatch};
use regex::bytes::RegexBuilder;

/// A longer pattern can take seconds to compile with Unicode, if it ignores case.
const MAX_FOLDED_BYTES: usize = 128;
/// Enough to have the CPU time checked before each pattern.
const COMPILATION_STEPS: usize = 10_000;

pub(super) fn matches(conditions: &RequestMatch, call: &Call) -> bool {
    let (path, query) = call.path.split_once('?').unwrap_or((&call.path, ""));
    let is_path = match &conditions.path {
        PathMatch::Any => true,
        PathMatch::Exact(exact) => path == exact,
        PathMatch::Prefix(prefix) => call.path.starts_with(prefix),
        PathMatch::Segments(prefix) => {
            path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        }
        PathMatch::Regex(pattern) => is_full_match(pattern, path),
    };
    // Only the first occurrence of a parameter counts.
    let parameter = |name: &str| {
        let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    };
    is_path
        && has_headers(&conditions.headers, call)
        && conditions.query.iter().all(|(name, condition)| is_met(condition, parameter(name)))
}

/// One value of a repeated header is enough to meet a condition.
pub(super) fn has_headers(conditions: &[HeaderMatch], call: &Call) -> bool {
    conditions.iter().all(|it| match values(call, &it.name)[..] {
        [] => is_met(&it.value, None),
        ref all => all.iter().any(|value| is_met(&it.value, Some(value))),
    })
}

fn values<'a>(call: &'a Call, name: &str) -> Vec<&'a str> {
    let named = |name: &str| -> Vec<&str> {
        let all = call.headers.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name));
        all.map(|(_, value)| value.as_str()).collect()
    };
    match name {
        ":method" => vec![&call.method],
        ":path" => vec![&call.path],
        ":authority" => vec![named("host").first().copied().unwrap_or(&call.host)],
        name => named(name),
    }
}

fn is_met(condition: &ValueMatch, value: Option<&str>) -> bool {
    match (condition, value) {
        (ValueMatch::Absent, value) => value.is_none(),
        (_, None) => false,
        (ValueMatch::Present, Some(_)) => true,
        (ValueMatch::Exact(exact), Some(value)) => value == exact,
        (ValueMatch::Prefix(prefix), Some(value)) => value.starts_with(prefix),
        (ValueMatch::Regex(pattern), Some(value)) => is_full_match(pattern, value),
    }
}

fn is_full_match(pattern: &str, text: &str) -> bool {
    higuma_meter::charge(COMPILATION_STEPS);

    // Envoy matches bytes, but the `regex` crate needs Unicode for classes such as `\pL`.
    let mut builder = RegexBuilder::new(&format!("^(?:{pattern})$"));
    let mut regex = builder.unicode(false).build();
    if regex.is_err() && (pattern.len() <= MAX_FOLDED_BYTES || !pattern.contains("(?")) {
        regex = builder.unicode(true).build();
    }
    regex.is_ok_and(|regex| regex.is_match(text.as_bytes()))
}
