//! Numbers that may stand in quotes, as in proto3 JSON.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(untagged)]
enum Written {
    Number(u32),
    Text(String),
}

pub(super) fn quoted<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    quoted_or_none(from).map(Option::unwrap_or_default)
}

pub(super) fn quoted_or_none<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    match Option::<Written>::deserialize(from)? {
        None => Ok(None),
        Some(Written::Number(number)) => Ok(Some(number)),
        Some(Written::Text(text)) => match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(D::Error::custom(format!("{text:?} stands where a number has to be"))),
        },
    }
}
