//! The request of an HTTP `serviceProbe`.

use bytes::Bytes;
use higuma_model::spec::{Inbound, Protocol};
use http::header::{HOST, USER_AGENT};
use http::{Request, StatusCode};
use http_body_util::Empty;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HttpCheck {
    pub(super) path: String,
    protocol: Protocol,
}

impl HttpCheck {
    pub(super) fn for_inbound(inbound: &Inbound) -> Option<Self> {
        let probe = inbound.service_probe.as_ref()?.http.as_ref()?;
        Some(Self { path: probe.path.clone(), protocol: inbound.protocol() })
    }

    /// Returns whether the application responds with a status from 200 to 399.
    pub(super) async fn passes(&self, stream: TcpStream) -> bool {
        let result = self.send(stream).await;
        tracing::debug!(path = self.path, ?result, "checked the application");
        result.is_ok_and(|status| status.is_success() || status.is_redirection())
    }

    async fn send(&self, stream: TcpStream) -> anyhow::Result<StatusCode> {
        let host = stream.peer_addr()?.to_string();
        let io = TokioIo::new(stream);
        let request = Request::builder().header(USER_AGENT, "higuma-probe");
        let body = Empty::<Bytes>::new();

        let response = if matches!(self.protocol, Protocol::Http2 | Protocol::Grpc) {
            let request = request.uri(format!("http://{host}{}", self.path)).body(body)?;
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tokio::select! {
                response = sender.send_request(request) => response?,
                Err(error) = connection => return Err(error.into()),
            }
        } else {
            let request = request.uri(&self.path).header(HOST, host).body(body)?;
            let (mut sender, connection) = http1::handshake(io).await?;
            tokio::select! {
                response = sender.send_request(request) => response?,
                Err(error) = connection => return Err(error.into()),
            }
        };
        Ok(response.status())
    }
}
