//! JSON requests and responses.
//!
//! axum's `json` feature enables `raw_value` of serde_json for the whole binary. An object with a reserved key is
//! then replaced by parsing its value as JSON, with a new recursion limit. Any input could overflow the stack, and
//! a stored document might not parse again.

use axum::RequestExt as _;
use axum::extract::{FromRequest, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use http_body_util::LengthLimitError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::http::read_body;

const MEDIA_TYPE: &str = "application/json";

/// The most values in a request. A parsed one can take a kilobyte. Two versions of the largest resource have fewer.
pub const MAX_JSON_VALUES: usize = 200_000;

/// A JSON body, as an extractor or a response. Requests are subject to axum's `DefaultBodyLimit`.
#[derive(Debug, Clone)]
pub struct Json<T>(pub T);

/// The reason a request's body was not extracted.
#[derive(Debug, thiserror::Error)]
pub enum JsonRejection {
    #[error("expected the header Content-Type: {MEDIA_TYPE}")]
    ContentType,
    #[error("the body is too large")]
    TooLarge,
    #[error("failed to read the body: {0}")]
    Body(axum::BoxError),
    #[error("the body has more than {MAX_JSON_VALUES} values")]
    TooManyValues,
    #[error("invalid JSON body: {0}")]
    Invalid(#[from] serde_path_to_error::Error<serde_json::Error>),
    #[error("invalid JSON body: {0}")]
    TrailingData(serde_json::Error),
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = JsonRejection;

    async fn from_request(request: Request, _: &S) -> Result<Self, JsonRejection> {
        // A browser sends this type to another origin only after a preflight request.
        if !is_json(request.headers()) {
            return Err(JsonRejection::ContentType);
        }

        let body = read_body(request.into_limited_body()).await.map_err(|error| {
            let error = error.into_inner();
            if error.is::<LengthLimitError>() {
                JsonRejection::TooLarge
            } else {
                JsonRejection::Body(error)
            }
        })?;
        if count_json_values(&body) > MAX_JSON_VALUES {
            return Err(JsonRejection::TooManyValues);
        }

        let mut parser = serde_json::Deserializer::from_slice(&body);
        let value = serde_path_to_error::deserialize(&mut parser)?;
        parser.end().map_err(JsonRejection::TrailingData)?;
        Ok(Self(value))
    }
}

/// Returns a bound on the number of values within a JSON text, without parsing it.
pub fn count_json_values(json: &[u8]) -> usize {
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

fn is_json(headers: &HeaderMap) -> bool {
    let Some(Ok(header)) = headers.get(CONTENT_TYPE).map(|value| value.to_str()) else {
        return false;
    };
    let media_type = header.split(';').next().unwrap_or_default();
    media_type.trim().eq_ignore_ascii_case(MEDIA_TYPE)
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_vec(&self.0) {
            Ok(body) => ([(CONTENT_TYPE, MEDIA_TYPE)], body).into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

impl IntoResponse for JsonRejection {
    fn into_response(self) -> Response {
        let status = match &self {
            Self::ContentType => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::TooLarge | Self::TooManyValues => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Body(_) | Self::Invalid(_) | Self::TrailingData(_) => StatusCode::BAD_REQUEST,
        };
        (status, self.to_string()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    async fn extract(content_type: &str, body: &str) -> Result<Value, StatusCode> {
        let request =
            Request::post("/").header(CONTENT_TYPE, content_type).body(body.to_owned().into());
        match Json::from_request(request.unwrap(), &()).await {
            Ok(Json(value)) => Ok(value),
            Err(rejection) => Err(rejection.into_response().status()),
        }
    }

    /// Fails if any crate of the workspace enables `raw_value` or `arbitrary_precision`.
    #[tokio::test]
    async fn no_key_is_reserved() {
        for key in ["$serde_json::private::RawValue", "$serde_json::private::Number"] {
            let object = json!({key: "1"});
            assert_eq!(extract(MEDIA_TYPE, &object.to_string()).await, Ok(object));
        }
    }

    #[test]
    fn counts_values_outside_strings() {
        assert_eq!(count_json_values(br#"{"a": [1, 2], "b": "\",[{\\", "c": 3}"#), 5);
    }

    #[tokio::test]
    async fn keeps_no_chunk_of_a_body() {
        let buffer = axum::body::Bytes::from(vec![b' '; 1000]);
        let chunks = (0..10).map(move |index| {
            assert!(buffer.is_unique(), "an earlier chunk still holds the buffer");
            Ok::<_, std::convert::Infallible>(buffer.slice(index..=index))
        });
        let body = axum::body::Body::from_stream(futures::stream::iter(chunks));
        let request = Request::builder().header(CONTENT_TYPE, MEDIA_TYPE).body(body).unwrap();
        let rejection = Json::<Value>::from_request(request, &()).await.unwrap_err();
        assert!(matches!(rejection, JsonRejection::Invalid(_)), "{rejection}");
    }

    #[tokio::test]
    async fn rejects_too_many_values() {
        let list = format!("[{}0]", "0,".repeat(MAX_JSON_VALUES));
        assert_eq!(extract(MEDIA_TYPE, &list).await, Err(StatusCode::PAYLOAD_TOO_LARGE));
    }

    #[tokio::test]
    async fn accepts_only_one_json_value() {
        assert_eq!(extract("application/json; charset=utf-8", "1").await, Ok(json!(1)));
        assert_eq!(extract("text/plain", "1").await, Err(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        assert_eq!(extract(MEDIA_TYPE, "1 2").await, Err(StatusCode::BAD_REQUEST));
        assert_eq!(extract(MEDIA_TYPE, &"[".repeat(100_000)).await, Err(StatusCode::BAD_REQUEST));
    }
}
