//! The limits on reviews. Any pod can send one, because the API server presents no credential.

use std::sync::Arc;

use higuma_serve::axum::body::{Body, HttpBody as _, to_bytes};
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::middleware::Next;
use higuma_serve::axum::response::{IntoResponse as _, Response};
use higuma_serve::{Peer, Turns};
use tokio::sync::Mutex;

use super::MAX_REVIEW_BYTES;

/// A parsed value can take a kilobyte. Two versions of the largest resource have fewer.
const MAX_VALUES: usize = 200_000;
/// Nearly all reviews are smaller than these, and never wait for a larger one.
const SMALL_BYTES: u64 = 128 << 10;
const SMALL_VALUES: usize = 8_000;
const SMALL_PER_ADDRESS: usize = 16;

pub(super) struct Limits {
    small: Turns,
    large: Turns,
    /// Held while a review with many values is handled.
    parser: Mutex<()>,
}

impl Limits {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            small: Turns::new(SMALL_PER_ADDRESS),
            large: Turns::new(1),
            parser: Mutex::new(()),
        })
    }
}

/// Middleware that bounds the memory of the reviews in progress.
pub(super) async fn enforce(
    State(limits): State<Arc<Limits>>,
    request: Request,
    next: Next,
) -> Response {
    let (parts, body) = request.into_parts();
    let address = parts.extensions.get::<Peer>().map(|peer| peer.addr.ip().to_string());
    let is_small = body.size_hint().upper().is_some_and(|bytes| bytes <= SMALL_BYTES);
    let queue = if is_small { &limits.small } else { &limits.large };
    let _turn = queue.acquire(&address.unwrap_or_default()).await;

    let json = match to_bytes(body, MAX_REVIEW_BYTES).await {
        Ok(json) => json,
        Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
    };
    let values = count_values(&json);
    if values > MAX_VALUES {
        let reason = format!("the review has more than {MAX_VALUES} values: split the object");
        return (StatusCode::PAYLOAD_TOO_LARGE, reason).into_response();
    }

    let _parser = if values > SMALL_VALUES { Some(limits.parser.lock().await) } else { None };
    next.run(Request::from_parts(parts, Body::from(json))).await
}

/// Returns a bound on the number of values within a JSON text, without parsing it.
fn count_values(json: &[u8]) -> usize {
    let mut values = 0;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => {
                bytes.next();
            }
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => values += 1,
            _ => {}
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::count_values;

    #[test]
    fn counts_values_outside_strings() {
        assert_eq!(count_values(br#"{"a": [1, 2], "b": "\",[{\\", "c": 3}"#), 5);
    }
}
