//! Error responses, in the JSON format of Kuma's REST API.

use std::fmt;

use axum::response::{IntoResponse, Response};
use higuma_api::{ErrorCause, ErrorResponse, InvalidParameter};
use higuma_model::{ApplyRejection, Rejection, Violation};
use higuma_store::{HistoryError, ReadError, WriteError};
use http::{HeaderValue, StatusCode, header};

use crate::caller::Caller;
use crate::response::{self, VERSION_HEADER};

/// Retry delay in seconds. An election takes about one second.
const RETRY_AFTER: HeaderValue = HeaderValue::from_static("1");

/// The `WWW-Authenticate` challenge.
const BEARER: HeaderValue = HeaderValue::from_static("Bearer realm=\"higuma\"");

/// An error returned to an API client.
#[derive(Debug, Clone)]
pub struct ApiError {
    status: StatusCode,
    title: String,
    detail: String,
    violations: Vec<Violation>,
    /// The oldest version that the history retains.
    compacted: Option<u64>,
    /// The version that was read, if the error depends on the state.
    version: Option<u64>,
}

/// The action that failed. It determines the error's title, as in Kuma.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    Put,
    Delete,
    Get,
    List,
    History,
    Transact,
    Tokens,
    Authenticate,
    Admin,
    Backup,
    ReplaceZone,
    RotateCas,
    RevokeZone,
    DrainZone,
    VerifyZone,
    Diagnose,
    Inspect,
}

impl Action {
    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Put => "Could not process a resource",
            Self::Delete => "Could not delete a resource",
            Self::Get => "Could not retrieve a resource",
            Self::List => "Could not retrieve resources",
            Self::History => "Could not read the history",
            Self::Transact => "Could not apply a transaction",
            Self::Tokens => "Could not serve tokens",
            Self::Authenticate => "Could not check whether the token is revoked",
            Self::Admin => "Could not change the cluster",
            Self::Backup => "Could not back up the state",
            Self::ReplaceZone => "Could not replace a zone's control plane",
            Self::RotateCas => "Could not rotate a zone's CAs",
            Self::RevokeZone => "Could not revoke a zone's certificates",
            Self::Diagnose => "Could not diagnose the call",
            Self::Inspect => "Could not inspect the proxy",
            Self::VerifyZone => "Could not verify the zone",
            Self::DrainZone => "Could not change a zone's drain state",
        }
    }
}

impl ApiError {
    /// Returns the violations, or else the detail.
    pub(crate) fn message(&self) -> String {
        let violations = Vec::from_iter(self.violations.iter().map(ToString::to_string));
        if violations.is_empty() { self.detail.clone() } else { violations.join("; ") }
    }

    /// Creates an error with a machine-readable title and a human-readable detail.
    pub fn new(status: StatusCode, title: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            status,
            title: title.into(),
            detail: detail.into(),
            violations: Vec::new(),
            compacted: None,
            version: None,
        }
    }

    /// Sets the version that the error applies to. The state may advance before the response is
    /// sent.
    pub(crate) fn at(mut self, version: u64) -> Self {
        self.version = Some(version);
        self
    }

    /// Adds a clause to the detail.
    #[must_use]
    pub fn with_clause(mut self, clause: &str) -> Self {
        self.detail = format!("{}; {clause}", self.detail);
        self
    }

    /// Creates a 400 error for a malformed request.
    pub fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Bad Request", detail)
    }

    /// Creates a 401 error.
    pub(crate) fn unauthenticated(reason: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Unauthenticated", reason)
    }

    /// Creates a 403 error. `reason` follows the user's name in the message.
    pub(crate) fn forbidden(caller: &Caller, reason: impl fmt::Display) -> Self {
        let groups = caller.groups.join(", ");
        let detail = format!("user {:?} (groups: {groups}) {reason}", caller.name);
        Self::new(StatusCode::FORBIDDEN, "Access Denied", detail)
    }

    pub(crate) fn no_route(path: &str) -> Self {
        let detail = format!("no route for {path:?}; resources are at /meshes/MESH/TYPE/NAME");
        Self::new(StatusCode::NOT_FOUND, "Not Found", detail)
    }

    pub(crate) fn not_allowed(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "Method not allowed", detail)
    }

    /// Creates a 400 error that lists the violations of a resource or query.
    pub fn invalid(action: Action, violations: Vec<Violation>) -> Self {
        let is_resource = matches!(action, Action::Put | Action::Transact);
        let detail = if is_resource { "Resource is not valid" } else { "Request is not valid" };
        let mut error = Self::new(StatusCode::BAD_REQUEST, action.title(), detail);
        error.violations = violations;
        error
    }

    /// Converts a rejection by admission.
    pub fn rejected(action: Action, rejection: Rejection) -> Self {
        let title = action.title();
        match rejection {
            Rejection::Invalid(violations) => Self::invalid(action, violations),
            Rejection::Forbidden(violations) => {
                let detail = "The resource needs capabilities that you do not have";
                Self { violations, ..Self::new(StatusCode::FORBIDDEN, "Access Denied", detail) }
            }
            Rejection::QuotaExceeded(error) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, title, error.to_string())
            }
            Rejection::ReadOnly { detail } => Self::not_allowed(detail),
            Rejection::MeshNotFound(mesh) => Self::new(
                StatusCode::NOT_FOUND,
                "Failed to retrieve Mesh",
                format!("mesh {mesh:?} not found; apply it first"),
            ),
            Rejection::NotFound(_) => Self::new(StatusCode::NOT_FOUND, title, "Not found"),
            Rejection::NotOwner { .. } => Self::not_allowed(rejection.to_string()),
            Rejection::Precondition { key, current } => {
                Self::precondition(&key.to_string(), current)
            }
        }
    }

    /// Converts a rejection by the store.
    pub(crate) fn from_store_rejection(action: Action, rejection: &ApplyRejection) -> Self {
        match rejection {
            ApplyRejection::Precondition { key, current } => {
                Self::precondition(&key.to_string(), *current)
            }
            ApplyRejection::NotOwner { .. } => Self::not_allowed(rejection.to_string()),
            ApplyRejection::KeyReused => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, action.title(), rejection.to_string())
            }
            ApplyRejection::QuotaExceeded { .. } => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, action.title(), rejection.to_string())
            }
            ApplyRejection::Stale { .. }
            | ApplyRejection::Expired
            | ApplyRejection::StoreMismatch { .. } => {
                Self::new(StatusCode::CONFLICT, action.title(), rejection.to_string())
            }
        }
    }

    /// Attributes the error to one operation: `path` locates it in the body, and `subject`
    /// describes it.
    pub(crate) fn in_operation(mut self, action: Action, path: &str, subject: &str) -> Self {
        if self.violations.is_empty() {
            self.violations.push(Violation { field: String::new(), reason: self.detail.clone() });
        }
        for violation in &mut self.violations {
            violation.field = match &*violation.field {
                "" => path.to_owned(),
                field if field.starts_with('[') => format!("{path}{field}"),
                field => format!("{path}.{field}"),
            };
        }
        action.title().clone_into(&mut self.title);
        self.detail = format!("{subject}: {}. Nothing was applied", self.detail);
        self
    }

    #[cfg(test)]
    pub(crate) fn is_full(&self) -> bool {
        self.status == StatusCode::INSUFFICIENT_STORAGE
    }

    #[cfg(test)]
    pub(crate) fn is_about(&self, path: &str) -> bool {
        self.violations.iter().all(|violation| violation.field.starts_with(path))
    }

    fn precondition(key: &str, current: Option<u64>) -> Self {
        let detail = match current {
            Some(version) => {
                format!("{key} exists at version {version}; read it again before retrying")
            }
            None => format!("{key} does not exist"),
        };
        Self::new(StatusCode::PRECONDITION_FAILED, "Precondition failed", detail)
    }
}

impl From<(Action, WriteError)> for ApiError {
    fn from((action, error): (Action, WriteError)) -> Self {
        let detail = error.to_string();
        match error {
            WriteError::Rejected(rejection) => Self::from_store_rejection(action, &rejection),
            WriteError::TooLarge(_) => {
                Self::new(StatusCode::PAYLOAD_TOO_LARGE, action.title(), detail)
            }
            WriteError::NoLeader(_) | WriteError::Busy(_) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, action.title(), detail)
            }
            WriteError::UpgradeRequired { .. } | WriteError::NoSecretsKey(_) => {
                Self::new(StatusCode::CONFLICT, action.title(), detail)
            }
            WriteError::Unknown(_) => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "Outcome unknown", detail)
            }
        }
    }
}

impl From<(Action, ReadError)> for ApiError {
    fn from((action, error): (Action, ReadError)) -> Self {
        let hint = "add ?consistency=stale (--stale in the CLI) to read this node's local state";
        let is_read =
            matches!(action, Action::Get | Action::List | Action::History | Action::Backup);
        let detail = match &error {
            ReadError::Unavailable(_) if is_read => format!("{error}: {hint}"),
            // The read was part of a write, so report this as a write error.
            ReadError::Unavailable(reason) => WriteError::NoLeader(reason.clone()).to_string(),
            ReadError::Behind { .. } => error.to_string(),
        };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, action.title(), detail)
    }
}

impl From<HistoryError> for ApiError {
    fn from(error: HistoryError) -> Self {
        let (status, title) = match error {
            HistoryError::Compacted { .. } => (StatusCode::GONE, "Compacted"),
            HistoryError::FutureVersion { .. } => (StatusCode::NOT_FOUND, Action::History.title()),
            HistoryError::UnrecordedKind(_) | HistoryError::DiffTooLarge(_) => {
                (StatusCode::BAD_REQUEST, Action::History.title())
            }
            HistoryError::CatchingUp { .. } | HistoryError::Unavailable(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, Action::History.title())
            }
        };
        let mut api_error = Self::new(status, title, error.to_string());
        if let HistoryError::Compacted { compacted } = error {
            api_error.compacted = Some(compacted);
        }
        api_error
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let violations = || self.violations.iter().cloned();
        let body = ErrorResponse {
            r#type: "/std-errors".to_owned(),
            status: self.status.as_u16(),
            title: self.title.clone(),
            detail: self.detail.clone(),
            details: self.detail.clone(),
            invalid_parameters: violations()
                .map(|it| InvalidParameter { field: it.field, reason: it.reason })
                .collect(),
            causes: violations()
                .map(|it| ErrorCause { field: it.field, message: it.reason })
                .collect(),
            compacted: self.compacted,
        };
        let mut response = response::json(self.status, &body);
        if matches!(self.status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER);
        }
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, BEARER);
        }
        if let Some(version) = self.version {
            response.headers_mut().insert(VERSION_HEADER, HeaderValue::from(version));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_stale_read_only_for_reads() {
        let detail_for = |action| {
            let reason = ReadError::Unavailable("2 of 3 are unreachable".to_owned());
            ApiError::from((action, reason)).detail
        };
        assert!(
            detail_for(Action::List).contains("add ?consistency=stale"),
            "{}",
            detail_for(Action::List)
        );
        for action in [Action::Put, Action::Delete, Action::Transact] {
            let reason = detail_for(action);
            assert!(
                reason.starts_with("no leader: 2 of 3") && !reason.contains("stale"),
                "{reason}"
            );
        }
    }
}
