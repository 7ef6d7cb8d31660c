//! Deserialization of numbers that may be quoted, as in proto3 JSON.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(untagged)]
enum NumberOrString {
    Number(u32),
    Text(String),
}

pub(super) fn quoted<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    quoted_or_none(deserializer).map(Option::unwrap_or_default)
}

pub(super) fn quoted_or_none<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u32>, D::Error> {
    match Option::<NumberOrString>::deserialize(deserializer)? {
        None => Ok(None),
        Some(NumberOrString::Number(number)) => Ok(Some(number)),
        Some(NumberOrString::Text(text)) => match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(D::Error::custom(format!("expected a number, found {text:?}"))),
        },
    }
}
