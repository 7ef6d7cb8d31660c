//! HTTP helpers: client construction, bounded body reads and error formatting.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use reqwest::redirect::Policy;
use reqwest::{Client, Response};
use tokio::net::TcpStream;

/// Envoy and the applications are on this host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_HTTP2_RESPONSE_BYTES: usize = 64 << 10;
pub(crate) const GRPC: &str = "application/grpc";
/// `HealthCheckResponse { status: SERVING }` in a gRPC frame.
const SERVING: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];

/// A failed HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The causes, innermost last.
    #[error("{0}")]
    Failed(String),
    #[error("response exceeds {0} bytes")]
    TooLarge(usize),
    #[error("timed out")]
    Timeout,
    #[error("server certificate is revoked")]
    Revoked,
    #[error("the client certificate (--tls-cert) was not accepted: {0}")]
    ClientCertificate(String),
}

impl CallError {
    /// Describes an error on an established connection.
    pub(crate) fn transport(error: &dyn Error) -> Self {
        let message = error_chain(error);
        // In TLS 1.3 a server rejects a client certificate after the client's handshake has
        // completed. h2 preserves only the text of that error.
        let alert = message.split_once("received fatal alert: ").map_or("", |(_, alert)| alert);
        if ["Certificate", "UnknownCA", "DecryptError"].iter().any(|name| alert.contains(name)) {
            Self::ClientCertificate(message)
        } else {
            Self::Failed(message)
        }
    }
}

impl From<reqwest::Error> for CallError {
    fn from(error: reqwest::Error) -> Self {
        if error.is_timeout() { Self::Timeout } else { Self::Failed(error_chain(&error)) }
    }
}

/// Builds a plaintext client for local requests, over the Unix `socket` if given. `timeout` covers
/// a whole request. Proxy environment variables are meant for the workload and are ignored.
pub(crate) fn client(socket: Option<&Path>, timeout: Duration) -> Result<Client, CallError> {
    let builder = builder(timeout);
    let builder = match socket {
        Some(path) => builder.unix_socket(path),
        None => builder,
    };
    Ok(builder.build()?)
}

/// Returns the builder of a [`client`].
pub(crate) fn builder(timeout: Duration) -> reqwest::ClientBuilder {
    higuma_serve::install_crypto_provider();
    // No local endpoint has a legitimate reason to redirect.
    let builder = Client::builder().no_proxy().redirect(Policy::none());
    builder.connect_timeout(CONNECT_TIMEOUT).timeout(timeout).tls_certs_only([])
}

/// Makes one POST request over HTTP/2 without TLS. A gRPC `message` is sent in a frame.
pub(crate) async fn post_http2(
    stream: TcpStream,
    path: &str,
    (content_type, message): (&str, Vec<u8>),
) -> anyhow::Result<http::Response<Bytes>> {
    let length = u32::try_from(message.len())?.to_be_bytes();
    let body = if content_type == GRPC { [&[0][..], &length, &message].concat() } else { message };
    let request = http::Request::post(format!("http://{}{path}", stream.peer_addr()?));
    let request = request.header("content-type", content_type).header("te", "trailers");
    let request = request.body(Full::new(Bytes::from(body)))?;
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let call = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_HTTP2_RESPONSE_BYTES).collect().await;
        Ok(http::Response::from_parts(head, body.map_err(anyhow::Error::from_boxed)?.to_bytes()))
    };
    tokio::join!(call, connection).0
}

/// Fails unless a gRPC server reports `service` as `SERVING`. An empty name stands for the whole server.
pub(crate) async fn check_grpc_health(stream: TcpStream, service: &str) -> anyhow::Result<()> {
    // `HealthCheckRequest` is encoded like a string wrapper.
    let message = service.to_owned().encode_to_vec();
    let response = post_http2(stream, "/grpc.health.v1.Health/Check", (GRPC, message)).await?;
    anyhow::ensure!(**response.body() == SERVING, "the service is not SERVING");
    Ok(())
}

/// Reads a response body of at most `max_bytes`.
pub(crate) async fn read_body(
    mut response: Response,
    max_bytes: usize,
) -> Result<Vec<u8>, CallError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > max_bytes {
            return Err(CallError::TooLarge(max_bytes));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// Formats an error's causes, innermost last, without the URL or repeated messages.
fn error_chain(error: &dyn Error) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = error.source();
    while let Some(cause) = next {
        let text = cause.to_string();
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
        next = cause.source();
    }
    if parts.is_empty() { error.to_string() } else { parts.join(": ") }
}
