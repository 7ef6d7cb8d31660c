//! The request of a `serviceProbe`.

use std::fmt;

use anyhow::{Result, ensure};
use bytes::Bytes;
use higuma_model::spec::{Inbound, Protocol, TcpProbe};
use http::header::{HOST, USER_AGENT};
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::call;

/// How much of a TCP response is searched, as in a MeshHealthCheck.
const MAX_RESPONSE_BYTES: u64 = 32 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeRequest {
    /// Expects a status from 200 to 399, or 429.
    Http {
        path: String,
        protocol: Protocol,
    },
    /// Expects `SERVING`.
    Grpc {
        service: String,
    },
    Tcp(TcpProbe),
}

/// The statuses with which an HTTP request passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accepted {
    Success,
    /// Also redirections, and 429.
    AnyHealthy,
}

impl ProbeRequest {
    pub(super) fn for_inbound(inbound: &Inbound) -> Option<Self> {
        let probe = inbound.service_probe.as_ref()?;
        if let Some(grpc) = &probe.grpc {
            return Some(Self::Grpc { service: grpc.service.clone() });
        }
        if let Some(http) = &probe.http {
            return Some(Self::Http { path: http.path.clone(), protocol: inbound.protocol() });
        }
        probe.tcp.clone().map(Self::Tcp)
    }

    pub(super) async fn passes(&self, stream: TcpStream, accepted: Accepted) -> bool {
        let result = match self {
            Self::Http { path, protocol } => get(stream, path, *protocol, accepted).await,
            Self::Grpc { service } => call::check_grpc_health(stream, service).await,
            Self::Tcp(probe) => exchange(stream, probe).await,
        };
        tracing::debug!(request = %self, ?result, "checked the application");
        result.is_ok()
    }
}

impl fmt::Display for ProbeRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http { path, .. } => write!(formatter, "GET {path}"),
            Self::Grpc { .. } => formatter.write_str("its gRPC health check"),
            Self::Tcp(_) => formatter.write_str("its TCP probe"),
        }
    }
}

async fn exchange(mut stream: TcpStream, probe: &TcpProbe) -> Result<()> {
    stream.write_all(probe.send.as_bytes()).await?;

    let mut stream = stream.take(MAX_RESPONSE_BYTES);
    let mut response = Vec::new();
    while !String::from_utf8_lossy(&response).contains(&probe.receive) {
        let bytes = stream.read_buf(&mut response).await?;
        ensure!(bytes > 0, "the response lacks the expected text");
    }
    Ok(())
}

async fn get(stream: TcpStream, path: &str, protocol: Protocol, accepted: Accepted) -> Result<()> {
    let host = stream.peer_addr()?.to_string();
    let io = TokioIo::new(stream);
    let request = Request::builder().header(USER_AGENT, "higuma-probe");
    let body = Empty::<Bytes>::new();

    let response = if matches!(protocol, Protocol::Http2 | Protocol::Grpc) {
        let request = request.uri(format!("http://{host}{path}")).body(body)?;
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
        tokio::select! {
            response = sender.send_request(request) => response?,
            Err(error) = connection => return Err(error.into()),
        }
    } else {
        let request = request.uri(path).header(HOST, host).body(body)?;
        let (mut sender, connection) = http1::handshake(io).await?;
        tokio::select! {
            response = sender.send_request(request) => response?,
            Err(error) = connection => return Err(error.into()),
        }
    };

    let status = response.status();
    // Callers can use up a limit that the application has for all of its clients.
    let is_limited = status == StatusCode::TOO_MANY_REQUESTS;
    let is_tolerated = accepted == Accepted::AnyHealthy && (status.is_redirection() || is_limited);
    ensure!(status.is_success() || is_tolerated, "status {status}");
    Ok(())
}
