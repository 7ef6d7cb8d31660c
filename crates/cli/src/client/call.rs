//! Request, response and error types of the REST client.

use std::error::Error as _;
use std::fmt;
use std::net::IpAddr;

use higuma_model::{Key, Kind, Scope};
use reqwest::{Method, StatusCode, Url};
use serde_json::Value;

use crate::failure::{Exit, Failure};

/// A request to any server of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// Path segments, not yet percent-encoded.
    path: Vec<String>,
    query: Vec<(String, String)>,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Option<Value>,
    /// The `Idempotency-Key` sent with every attempt, so that the request is applied only once.
    pub(crate) key: Option<String>,
    /// Whether each server gets the whole timeout, instead of a share.
    pub(super) is_slow: bool,
    pub(super) effect: Effect,
    pub(super) decoding: Decoding,
}

/// How the body of a successful response is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decoding {
    /// As JSON, or else as the plain text that the server says it is.
    Json,
    /// Into one string.
    Text,
}

/// What a request does, which decides whether it is sent again after an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Read,
    /// A write that is safe to repeat.
    RepeatableWrite,
    /// A write that may take effect again, so it is sent at most once.
    SingleWrite,
}

/// A successful response.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ApiResponse {
    pub(crate) created: bool,
    /// The version of the state that was read, or of the write.
    pub(crate) version: Option<u64>,
    /// `ETag`: the version of the resource's last change.
    pub(crate) modified_at: Option<u64>,
    pub(crate) body: Value,
}

/// An error response from a server. The request had no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) detail: String,
    /// Validation errors, as (field, reason) pairs.
    pub(crate) fields: Vec<(String, String)>,
    pub(crate) server: String,
}

/// A failed attempt on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub(crate) server: String,
    pub(crate) reason: String,
    /// Whether a control plane gave the reason.
    pub(crate) is_answered: bool,
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    #[error("{0}")]
    Rejected(Rejection),
    #[error(
        "{request}: control plane unavailable{}:{}\n{}",
        if *is_write { "; nothing was changed" } else { "" },
        format_attempts(attempts),
        hint(attempts)
    )]
    Unavailable { request: String, is_write: bool, attempts: Vec<Attempt> },
    #[error("{request}: outcome unknown:{}\n{advice}", format_attempts(attempts))]
    OutcomeUnknown { request: String, attempts: Vec<Attempt>, advice: String },
    /// A retry was rejected. An earlier attempt may have taken effect, or may still arrive.
    #[error(
        "{request}: outcome unknown: an earlier attempt may take or have taken effect, but the \
         retry was rejected:\n  {rejection}\nCheck {check}."
    )]
    RetryRejected { request: String, rejection: Box<Rejection>, check: &'static str },
}

fn format_attempts(attempts: &[Attempt]) -> String {
    attempts.iter().map(|a| format!("\n  {}: {}", a.server, a.reason)).collect()
}

/// Returns a troubleshooting hint. Other hosts can reach the REST API only over HTTPS.
fn hint(attempts: &[Attempt]) -> String {
    if attempts.iter().any(|attempt| attempt.is_answered) {
        return "The control plane is running. See its log for details.".to_owned();
    }

    let is_remote_http = |attempt: &&Attempt| {
        let host = attempt.server.rsplit_once(':').map_or("", |(host, _)| host);
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        !host.starts_with("https://") && host != "localhost" && !ip.is_ok_and(|ip| ip.is_loopback())
    };
    match attempts.iter().find(is_remote_http) {
        Some(Attempt { server, .. }) => format!(
            "Remote access requires HTTPS: use --server https://{}, with --ca-file and \
             --token-file.",
            server.rsplit_once(':').map_or(&**server, |(host, _)| host)
        ),
        None => "Check that the control plane is running and that --server, HIGUMA_SERVER or \
             the context points to it (`higuma config view`). If it is slow, raise --api-timeout."
            .to_owned(),
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let exit = match error {
            CallError::Rejected(_) => Exit::Failed,
            CallError::Unavailable { .. } => Exit::Unavailable,
            CallError::OutcomeUnknown { .. } | CallError::RetryRejected { .. } => {
                Exit::OutcomeUnknown
            }
        };
        Self::new(exit, error.to_string())
    }
}

impl Request {
    pub(crate) fn get(path: &[&str]) -> Self {
        let path = path.iter().map(|part| (*part).to_owned()).collect();
        let (query, headers) = (Vec::new(), Vec::new());
        Self {
            method: Method::GET,
            path,
            query,
            headers,
            body: None,
            key: None,
            is_slow: false,
            effect: Effect::Read,
            decoding: Decoding::Json,
        }
    }

    /// Creates a request. A write is sent at most once, unless it is made
    /// [idempotent](Self::idempotent) or marked as [repeatable](Self::repeatable).
    pub(crate) fn new(method: Method, path: &[&str]) -> Self {
        let effect = if method == Method::GET { Effect::Read } else { Effect::SingleWrite };
        Self { method, effect, ..Self::get(path) }
    }

    pub(crate) fn post(path: &[&str], body: Value) -> Self {
        Self::new(Method::POST, path).body(body)
    }

    /// Creates a request for one resource.
    pub(crate) fn resource(method: Method, key: &Key) -> Self {
        let path: &[&str] = match key.kind().scope() {
            Scope::Global => &[key.kind().path(), key.name()],
            Scope::Mesh => &["meshes", key.mesh(), key.kind().path(), key.name()],
        };
        Self::new(method, path)
    }

    /// Creates a request that lists the resources of a kind, in one mesh or in all meshes.
    pub(crate) fn list(kind: Kind, mesh: Option<&str>) -> Self {
        match mesh.filter(|_| kind.scope() == Scope::Mesh) {
            Some(mesh) => Self::get(&["meshes", mesh, kind.path()]),
            None => Self::get(&[kind.path()]),
        }
    }

    pub(crate) fn segment(mut self, part: &str) -> Self {
        self.path.push(part.to_owned());
        self
    }

    pub(crate) fn query(mut self, key: &str, value: impl Into<String>) -> Self {
        self.query.push((key.to_owned(), value.into()));
        self
    }

    /// Marks a request that changes nothing and may wait for zones, so that each server gets the
    /// whole timeout.
    pub(crate) fn inspection(self) -> Self {
        Self { effect: Effect::Read, ..self.slow() }
    }

    /// Leaves the response unparsed. Parsed JSON can take a hundred times the memory of its text.
    pub(crate) fn unparsed(self) -> Self {
        Self { decoding: Decoding::Text, ..self }
    }

    /// Gives each server the whole timeout.
    pub(crate) fn slow(self) -> Self {
        Self { is_slow: true, ..self }
    }

    /// Asks the server to validate a transaction without applying it.
    pub(crate) fn dry_run(self) -> Self {
        Self { effect: Effect::Read, ..self.query("dry-run", "true") }
    }

    /// Marks a write that is safe to repeat without an idempotency key. A load balancer can deliver
    /// an abandoned attempt much later, so this must be unable to undo a later change.
    pub(crate) fn repeatable(self) -> Self {
        Self { effect: Effect::RepeatableWrite, ..self }
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Sets the reason recorded in the change history.
    pub(crate) fn reason(self, reason: Option<String>) -> Self {
        match reason {
            Some(reason) => self.header("higuma-reason", reason),
            None => self,
        }
    }

    pub(crate) fn body(mut self, body: Value) -> Self {
        self.body = Some(body);
        self
    }

    /// Adds a random idempotency key, so that retries apply the request only once.
    pub(crate) fn idempotent(mut self) -> Result<Self, Failure> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|error| {
            Failure::error(format!("failed to generate an idempotency key: {error}"))
        })?;
        self.key = Some(hex::encode(random));
        Ok(self.repeatable())
    }

    pub(crate) fn url(&self, server: &Url) -> Url {
        let mut url = server.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.clear().extend(&self.path);
        }
        if !self.query.is_empty() {
            url.query_pairs_mut().extend_pairs(&self.query);
        }
        url
    }

    pub(super) fn is_write(&self) -> bool {
        self.effect != Effect::Read
    }

    /// Returns the error for attempts that all failed without effect.
    pub(super) fn unavailable(&self, attempts: Vec<Attempt>) -> CallError {
        // To the user, the dry run that precedes a write is part of it.
        let is_write = self.method != Method::GET;
        CallError::Unavailable { request: self.summary(), is_write, attempts }
    }

    /// Returns the error for attempts of which one may have taken effect.
    pub(super) fn outcome_unknown(&self, attempts: Vec<Attempt>) -> CallError {
        let check = self.result_source();
        let advice = if self.effect == Effect::SingleWrite {
            format!("Check {check} before you run the command again.")
        } else {
            format!("Check {check}, or run the command again; it is safe to retry.")
        };
        CallError::OutcomeUnknown { request: self.summary(), attempts, advice }
    }

    /// Returns the error for a rejection that follows an attempt with an unknown outcome.
    pub(super) fn retry_rejected(&self, rejection: Rejection) -> CallError {
        CallError::RetryRejected {
            request: self.summary(),
            rejection: Box::new(rejection),
            check: self.result_source(),
        }
    }

    /// Names the command or log that shows whether the request took effect.
    fn result_source(&self) -> &'static str {
        let path: Vec<&str> = self.path.iter().map(String::as_str).collect();
        match path[..] {
            // A node that has removed itself no longer responds.
            ["_cluster", ..] => "`higuma cluster status` at a running member",
            ["tokens", .., "signing-keys" | "_replace-keys"]
            | ["tokens", .., "signing-keys", _] => "`higuma token keys`",
            ["tokens", ..] | ["zones", _, "_rotate-cas"] => "the control plane's log",
            ["zones", _, _] | ["_kds", ..] => "`higuma inspect zones`",
            _ => "the result with `higuma get`",
        }
    }

    /// Returns the method and path, for use in messages.
    pub(crate) fn summary(&self) -> String {
        format!("{} /{}", self.method, self.path.join("/"))
    }
}

impl Rejection {
    /// Parses Kuma's JSON error format, falling back to the start of the response body.
    pub(crate) fn parse(
        status: StatusCode,
        body: Option<&Value>,
        text: &str,
        server: String,
    ) -> Self {
        let field = |value: &Value, name: &str| Some(value.get(name)?.as_str()?.to_owned());
        let get = |name: &str| body.and_then(|body| field(body, name));
        let title = get("title").unwrap_or_else(|| format!("server returned {status}"));
        let detail = get("detail").or_else(|| get("details")).unwrap_or_else(|| {
            // Enough to identify the server.
            text.chars().take(200).collect::<String>().trim().to_owned()
        });
        let fields = body.and_then(|body| body.get("invalid_parameters")?.as_array());
        let fields = fields.map_or_else(Vec::new, |fields| {
            let parse_field = |value: &Value| {
                let reason = field(value, "reason").unwrap_or_default();
                (field(value, "field").unwrap_or_default(), reason)
            };
            fields.iter().map(parse_field).collect()
        });
        Self { status, title, detail, fields, server }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.title)?;
        if !self.detail.is_empty() && self.detail != self.title {
            write!(f, ": {}", self.detail)?;
        }
        for (field, reason) in &self.fields {
            match field.as_str() {
                "" => write!(f, "\n  {reason}")?,
                field => write!(f, "\n  {field}: {reason}")?,
            }
        }
        Ok(())
    }
}

/// Returns the root cause of an error, such as "connection refused" instead of "error sending
/// request".
pub(crate) fn reason(error: &reqwest::Error) -> String {
    let mut cause = error.source();
    let mut last = error.to_string();
    while let Some(inner) = cause {
        last = inner.to_string();
        cause = inner.source();
    }
    if error.is_timeout() && error.is_connect() {
        return "connection timed out".to_owned();
    }
    // Strip the OS error number.
    last.split(" (os error").next().unwrap_or(&last).to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_doubt_address_of_server_that_answered() {
        let server = "10.0.0.1:5681".to_owned();
        let attempt = Attempt { server, reason: "the disk is full".to_owned(), is_answered: true };
        let message = Request::get(&["meshes"]).unavailable(vec![attempt]).to_string();
        assert!(message.ends_with("See its log for details."), "{message}");
    }

    #[test]
    fn suggests_https_for_remote_servers() {
        let message = |server: &str| {
            let reason = "refused".to_owned();
            let attempt = Attempt { server: server.to_owned(), reason, is_answered: false };
            Request::get(&["meshes"]).unavailable(vec![attempt]).to_string()
        };
        for (server, https) in
            [("10.0.0.1:5681", "https://10.0.0.1,"), ("[fd00::1]:5681", "https://[fd00::1],")]
        {
            assert!(message(server).contains(https), "{}", message(server));
        }
        for server in ["127.77.0.1:5681", "localhost:5681", "[::1]:5681", "https://10.0.0.1:5682"] {
            assert!(
                message(server).contains("Check that the control plane is running"),
                "{}",
                message(server)
            );
        }
    }
}
