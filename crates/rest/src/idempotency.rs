//! `Idempotency-Key` support. A retry with the same key, through any node, is applied once and gets
//! the original response.
//!
//! The result is stored under the key (`Snapshot::keyed`) and expires with the request ID. A
//! rejected request changes nothing and is not recorded, so it can be sent again.

use higuma_model::{ApplyRejection, Effect, Idempotency, Key, KeyedRequest, Snapshot, Violation};
use http::request::Parts;
use http::{HeaderName, header};
use sha2::{Digest, Sha256};

use crate::caller::Caller;
use crate::error::{Action, ApiError};

const HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// Maximum key length, enough for a UUID or a hash. Only a digest is stored.
const MAX_KEY_BYTES: usize = 255;

/// Digests of an idempotency key and of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyKey {
    pub(crate) key: u128,
    request: u128,
}

impl IdempotencyKey {
    /// The response header that marks a replay, with the value `true`.
    pub const REPLAYED_HEADER: HeaderName = HeaderName::from_static("idempotent-replayed");

    /// Parses the header. Returns `None` if it is absent.
    ///
    /// # Errors
    /// Fails with HTTP 400 if the header is malformed or repeated.
    pub fn from_request(
        action: Action,
        parts: &Parts,
        body: &[u8],
    ) -> Result<Option<Self>, ApiError> {
        let mut values = parts.headers.get_all(&HEADER).iter();
        let Some(value) = values.next() else { return Ok(None) };
        let text = value.to_str().unwrap_or_default();
        // Accept a quoted string, as in the IETF draft, or the bare form that most clients send.
        let bare = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
        let is_valid = bare.bytes().all(|c| c.is_ascii_graphic() && c != b'"' && c != b',');
        if bare.is_empty() || bare.len() > MAX_KEY_BYTES || !is_valid || values.next().is_some() {
            let reason = format!(
                "must be one key of 1 to {MAX_KEY_BYTES} visible ASCII characters without quotes \
                 and commas, such as a UUID"
            );
            let violation = Violation { field: "Idempotency-Key".to_owned(), reason };
            return Err(ApiError::invalid(action, vec![violation]));
        }
        let header = |name| parts.headers.get(name).map_or(&b""[..], |value| value.as_bytes());
        let target = parts.uri.path_and_query().map_or("", |target| target.as_str());
        let request = digest(&[
            parts.method.as_str().as_bytes(),
            target.as_bytes(),
            header(header::IF_MATCH),
            header(header::IF_NONE_MATCH),
            body,
        ]);

        // Otherwise a user could take the key of another user's request, or read its response.
        let caller = Caller::from_request(parts);
        let key = if caller.is_admin() {
            digest(&[bare.as_bytes()])
        } else {
            digest(&[bare.as_bytes(), caller.name.as_bytes()])
        };
        Ok(Some(Self { key, request }))
    }

    /// Returns the recorded result for this key, if any.
    ///
    /// # Errors
    /// Fails with HTTP 422 if the key was used for another request.
    pub fn lookup<'a>(
        &self,
        action: Action,
        snapshot: &'a Snapshot,
    ) -> Result<Option<&'a KeyedRequest>, ApiError> {
        match snapshot.keyed_request(self.key) {
            Some(first) if first.request != self.request => {
                Err(ApiError::from_store_rejection(action, &ApplyRejection::KeyReused))
            }
            first => Ok(first),
        }
    }

    /// Builds the record to store with a transaction.
    pub fn record(&self, effects: &[Effect]) -> Idempotency {
        Idempotency { key: self.key, request: self.request, effects: effects.into() }
    }
}

/// Determines the effect on `key` from the states before and after a change.
pub(crate) fn effect(key: &Key, before: &Snapshot, after: &Snapshot) -> Effect {
    let (before, after) = (before.get(key), after.get(key));
    match (before.map(|r| r.modified_at), after.map(|r| r.modified_at)) {
        (_, None) => Effect::Deleted,
        (None, Some(_)) => Effect::Created,
        (Some(before), Some(after)) if before == after => Effect::Unchanged { modified_at: before },
        (Some(_), Some(_)) => Effect::Updated,
    }
}

/// Returns a resource's version after a write at `version`, or `None` if it was deleted.
pub(crate) fn modified_at(effect: Effect, version: u64) -> Option<u64> {
    match effect {
        Effect::Created | Effect::Updated => Some(version),
        Effect::Unchanged { modified_at } => Some(modified_at),
        Effect::Deleted => None,
    }
}

/// Returns 16 bytes of SHA-256 over the parts, which are length-prefixed to avoid ambiguity.
fn digest(parts: &[&[u8]]) -> u128 {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let bytes: [u8; 32] = hash.finalize().into();
    bytes[..16].iter().fold(0, |digest, byte| digest << 8 | u128::from(*byte))
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn parse(keys: &[&str], path: &str, body: &str) -> Result<Option<IdempotencyKey>, ApiError> {
        let mut request = Request::put(path);
        for key in keys {
            request = request.header(HEADER, *key);
        }
        let parts = request.body(()).expect("a request").into_parts().0;
        IdempotencyKey::from_request(Action::Put, &parts, body.as_bytes())
    }

    #[test]
    fn validates_and_unquotes_key() {
        assert_eq!(parse(&[], "/a", "").unwrap(), None);
        let plain = parse(&["0b7f-1"], "/a", "x").unwrap().unwrap();
        assert_eq!(parse(&["\"0b7f-1\""], "/a", "x").unwrap(), Some(plain));
        let longest = "k".repeat(MAX_KEY_BYTES);
        assert!(parse(&[&longest], "/a", "").is_ok());
        let long = "k".repeat(MAX_KEY_BYTES + 1);
        for invalid in [&[""][..], &["\"\""], &["a b"], &["\"a"], &["a,b"], &["a", "a"], &[&long]] {
            assert!(parse(invalid, "/a", "").is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn digest_covers_path_query_and_body() {
        let first = parse(&["k"], "/a", "x").unwrap().unwrap();
        for (path, body) in [("/a", "y"), ("/b", "x"), ("/a?strict=true", "x"), ("/ax", "")] {
            let other = parse(&["k"], path, body).unwrap().unwrap();
            assert_eq!(other.key, first.key);
            assert_ne!(other.request, first.request, "{path} {body}");
        }
    }
}
