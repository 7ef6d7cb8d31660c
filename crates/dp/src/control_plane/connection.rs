//! One HTTP/2 connection per replica, shared by the ADS stream and all other requests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use higuma_serve::pki::CertInfo;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use serde::Serialize;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::trust::RevocationList;
use super::{ApiResponse, ControlPlaneError, Credentials, Trust};
use crate::call::CallError;
use crate::expiry::{self, Expiry};
use crate::lock;

/// Combined timeout for the TCP and TLS handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Request timeout. The control plane may write to its store before it responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A hung or unreachable replica is detected within the sum of these two.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a connection to a degraded replica is reused. If the address is a load balancer's, a
/// new connection may reach another replica.
const MAX_DEGRADED_AGE: Duration = Duration::from_secs(10);
/// Bounds what is buffered while Envoy is not reading.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// A bootstrap is about 10 KiB plus the document, which is at most 1 MiB.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

pub(crate) type Body = BoxBody<Bytes, Infallible>;

/// One version of the credentials, and the connections that use it.
pub(crate) struct Client {
    pub(crate) credentials: Credentials,
    pub(crate) expiries: Vec<Expiry>,
    pub(super) trust: Arc<Trust>,
    pub(super) pool: Mutex<BTreeMap<String, Arc<Connection>>>,
    authorization: Option<HeaderValue>,
    tls: Option<TlsConnector>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    pub(super) fn new(
        credentials: Credentials,
        trust: Arc<Trust>,
    ) -> Result<Self, ControlPlaneError> {
        Ok(Self {
            authorization: credentials.authorization()?,
            tls: credentials.tls(&trust)?.map(|config| Arc::new(config).into()),
            expiries: credentials.expiries(),
            pool: Mutex::default(),
            credentials,
            trust,
        })
    }

    /// Returns the pooled connection to `address`, or opens one with `name` as SNI.
    pub(super) async fn connect(
        &self,
        address: &str,
        name: ServerName<'static>,
    ) -> Result<Arc<Connection>, CallError> {
        let pooled = || lock(&self.pool).get(address).filter(|open| open.is_reusable()).cloned();
        if let Some(connection) = pooled() {
            return Ok(connection);
        }
        let opened = timeout(CONNECT_TIMEOUT, self.open(address, name)).await;
        let opened = opened.map_err(|_| CallError::Timeout)?;
        let opened = opened.map_err(|error| CallError::Failed(error.to_string()))?;
        // Another request may have connected in the meantime.
        let connection = pooled().unwrap_or_else(|| Arc::new(opened));
        lock(&self.pool).insert(address.to_owned(), connection.clone());
        Ok(connection)
    }

    async fn open(&self, address: &str, name: ServerName<'static>) -> std::io::Result<Connection> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let (io, certificate) = match &self.tls {
            None => (Either::Left(tcp), None),
            Some(connector) => {
                let tls = connector.connect(name, tcp).await?;
                let leaf = tls.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let leaf = leaf.and_then(|leaf| CertInfo::from_der(leaf).ok());
                (Either::Right(Box::new(tls)), leaf)
            }
        };
        let (sender, driver) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .handshake(TokioIo::new(io))
            .await
            .map_err(std::io::Error::other)?;
        // Its errors are reported through the requests.
        let mut task = JoinSet::new();
        task.spawn(driver);
        Ok(Connection {
            address: address.to_owned(),
            authorization: self.authorization.clone(),
            trust: self.trust.clone(),
            opened: Instant::now(),
            degraded: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            sender,
            certificate,
            _task: task,
        })
    }
}

/// An open connection to a replica. Dropping it closes it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) address: String,
    sender: SendRequest<Body>,
    authorization: Option<HeaderValue>,
    /// The server certificate; `None` without TLS.
    certificate: Option<CertInfo>,
    trust: Arc<Trust>,
    opened: Instant,
    degraded: AtomicBool,
    failed: AtomicBool,
    _task: JoinSet<hyper::Result<()>>,
}

impl Connection {
    /// Returns whether the replica's latest response reported a lost quorum.
    pub(crate) fn is_degraded(&self) -> bool {
        self.degraded.load(Relaxed)
    }

    /// Returns whether a request on this connection got no response.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Relaxed)
    }

    fn is_reusable(&self) -> bool {
        let stale = self.is_degraded() && self.opened.elapsed() > MAX_DEGRADED_AGE;
        !(stale || self.sender.is_closed() || self.has_failed() || self.is_revoked())
    }

    fn is_revoked(&self) -> bool {
        self.certificate.as_ref().is_some_and(|server| self.trust.is_revoked(server))
    }

    /// Resolves when the replica's certificate is known to be revoked.
    pub(crate) async fn revoked(&self) {
        let mut changes = self.trust.revoked.subscribe();
        while !self.is_revoked() {
            changes.changed().await.expect("invariant: this connection owns the sender");
        }
    }

    /// Sends an authenticated POST and waits for the response headers.
    pub(crate) async fn send(
        &self,
        path: &str,
        media_type: &'static str,
        body: Body,
    ) -> Result<Response<Incoming>, CallError> {
        let scheme = if self.certificate.is_some() { "https" } else { "http" };
        let mut request = Request::post(format!("{scheme}://{}{path}", self.address))
            .header(header::CONTENT_TYPE, media_type)
            .header(header::ACCEPT, media_type)
            .header(header::TE, "trailers")
            .header("higuma-time", expiry::since_epoch().as_millis().to_string());
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(body).map_err(|error| CallError::transport(&error))?;
        let response = self.sender.clone().send_request(request).await;
        let response = response.map_err(|error| CallError::transport(&error))?;
        let degraded =
            response.headers().get("higuma-degraded").is_some_and(|value| value == "true");
        self.degraded.store(degraded, Relaxed);
        Ok(response)
    }

    /// Posts JSON and reads the whole response, recording any revocations in it.
    pub(crate) async fn post(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<ApiResponse, CallError> {
        let body = serde_json::to_vec(body).map_err(|error| CallError::transport(&error))?;
        let response = timeout(REQUEST_TIMEOUT, self.exchange(path, body)).await;
        let response = response.unwrap_or(Err(CallError::Timeout));
        let response = response.inspect_err(|_| self.failed.store(true, Relaxed))?;
        if response.status == StatusCode::OK
            && !self.is_revoked()
            && let Ok(list) = serde_json::from_slice::<RevocationList>(&response.body)
        {
            let not_before = self.certificate.as_ref().map_or(0, |server| server.not_before);
            self.trust.revoke(list.reported_by(not_before));
        }
        if self.is_revoked() { Err(CallError::Revoked) } else { Ok(response) }
    }

    async fn exchange(&self, path: &str, body: Vec<u8>) -> Result<ApiResponse, CallError> {
        let response = self.send(path, "application/json", Full::from(body).boxed()).await?;
        let media_type = response.headers().get(header::CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok()).unwrap_or_default();
        let media_type = media_type.split(';').next().unwrap_or_default().trim().to_owned();
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| CallError::transport(&*error))?.to_bytes().into();
        Ok(ApiResponse { status, media_type, body })
    }
}
