//! TCP, UDP and plaintext HTTP from a node's network.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::{HeaderMap, Request};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::Network;

const IO_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BODY_BYTES: usize = 256 << 20;

/// An IPv4 socket address as seen from one network. Connects and requests time out after 30 s.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The network in which sockets are created.
    pub network: Network,
    /// The address to connect to or listen on.
    pub address: SocketAddr,
}

impl Endpoint {
    /// Opens a TCP connection.
    pub async fn connect(&self) -> io::Result<TcpStream> {
        let socket = self.network.enter(TcpSocket::new_v4)?;
        socket.set_nodelay(true)?;
        timeout(IO_TIMEOUT, socket.connect(self.address)).await?
    }

    /// Listens for TCP connections.
    pub fn listen(&self) -> io::Result<TcpListener> {
        let listener = self.network.enter(|| std::net::TcpListener::bind(self.address))?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    }

    /// Returns a connected UDP socket.
    pub fn udp(&self) -> io::Result<UdpSocket> {
        let socket = self.network.enter(|| std::net::UdpSocket::bind("0.0.0.0:0"))?;
        socket.connect(self.address)?;
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket)
    }

    /// Opens an HTTP/1.1 connection.
    pub async fn http(&self) -> Result<Connection> {
        let host = self.address.to_string();
        let stream =
            self.connect().await.with_context(|| format!("failed to connect to {host}"))?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Connection { host, sender, _driver: JoinSet::from_iter([connection]) })
    }

    /// Sends a GET request on a new connection.
    pub async fn get(&self, path: &str) -> Result<Response> {
        self.http().await?.get(path).await
    }

    /// Sends a request with an optional JSON body on a new connection.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        let request = request.body(body.map(Value::to_string).unwrap_or_default())?;
        self.http().await?.send(request).await
    }
}

/// A persistent HTTP/1.1 connection. It never reconnects.
#[derive(Debug)]
pub struct Connection {
    host: String,
    sender: http1::SendRequest<Full<Bytes>>,
    _driver: JoinSet<hyper::Result<()>>,
}

impl Connection {
    /// Sends a GET request.
    pub async fn get(&mut self, path: &str) -> Result<Response> {
        self.send(Request::get(path).body(String::new())?).await
    }

    /// Sends a request, adding a `Host` header if it has none. An error status is not an error.
    pub async fn send(&mut self, mut request: Request<String>) -> Result<Response> {
        request.headers_mut().entry("host").or_insert(self.host.parse()?);
        let context = format!("{} {}{} failed", request.method(), self.host, request.uri());
        let exchange = async {
            self.sender.ready().await?;
            let (head, body) =
                self.sender.send_request(request.map(Full::from)).await?.into_parts();
            let body =
                Limited::new(body, MAX_BODY_BYTES).map_err(anyhow::Error::from_boxed).boxed();
            let body = String::from_utf8_lossy(&body.collect().await?.to_bytes()).into_owned();
            anyhow::Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
        };
        timeout(IO_TIMEOUT, exchange).await.unwrap_or_else(|e| Err(e.into())).context(context)
    }
}

/// A complete HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body, decoded as lossy UTF-8.
    pub body: String,
}

impl Response {
    /// Fails unless the status is 2xx.
    pub fn ok(self) -> Result<Self> {
        ensure!((200..300).contains(&self.status), "HTTP {}: {}", self.status, self.body);
        Ok(self)
    }

    /// Parses the body as JSON, regardless of the status.
    pub fn json(&self) -> Result<Value> {
        let Self { status, body, .. } = self;
        serde_json::from_str(body).with_context(|| format!("invalid JSON (HTTP {status}): {body}"))
    }

    /// Returns the name of the workload whose demo application responded successfully.
    pub fn instance(self) -> Result<String> {
        let body = self.ok()?.json()?;
        Ok(body["instance"].as_str().with_context(|| format!("no instance in {body}"))?.into())
    }
}
