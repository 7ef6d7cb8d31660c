//! Classification of `POST /bootstrap` responses.

use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use crate::call::CallError;
use crate::control_plane::ApiResponse;

/// Title of a retryable 404: the mesh has not synced to the zone yet. Any other 404 means that the
/// server is not a zone control plane.
const MESH_NOT_FOUND: &str = "Mesh not found";
/// Title of a retryable 401: the token's signing key is new and has not synced to the zone yet.
const UNKNOWN_SIGNING_KEY: &str = "Signing key not known";
/// Maximum length of an unrecognized response body quoted in an error.
const MAX_EXCERPT_CHARS: usize = 200;
/// Maximum number of violations listed in an error.
const MAX_VIOLATIONS: usize = 20;

/// A permanent rejection of the proxy by the control plane.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the control plane rejected this proxy ({status}): {message}{hint}")]
pub struct Rejection {
    pub status: StatusCode,
    /// The title, detail and violations from the control plane.
    pub message: String,
    hint: &'static str,
}

#[derive(Debug, PartialEq)]
pub(super) enum Outcome {
    Accepted(Value),
    /// A rejection that may be temporary, such as an unknown mesh or signing key.
    Retryable(String),
    Rejected(Rejection),
    /// No decision. Another replica or a later attempt may succeed.
    Unavailable(String),
}

pub(super) fn classify(response: Result<ApiResponse, CallError>) -> Outcome {
    let response = match response {
        Ok(response) => response,
        Err(reason @ CallError::ClientCertificate(_)) => {
            return Outcome::Retryable(reason.to_string());
        }
        Err(reason) => return Outcome::Unavailable(reason.to_string()),
    };
    let status = response.status;
    if status == StatusCode::OK {
        return parse_bootstrap(&response);
    }
    let problem: Problem = serde_json::from_slice(&response.body).unwrap_or_default();
    let message = problem.text().unwrap_or_else(|| excerpt(&response.body));
    if status == StatusCode::INSUFFICIENT_STORAGE {
        return Outcome::Retryable(message);
    }
    let busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&status);
    if !status.is_client_error() || busy {
        return Outcome::Unavailable(format!("{status}: {message}"));
    }
    let retryable =
        [(StatusCode::NOT_FOUND, MESH_NOT_FOUND), (StatusCode::UNAUTHORIZED, UNKNOWN_SIGNING_KEY)];
    if retryable.contains(&(status, &*problem.title)) {
        return Outcome::Retryable(message);
    }
    let hint = match status {
        StatusCode::NOT_FOUND => {
            "; check that --cp is the address of a zone control plane (port 5678)"
        }
        _ => "",
    };
    Outcome::Rejected(Rejection { status, message, hint })
}

fn parse_bootstrap(response: &ApiResponse) -> Outcome {
    if response.media_type != "application/json" {
        let kind = &response.media_type;
        return Outcome::Unavailable(format!(
            "invalid content type `{kind}`: expected application/json"
        ));
    }
    match serde_json::from_slice(&response.body) {
        Ok(config @ Value::Object(_)) => Outcome::Accepted(config),
        Ok(_) => Outcome::Unavailable("response is not a JSON object".to_owned()),
        Err(error) => Outcome::Unavailable(format!("response is not valid JSON: {error}")),
    }
}

/// Kuma's error JSON.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Problem {
    title: String,
    detail: String,
    invalid_parameters: Vec<Violation>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Violation {
    field: String,
    reason: String,
}

impl Problem {
    fn text(&self) -> Option<String> {
        if self.title.is_empty() {
            return None;
        }
        let mut text = self.title.clone();
        if !self.detail.is_empty() && self.detail != self.title {
            text = format!("{text}: {}", self.detail);
        }
        for violation in self.invalid_parameters.iter().take(MAX_VIOLATIONS) {
            text = format!("{text}\n  {}: {}", violation.field, violation.reason);
        }
        Some(text)
    }
}

fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let sanitized: String = text
        .trim()
        .chars()
        .take(MAX_EXCERPT_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    if sanitized.is_empty() { "no reason given".to_owned() } else { sanitized }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inconclusive_responses_are_retried() {
        struct Case {
            status: u16,
            media_type: &'static str,
            body: &'static str,
            expected: &'static str,
        }
        let case = |status, media_type, body, expected| Case { status, media_type, body, expected };
        for case in [
            case(200, "text/x-yaml", "a: b", "invalid content type `text/x-yaml`"),
            case(200, "application/json", "[1]", "response is not a JSON object"),
            case(200, "application/json", "{", "response is not valid JSON: EOF"),
            case(204, "", "", "204 No Content: no reason given"),
            case(302, "", "elsewhere", "302 Found: elsewhere"),
            case(408, "", "", "408 Request Timeout"),
            case(429, "", r#"{"title":"Busy"}"#, "429 Too Many Requests: Busy"),
            case(503, "", "no leader", "503 Service Unavailable: no leader"),
        ] {
            let status = StatusCode::from_u16(case.status).expect("status");
            let (media_type, body) = (case.media_type.to_owned(), case.body.into());
            match classify(Ok(ApiResponse { status, media_type, body })) {
                Outcome::Unavailable(reason) => {
                    assert!(reason.starts_with(case.expected), "{reason}")
                }
                other => panic!("{}: {other:?}", case.expected),
            }
        }
        let reason = "connection refused".to_owned();
        assert_eq!(classify(Err(CallError::Failed(reason.clone()))), Outcome::Unavailable(reason));
    }
}
