//! Successful responses.

use axum::response::{IntoResponse, Response};
use http::{HeaderName, HeaderValue, StatusCode, header};
use serde::Serialize;
use serde_json::Value;

use crate::idempotency::IdempotencyKey;

/// Header with the state version that a response reflects.
pub(crate) const VERSION_HEADER: HeaderName = HeaderName::from_static("x-higuma-version");

/// A JSON response and its version.
pub(crate) struct ApiResponse {
    pub(crate) status: StatusCode,
    /// The version of the state that was read, or of the write.
    pub(crate) version: u64,
    /// The resource's `modified_at`, sent as `ETag`.
    pub(crate) modified_at: Option<u64>,
    pub(crate) body: Value,
    /// Whether this replays the response to an earlier request.
    pub(crate) replayed: bool,
}

impl ApiResponse {
    /// Creates a response with status 200, for the state at `version`.
    pub(crate) fn ok(version: u64, body: impl Serialize) -> Self {
        let body = serde_json::to_value(body).expect("invariant: responses have only string keys");
        Self { status: StatusCode::OK, version, modified_at: None, body, replayed: false }
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(self) -> Response {
        let mut response = json(self.status, &self.body);
        let headers = response.headers_mut();
        headers.insert(VERSION_HEADER, HeaderValue::from(self.version));
        if let Some(modified_at) = self.modified_at {
            let tag = HeaderValue::try_from(format!("\"{modified_at}\""));
            headers.insert(header::ETAG, tag.expect("invariant: a number is a valid header"));
        }
        if self.replayed {
            headers.insert(IdempotencyKey::REPLAYED_HEADER, HeaderValue::from_static("true"));
        }
        response
    }
}

/// Builds a JSON response, indented by one space as in Kuma.
pub(crate) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    let mut text = Vec::new();
    let format = serde_json::ser::PrettyFormatter::with_indent(b" ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, format);
    body.serialize(&mut serializer).expect("invariant: a JSON value serializes into memory");
    text.push(b'\n');
    let content = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
    (status, content, text).into_response()
}
