//! Durations in Go's format: `1h30m`, `250ms`, `1.5s`.

use std::fmt;
use std::time::Duration;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A duration in a manifest, between zero and 100 years.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GoDuration(pub Duration);

const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

const UNITS: [(&str, u64); 7] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

fn parse(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let (mut rest, mut nanos) = (text, 0.0);
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let unit = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        let (_, size) = UNITS.into_iter().find(|(name, _)| *name == &rest[..unit])?;
        #[expect(clippy::cast_precision_loss, reason = "units are small")]
        let size = size as f64;
        nanos += number * size;
        rest = &rest[unit..];
    }
    let parsed = Duration::try_from_secs_f64(nanos / 1e9).ok()?;
    (!text.is_empty() && parsed <= MAX_DURATION).then_some(parsed)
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

struct DurationVisitor;

impl Visitor<'_> for DurationVisitor {
    type Value = GoDuration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a non-negative duration such as 30s, 1h30m or 250ms")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<GoDuration, E> {
        parse(text).map(GoDuration).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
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
            let duration = parse(input).map(GoDuration);
            assert_eq!(duration, Some(GoDuration(Duration::from_millis(millis))), "{input}");
            assert_eq!(duration.unwrap().to_string(), formatted);
            assert_eq!(parse(formatted), parse(input));
        }
        assert_eq!(GoDuration(Duration::from_nanos(1_500)).to_string(), "1.5µs");
        for invalid in ["", "10", "s", "-1s", "1d", "1 s", "1e9h", "99999999h", "1s2", "..s"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
