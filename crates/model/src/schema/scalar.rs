//! Parsing and canonicalization of proto3 JSON scalars.
//!
//! `prost-reflect` is not a substitute: it accepts `"+1"`, `"NaN"` and inexact integers, and it
//! pads fractional timestamps, which would change stored specs.

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::walk::display_value;

/// Describes the JSON type of a value for error messages.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a bool",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

pub(super) fn text(value: &Value) -> Result<Value, String> {
    match value {
        Value::String(_) => Ok(value.clone()),
        Value::Bool(_) | Value::Number(_) => {
            // Do not echo the parsed value: `1.10` would be shown as 1.1.
            Err(format!("must be a string, not {}; put it in quotes", type_name(value)))
        }
        _ => Err(format!("must be a string, not {}", type_name(value))),
    }
}

/// Parses a Kuma plugin type.
pub(super) fn plugin(
    supported: &[&str],
    kong_only: &[&str],
    value: &Value,
) -> Result<Value, String> {
    let (name, expected) = (text(value)?, supported.join(" or "));
    match name.as_str().unwrap_or_default() {
        known if known.is_empty() || supported.contains(&known) => Ok(name),
        kong if kong_only.contains(&kong) => {
            Err(format!("{kong:?} is a Kong Mesh type; expected {expected}"))
        }
        _ => Err(format!("must be {expected}, not {}", display_value(value))),
    }
}

pub(super) fn boolean(value: &Value) -> Result<Value, String> {
    match value {
        Value::Bool(_) => Ok(value.clone()),
        _ => Err(format!("must be true or false, not {}", type_name(value))),
    }
}

pub(super) fn uint32(value: &Value) -> Result<Value, String> {
    let number = parse_integer(value).and_then(|number| u32::try_from(number).ok());
    number.map(Value::from).ok_or_else(|| {
        format!("must be an integer from 0 to {}, not {}", u32::MAX, display_value(value))
    })
}

pub(super) fn port(value: &Value) -> Result<Value, String> {
    // 0 means unset. `validate` checks whether the port is required.
    let number = parse_integer(value).and_then(|number| u16::try_from(number).ok());
    number.map(Value::from).ok_or_else(|| "port must be in the range [1, 65535]".to_owned())
}

pub(super) fn uint64(value: &Value) -> Result<Value, String> {
    let number = parse_integer(value).map(|number| Value::from(number.to_string()));
    number
        .ok_or_else(|| format!("must be an unsigned 64-bit integer, not {}", display_value(value)))
}

/// 2^53, above which an `f64` cannot represent every integer.
const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;

/// Parses an unsigned integer. Also accepts a string of digits or a zero fraction.
fn parse_integer(value: &Value) -> Option<u64> {
    match value {
        Value::Number(number) => number.as_u64().or_else(|| {
            let double = number.as_f64()?;
            let exact = double.fract() == 0.0 && (0.0..=MAX_EXACT_INTEGER).contains(&double);
            exact.then(|| format!("{double:.0}").parse().ok()).flatten()
        }),
        Value::String(digits) if digits.bytes().all(|c| c.is_ascii_digit()) => digits.parse().ok(),
        _ => None,
    }
}

pub(super) fn double(value: &Value) -> Result<Value, String> {
    let number = match value {
        Value::Number(number) => number.as_f64(),
        Value::String(text) => text.parse().ok().filter(|number: &f64| number.is_finite()),
        _ => None,
    };
    let number = number.ok_or_else(|| format!("must be a number, not {}", type_name(value)))?;
    // Proto3 JSON writes integral values without a fraction.
    if number.fract() == 0.0 && number.abs() <= MAX_EXACT_INTEGER {
        return Ok(Value::from(number as i64));
    }
    Ok(Value::from(number))
}

pub(super) fn enumeration(names: &[&str], value: &Value) -> Result<Value, String> {
    let name = match value {
        Value::String(name) => names.iter().find(|known| *known == name),
        Value::Number(number) => {
            number.as_u64().and_then(|index| names.get(usize::try_from(index).ok()?))
        }
        _ => None,
    };
    let name = name.ok_or_else(|| {
        format!("must be one of {}, not {}", names.join(", "), display_value(value))
    });
    Ok(Value::from(*name?))
}

/// Parses seconds with up to nine decimals and an `s` suffix. Emits 0, 3, 6 or 9 decimals.
pub(super) fn duration(value: &Value) -> Result<Value, String> {
    // Kuma also accepts Go's units, such as `1m`.
    let from_go = |text| crate::duration::parse_go(text)?.try_into().ok();
    let parsed = value.as_str().and_then(|text| match text.contains(['h', 'm', 'u', 'n']) {
        true => from_go(text),
        false => crate::duration::parse_proto(text),
    });
    let reason =
        || format!("must be a duration such as \"10s\" or \"250ms\", not {}", display_value(value));
    parsed.map(|duration| duration.to_string().into()).ok_or_else(reason)
}

/// Parses an RFC 3339 time and normalizes it to UTC.
pub(super) fn timestamp(value: &Value) -> Result<Value, String> {
    let reason =
        || format!("must be a time such as \"2026-01-31T12:00:00Z\", not {}", display_value(value));
    let text = value.as_str().ok_or_else(reason)?;
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| reason())?;
    let time = time.checked_to_offset(time::UtcOffset::UTC).ok_or_else(reason)?;
    Ok(Value::from(time.format(&Rfc3339).map_err(|_| reason())?))
}
