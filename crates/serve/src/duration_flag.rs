//! The parser for all duration flags.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Input limits that keep the sum below `u64::MAX` seconds, where `humantime` can panic.
const MAX_BYTES: usize = 64;
const MAX_NUMBER_BYTES: usize = 10;

/// Parses a duration such as `500ms`, `90s` or `1h30m`. The bounds use the same syntax.
///
/// # Errors
/// Returns a usage message if the duration is malformed or out of range.
pub fn duration(text: &str, range: RangeInclusive<&str>) -> Result<Duration, String> {
    let (min, max) = range.into_inner();
    let parsed = parse(text).filter(|value| (parse(min)..=parse(max)).contains(&Some(*value)));
    parsed.ok_or_else(|| format!("expected a duration from {min} to {max}, such as 90s or 1h"))
}

/// Parses a [`duration`] that is a whole number of seconds.
///
/// # Errors
/// Returns a usage message if the duration is malformed, out of range or fractional.
pub fn whole_seconds(text: &str, range: RangeInclusive<&str>) -> Result<Duration, String> {
    let parsed = Some(duration(text, range)?).filter(|value| value.subsec_nanos() == 0);
    parsed.ok_or_else(|| "expected whole seconds".to_owned())
}

fn parse(text: &str) -> Option<Duration> {
    let is_too_long = text.len() > MAX_BYTES
        || text.split(char::is_alphabetic).any(|number| number.len() > MAX_NUMBER_BYTES);
    // `M` means months, so a mistyped `30m` would create a token that is valid for years.
    if is_too_long || text.contains('M') {
        return None;
    }
    humantime::parse_duration(text.strip_prefix('+').unwrap_or(text)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_unit_and_are_bounded() {
        for (text, millis) in [("1ms", 1), ("90s", 90_000), ("1h30m", 5_400_000)] {
            assert_eq!(duration(text, "1ms"..="90m"), Ok(Duration::from_millis(millis)));
        }
        for text in ["", "10", "s", "0s", "-1s", "91d", "1M", "18446744073709551615s1000ms"] {
            assert!(duration(text, "1ms"..="90d").is_err(), "{text}");
        }
    }
}
