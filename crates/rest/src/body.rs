//! Bodies and headers of write requests.

use std::time::Duration;

use axum::body::{Body, Bytes};
use higuma_model::{MAX_TRANSACTION_BYTES, Precondition, UniqueKeys, Violation};
use higuma_serve::http::read_body;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::{LengthLimitError, Limited};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use crate::error::{Action, ApiError};

/// Maximum body size, also for one resource: its 1 MiB limit applies to the canonical form, and a
/// body may be indented.
pub(crate) const MAX_BODY: usize = MAX_TRANSACTION_BYTES;

/// Timeout for reading a body, enough for a megabyte over a slow link.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn read(body: Body) -> Result<Bytes, ApiError> {
    let read = timeout(BODY_TIMEOUT, read_body(Limited::new(body, MAX_BODY))).await;
    let read = read.map_err(|_| {
        let detail = format!("timed out reading the body after {} s", BODY_TIMEOUT.as_secs());
        ApiError::new(StatusCode::REQUEST_TIMEOUT, "Request timeout", detail)
    })?;
    read.map_err(|error| {
        if error.is::<LengthLimitError>() {
            let detail = format!("the body is larger than {MAX_BODY} bytes");
            return ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "Bad Request", detail);
        }
        ApiError::bad_request(format!("failed to read the body: {error}"))
    })
}

pub(crate) fn json(body: &Bytes) -> Result<Value, ApiError> {
    let read = serde_json::from_slice(body).map(|UniqueKeys(value)| value);
    read.map_err(|error| ApiError::bad_request(format!("the body is not JSON: {error}")))
}

/// Reads and decodes a JSON request body.
pub(crate) async fn parse<T: DeserializeOwned>(request: &Parts, body: Body) -> Result<T, ApiError> {
    require_json(&request.headers)?;
    let value = json(&read(body).await?)?;
    serde_json::from_value(value)
        .map_err(|error| ApiError::bad_request(format!("invalid request body: {error}")))
}

pub(crate) fn require_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(content) = headers.get(header::CONTENT_TYPE) else { return Ok(()) };
    let content = content.to_str().unwrap_or_default();
    if content.split(';').next().is_some_and(|kind| kind.trim() == "application/json") {
        return Ok(());
    }
    let detail = format!("Content-Type is {content:?}; send application/json");
    Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "Bad Request", detail))
}

/// Parses `If-Match: "V"`, `If-Match: *` or `If-None-Match: *`.
pub(crate) fn precondition(headers: &HeaderMap) -> Result<Option<Precondition>, ApiError> {
    let text = |value: &HeaderValue| value.to_str().unwrap_or_default().trim().to_owned();
    let invalid = |field: &str, reason: &str| {
        let violation = Violation { field: field.to_owned(), reason: reason.to_owned() };
        Err(ApiError::invalid(Action::Put, vec![violation]))
    };
    let (if_match, if_none_match) =
        (headers.get(header::IF_MATCH), headers.get(header::IF_NONE_MATCH));
    match (if_match.map(text).as_deref(), if_none_match.map(text).as_deref()) {
        (None, None) => Ok(None),
        (Some("*"), None) => Ok(Some(Precondition::Exists)),
        (None, Some("*")) => Ok(Some(Precondition::Absent)),
        (Some(tag), None) => match tag.trim_matches('"').parse() {
            Ok(version) => Ok(Some(Precondition::Version(version))),
            Err(_) => invalid("If-Match", "must be an ETag from an earlier response, or *"),
        },
        (None, Some(_)) => invalid("If-None-Match", "only * is supported"),
        (Some(_), Some(_)) => invalid("If-Match", "cannot be used together with If-None-Match"),
    }
}
