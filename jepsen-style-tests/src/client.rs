//! REST client for a control plane, and the mapping from responses to history outcomes.
//!
//! The API guarantees that 503 means nothing changed, 504 means the outcome of
//! a write is unknown, and 4xx means it was rejected. A request that failed after it was sent may
//! have been applied; one that was never sent was not.

pub(crate) mod dns;
pub(crate) mod events;
pub(crate) mod request;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{self, HeaderMap};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::history::Outcome;

/// Address of the REST API on a control plane's own host.
pub(crate) const REST_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 5681);

/// Matches the time after which a control plane reports an unknown outcome.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A list of 1000 resources is about 400 KiB.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

pub(crate) use hyper::Method;

/// A REST request.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    method: Method,
    path: String,
    body: Option<Value>,
    if_match: Option<u64>,
    idempotency_key: Option<String>,
}

impl Call {
    fn new(method: Method, path: String, body: Option<Value>) -> Self {
        Self { method, path, body, if_match: None, idempotency_key: None }
    }

    /// Creates a GET request. `path` may include a query.
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path.into(), None)
    }

    pub(crate) fn put(path: impl Into<String>, body: Value) -> Self {
        Self::new(Method::PUT, path.into(), Some(body))
    }

    pub(crate) fn post(path: impl Into<String>, body: Value) -> Self {
        Self::new(Method::POST, path.into(), Some(body))
    }

    pub(crate) fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path.into(), None)
    }

    pub(crate) fn is_read(&self) -> bool {
        self.method == Method::GET
    }

    /// Makes the request conditional on the resource's `ETag`.
    pub(crate) fn if_match(mut self, etag: u64) -> Self {
        self.if_match = Some(etag);
        self
    }

    /// Sets the `Idempotency-Key`, so that retries are applied at most once.
    pub(crate) fn idempotency_key(mut self, key: &str) -> Self {
        self.idempotency_key = Some(key.to_owned());
        self
    }
}

/// A REST response.
#[derive(Debug, Clone)]
pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    /// `X-Higuma-Version`.
    pub(crate) version: Option<u64>,
    /// `ETag`, without its quotes.
    pub(crate) etag: Option<u64>,
    /// `Idempotent-Replayed`: this is the stored response to an earlier request with the same key.
    pub(crate) replayed: bool,
    /// `null` if the body is not JSON.
    pub(crate) body: Value,
}

impl ApiResponse {
    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the status code and the error detail.
    pub(crate) fn detail(&self) -> String {
        format!("{} {}", self.status, self.body["detail"].as_str().unwrap_or_default())
    }
}

/// The reason a call got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    #[error("not sent: {0}")]
    NotSent(String),
    #[error("no response: {0}")]
    NoResponse(String),
}

/// Classifies the result of a write according to the API's guarantees.
pub(crate) fn write_outcome(result: Result<ApiResponse, CallError>) -> Outcome<ApiResponse> {
    match result {
        Ok(response) if response.is_success() => Outcome::Done { response },
        Ok(response) if response.status == 503 || (400..500).contains(&response.status) => {
            Outcome::Rejected { reason: response.detail() }
        }
        Ok(response) => Outcome::Unknown { reason: response.detail() },
        Err(CallError::NotSent(reason)) => {
            Outcome::Rejected { reason: format!("not sent: {reason}") }
        }
        Err(CallError::NoResponse(reason)) => Outcome::Unknown { reason },
    }
}

/// Classifies the result of a read. A failed read has no effect, and a 404 counts as success.
pub(crate) fn read_outcome(result: Result<ApiResponse, CallError>) -> Outcome<ApiResponse> {
    match result {
        Ok(response) if response.is_success() || response.status == 404 => {
            Outcome::Done { response }
        }
        Ok(response) => Outcome::Rejected { reason: response.detail() },
        Err(reason) => Outcome::Rejected { reason: reason.to_string() },
    }
}

/// A client bound to one node, with one connection and one call in flight.
pub(crate) struct Client {
    cluster: Arc<dyn Cluster>,
    node: String,
    call_timeout: Duration,
    connection: Option<Connection>,
}

struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Drives the connection until it is dropped.
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connection {
    async fn new(stream: tokio::net::TcpStream) -> hyper::Result<Self> {
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Self { sender, _driver: JoinSet::from_iter([driver]) })
    }
}

impl Client {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, node: impl Into<String>) -> Self {
        Self { cluster, node: node.into(), call_timeout: CALL_TIMEOUT, connection: None }
    }

    /// Overrides [`CALL_TIMEOUT`].
    #[cfg(test)]
    pub(crate) fn with_timeout(mut self, call_timeout: Duration) -> Self {
        self.call_timeout = call_timeout;
        self
    }

    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    /// Sends a request, reusing the connection until a call on it fails.
    pub(crate) async fn call(&mut self, call: Call) -> Result<ApiResponse, CallError> {
        let request = build_request(&call)?;
        let mut connection = match self.connection.take().filter(|c| !c.sender.is_closed()) {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let result = timeout(self.call_timeout, exchange(&mut connection.sender, request)).await;
        let timed_out = || {
            let reason = format!(
                "timed out after {} s waiting for {}",
                self.call_timeout.as_secs_f32(),
                self.node
            );
            CallError::NoResponse(reason)
        };
        let response = result.map_err(|_| timed_out())??;
        self.connection = Some(connection);
        Ok(response)
    }

    async fn connect(&self) -> Result<Connection, CallError> {
        let not_sent = |reason: String| CallError::NotSent(format!("{}: {reason}", self.node));
        let stream =
            timeout(self.call_timeout, self.cluster.connect(&self.node, REST_ADDRESS)).await;
        let stream = stream
            .map_err(|_| {
                not_sent(format!("connect timed out after {} s", self.call_timeout.as_secs_f32()))
            })?
            .map_err(|error| not_sent(error.to_string()))?;
        Connection::new(stream).await.map_err(|error| not_sent(error.to_string()))
    }
}

fn build_request(call: &Call) -> Result<Request<Full<Bytes>>, CallError> {
    let mut request = Request::builder()
        .method(call.method.clone())
        .uri(&call.path)
        .header(header::HOST, REST_ADDRESS.to_string());
    if let Some(etag) = call.if_match {
        request = request.header(header::IF_MATCH, format!("\"{etag}\""));
    }
    if let Some(key) = &call.idempotency_key {
        request = request.header("idempotency-key", key);
    }
    let body = match &call.body {
        Some(body) => {
            request = request.header(header::CONTENT_TYPE, "application/json");
            Bytes::from(body.to_string())
        }
        None => Bytes::new(),
    };
    request.body(Full::new(body)).map_err(|error| CallError::NotSent(error.to_string()))
}

async fn exchange(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<ApiResponse, CallError> {
    sender.ready().await.map_err(|error| CallError::NotSent(error.to_string()))?;
    let result = sender.try_send_request(request).await;
    let response = result.map_err(|mut error| match error.take_message() {
        // Hyper returns the request only if none of it was written.
        Some(_) => CallError::NotSent(error.into_error().to_string()),
        None => CallError::NoResponse(error.into_error().to_string()),
    })?;
    read_response(response).await
}

async fn read_response(response: Response<Incoming>) -> Result<ApiResponse, CallError> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body
        .map_err(|error| CallError::NoResponse(format!("failed to read the response: {error}")))?;
    Ok(ApiResponse {
        status: parts.status.as_u16(),
        version: numeric_header(&parts.headers, "x-higuma-version"),
        etag: numeric_header(&parts.headers, "etag"),
        replayed: parts.headers.contains_key("idempotent-replayed"),
        body: serde_json::from_slice(&body.to_bytes()).unwrap_or(Value::Null),
    })
}

fn numeric_header(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.trim_matches('"').parse().ok()
}

#[cfg(test)]
mod tests;
