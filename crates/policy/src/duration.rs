//! Kuma's duration formats. Each API field accepts exactly one of them.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A policy duration in Go's format (`1h30m`, `250ms`, `1.5s`), between zero and 100 years.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GoDuration(pub Duration);

const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The limit of `google.protobuf.Duration`: 10,000 years.
const MAX_PROTO_SECONDS: u64 = 315_576_000_000;

const UNITS: [(&str, Duration); 10] = [
    ("ns", Duration::from_nanos(1)),
    ("us", Duration::from_micros(1)),
    ("µs", Duration::from_micros(1)),
    ("ms", Duration::from_millis(1)),
    ("s", Duration::from_secs(1)),
    ("m", Duration::from_mins(1)),
    ("h", Duration::from_hours(1)),
    ("d", Duration::from_hours(24)),
    ("w", Duration::from_hours(7 * 24)),
    ("y", Duration::from_hours(365 * 24)),
];

/// Splits `1h30m` into numbers and their units. Returns `None` if the text is empty or has a unit
/// that is not in `units`.
fn terms<'a>(mut text: &'a str, units: &[&str]) -> Option<Vec<(&'a str, Duration)>> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut terms = Vec::new();
    while terms.is_empty() || !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|c| !is_numeric(c))?);
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let (_, size) =
            UNITS.into_iter().find(|(name, _)| *name == unit && units.contains(name))?;
        terms.push((number, size));
        text = rest;
    }
    Some(terms)
}

/// Parses a certificate's `expiration` in a Mesh: one integer and a unit from `ms` to `y`.
pub fn parse_expiration(text: &str) -> Option<Duration> {
    let [(number, unit)] = terms(text, &["ms", "s", "m", "h", "d", "w", "y"])?[..] else {
        return None;
    };
    let unit = u64::try_from(unit.as_millis()).ok()?;
    Some(Duration::from_millis(unit.saturating_mul(number.parse().ok()?)))
}

/// Parses a token's `validFor`, such as `1d12h`: integers with units from `s` to `d`.
pub fn parse_valid_for(text: &str) -> Option<Duration> {
    terms(text, &["s", "m", "h", "d"])?
        .into_iter()
        .try_fold(Duration::ZERO, |sum, (number, unit)| {
            sum.checked_add(unit.checked_mul(number.parse().ok()?)?)
        })
}

/// Parses a proto3 JSON duration, such as `-1.5s`. The result displays in canonical form.
pub fn parse_proto(text: &str) -> Option<prost_types::Duration> {
    let number = text.strip_suffix('s')?;
    let (seconds, fraction) = number.split_once('.').unwrap_or((number, ""));
    // prost alone would reject `1.s` and silently drop a tenth decimal.
    let parsed: prost_types::Duration = format!("{seconds}.{fraction}0s").parse().ok()?;
    (fraction.len() <= 9 && parsed.seconds.unsigned_abs() <= MAX_PROTO_SECONDS).then_some(parsed)
}

/// Parses a duration in Go's format, such as `1m30s`.
pub fn parse_go(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos = 0.0;
    for (number, unit) in terms(text, &["ns", "us", "µs", "ms", "s", "m", "h"])? {
        nanos += number.parse::<f64>().ok()? * unit.as_nanos() as f64;
    }
    Duration::try_from_secs_f64(nanos / 1e9).ok().filter(|parsed| *parsed <= MAX_DURATION)
}

impl fmt::Display for GoDuration {
    /// Formats the duration like Go, so that API responses match Kuma's.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = self.0.as_nanos();
        let in_unit = |scale: u128, unit: &str| {
            let text = format!(
                "{}.{:0width$}",
                nanos / scale,
                nanos % scale,
                width = scale.ilog10() as usize
            );
            format!("{}{unit}", text.trim_end_matches('0').trim_end_matches('.'))
        };
        match nanos {
            0 => return f.write_str("0s"),
            1..1_000 => return write!(f, "{nanos}ns"),
            1_000..1_000_000 => return f.write_str(&in_unit(1_000, "µs")),
            1_000_000..1_000_000_000 => return f.write_str(&in_unit(1_000_000, "ms")),
            _ => {}
        }
        let seconds = self.0.as_secs();
        let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
        if hours > 0 {
            write!(f, "{hours}h")?;
        }
        if hours + minutes > 0 {
            write!(f, "{minutes}m")?;
        }
        let rest = format!("{}.{:09}", seconds % 60, self.0.subsec_nanos());
        write!(f, "{}s", rest.trim_end_matches('0').trim_end_matches('.'))
    }
}

impl<'de> Deserialize<'de> for GoDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(DurationVisitor)
    }
}

impl JsonSchema for GoDuration {
    fn schema_name() -> Cow<'static, str> {
        "Duration".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "format": "duration", "examples": ["5s"]})
    }
}

struct DurationVisitor;

impl Visitor<'_> for DurationVisitor {
    type Value = GoDuration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a non-negative duration such as 30s, 1h30m or 250ms")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<GoDuration, E> {
        parse_go(text).map(GoDuration).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

impl Serialize for GoDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_formats_differ() {
        for (text, expiration, valid_for) in [
            ("2d", Some(48), Some(48)),
            ("1y", Some(8760), None),
            ("1d12h", None, Some(36)),
            ("1.5h", None, None),
        ] {
            assert_eq!(parse_expiration(text), expiration.map(Duration::from_hours), "{text}");
            assert_eq!(parse_valid_for(text), valid_for.map(Duration::from_hours), "{text}");
        }
    }

    #[test]
    fn parses_and_formats_go_durations() {
        for (input, millis, formatted) in [
            ("0", 0, "0s"),
            ("0s", 0, "0s"),
            ("10s", 10_000, "10s"),
            ("1h", 3_600_000, "1h0m0s"),
            ("1h30m", 5_400_000, "1h30m0s"),
            ("90m", 5_400_000, "1h30m0s"),
            ("1.5s", 1_500, "1.5s"),
            ("61s", 61_000, "1m1s"),
            ("250ms", 250, "250ms"),
            ("1m0.5s", 60_500, "1m0.5s"),
        ] {
            let duration = parse_go(input).map(GoDuration);
            assert_eq!(duration, Some(GoDuration(Duration::from_millis(millis))), "{input}");
            assert_eq!(duration.unwrap().to_string(), formatted);
            assert_eq!(parse_go(formatted), parse_go(input));
        }
        assert_eq!(GoDuration(Duration::from_nanos(1_500)).to_string(), "1.5µs");
        for invalid in ["", "10", "s", "-1s", "1d", "1 s", "1e9h", "99999999h", "1s2", "..s"] {
            assert_eq!(parse_go(invalid), None, "{invalid}");
        }
    }
}
