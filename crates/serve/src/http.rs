//! The HTTP server for REST, diagnostics, bootstrap and gRPC. It supports HTTP/1.1, optional
//! HTTP/2 and TLS, resource limits and graceful shutdown, and adds a [`Peer`] to each request. A
//! connection can be evicted until a handler calls [`authenticated`].

mod body;
mod connection;
mod executor;
mod input;
mod queue;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Bytes, HttpBody};
use axum::http::Extensions;
use http_body_util::BodyExt as _;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::connection::Connection;
use self::queue::AddressQueues;
pub use self::tls::RevocationCheck;
use self::tls::Tls;
use crate::connections::Connections;
use crate::descriptors;
use crate::pki::CertInfo;
use crate::slots::{RequestGuard, network, protected_slots};

/// Default connection limit of a listener, capped at a sixteenth of the descriptor limit. Each
/// connection uses one descriptor and about 50 KiB with TLS and HTTP/2.
pub const MAX_CONNECTIONS: usize = 8_192;
/// Connection limit of a process's primary listener, such as a zone's proxy port. Capped at five
/// eighths of the descriptor limit.
pub const MAX_PRIMARY_CONNECTIONS: usize = 65_536;
/// Timeout for the TLS handshake and for the first request bytes. It allows for slow links while
/// limiting how long a silent, unauthenticated client can hold a connection.
pub const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reading HTTP/1.1 request headers. Also limits keep-alive idle time.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connections without requests. Pings do not count as activity.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a client that stops reading its response, which pins memory and other resources.
pub const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/2 ping interval. Pings detect a peer that disappeared without a FIN within the interval
/// plus the timeout. Envoy's streams can otherwise be idle for hours.
pub const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum streams per HTTP/2 connection. Envoy needs one or two, a zone a few more.
const MAX_STREAMS: u32 = 256;
/// Time allowed for in-flight requests at shutdown. Remaining streams are then closed.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The client of a request, available as a request extension.
#[derive(Clone, Debug)]
pub struct Peer {
    pub addr: SocketAddr,
    /// Whether the connection is TLS.
    pub tls: bool,
    /// The verified client certificate (DER), if one was presented.
    pub certificate: Option<CertificateDer<'static>>,
}

impl Peer {
    /// Returns whether the connection uses TLS without a client certificate.
    pub fn lacks_certificate(&self) -> bool {
        self.tls && self.certificate.is_none()
    }

    /// Returns the key under which shared limits track a client that has no credential.
    pub fn network(&self) -> Arc<str> {
        address_key(self.addr)
    }

    /// Identifies the client by its certificate, or else by its address.
    fn client(&self) -> Arc<str> {
        match self.certificate.as_ref().and_then(|der| CertInfo::from_der(der).ok()) {
            Some(certificate) if certificate.uris.is_empty() => certificate.serial_hex().into(),
            Some(certificate) => certificate.uris.join(" ").into(),
            None => self.network(),
        }
    }
}

fn address_key(addr: SocketAddr) -> Arc<str> {
    format!("address {}", network(addr.ip())).into()
}

/// Records that the request with these extensions comes from the verified `client`. Its connection
/// is not evicted before the response ends, unless the client exceeds its share of connections.
pub fn authenticated(request: &Extensions, client: &Arc<str>) {
    if let Some(request) = request.get::<Arc<RequestGuard>>() {
        request.protect(client);
    }
}

/// Reads a whole body, whose size the caller must have limited. Unlike `collect`, this keeps none of the chunks,
/// each of which can hold on to a read buffer.
///
/// # Errors
/// Fails with the error of the body.
pub async fn read_body<B>(body: B) -> Result<Bytes, B::Error>
where
    B: HttpBody<Data = Bytes>,
{
    let mut body = std::pin::pin!(body);
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame?.data_ref() {
            whole.extend_from_slice(data);
        }
    }
    Ok(whole.into())
}

/// Returns how many of [`max_primary_connections`] authenticated clients can hold.
pub fn max_authenticated_connections() -> usize {
    protected_slots(max_primary_connections())
}

/// Per-connection limits and timeouts.
#[derive(Clone, Copy, Debug)]
struct Limits {
    first_bytes: Duration,
    idle: Duration,
    unread: Duration,
    drain: Duration,
    ping_interval: Duration,
    ping_timeout: Duration,
    unacknowledged: Option<Duration>,
    http2: bool,
    streams: u32,
    small_buffers: bool,
    adaptive_window: bool,
    inline_streams: bool,
    transport_authenticates: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            first_bytes: FIRST_BYTES_TIMEOUT,
            idle: IDLE_TIMEOUT,
            unread: UNREAD_TIMEOUT,
            drain: DRAIN_TIMEOUT,
            ping_interval: PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
            unacknowledged: None,
            http2: false,
            streams: MAX_STREAMS,
            small_buffers: false,
            adaptive_window: false,
            inline_streams: false,
            transport_authenticates: false,
        }
    }
}

/// Returns the effective connection limit of [`HttpServer::primary`] in this process.
pub fn max_primary_connections() -> usize {
    descriptors::primary_connection_limit(MAX_PRIMARY_CONNECTIONS)
}

/// A server for one router on one listener.
pub struct HttpServer {
    listener: TcpListener,
    router: Router,
    tls: Option<Tls>,
    queues: Option<Arc<AddressQueues>>,
    max_connections: usize,
    limits: Limits,
}

impl HttpServer {
    /// Creates a plaintext server. See [`crate::transport::plaintext_allowed`] for restrictions.
    pub fn new(listener: TcpListener, router: Router) -> Self {
        let max_connections = descriptors::connection_limit(MAX_CONNECTIONS);
        Self {
            listener,
            router,
            tls: None,
            queues: None,
            max_connections,
            limits: Limits::default(),
        }
    }

    /// Enables TLS with a configuration from [`crate::Transport::rustls_server`].
    #[must_use]
    pub fn tls(mut self, config: Arc<ServerConfig>) -> Self {
        self.tls = Some(Tls { acceptor: config.into(), revocation: None });
        self
    }

    /// Like [`tls`](Self::tls), but also closes connections whose client certificate is revoked.
    #[must_use]
    pub fn tls_with_revocation(
        mut self,
        config: Arc<ServerConfig>,
        check: RevocationCheck,
    ) -> Self {
        self.tls = Some(Tls { acceptor: config.into(), revocation: Some(check) });
        self
    }

    /// Also accepts HTTP/2, which gRPC requires. It gives clients many more ways to hold memory, so a listener that
    /// tenants can reach also needs [`small_buffers`](Self::small_buffers) or [`adaptive_window`](Self::adaptive_window).
    #[must_use]
    pub fn http2(mut self) -> Self {
        self.limits.http2 = true;
        self
    }

    /// Overrides [`MAX_CONNECTIONS`].
    #[must_use]
    pub fn max_connections(mut self, max: usize) -> Self {
        self.max_connections = max;
        self
    }

    /// Marks this as the primary listener, which accepts up to [`MAX_PRIMARY_CONNECTIONS`].
    #[must_use]
    pub fn primary(self) -> Self {
        self.max_connections(max_primary_connections())
    }

    /// Treats every request that is not rejected as [`authenticated`]. For listeners that require
    /// a client certificate or are bound to loopback.
    #[must_use]
    pub fn authenticated_by_transport(mut self) -> Self {
        self.limits.transport_authenticates = true;
        self
    }

    /// Limits HTTP/1.1 request headers to 32 KiB and unread HTTP/2 data to 128 KiB per connection.
    /// For listeners that unauthenticated clients can reach.
    #[must_use]
    pub fn small_buffers(mut self) -> Self {
        self.limits.small_buffers = true;
        self
    }

    /// Starts the connections and requests of a busy address one at a time, and runs the other tasks in between.
    /// For listeners that unauthenticated clients can reach.
    #[must_use]
    pub fn turns_by_address(self) -> Self {
        self.turns_except_for(&[])
    }

    /// Like [`turns_by_address`](Self::turns_by_address), but exempts a plaintext connection that starts with a GET of one
    /// of the `secret_paths`. Its client can then share an address with a flood.
    #[must_use]
    pub fn turns_except_for(mut self, secret_paths: &[String]) -> Self {
        self.queues = Some(AddressQueues::new(secret_paths));
        self
    }

    /// Sizes the HTTP/2 windows to the bandwidth-delay product and buffers little unsent data, so
    /// that a large message does not queue up ahead of the pings on a narrow link.
    #[must_use]
    pub fn adaptive_window(mut self) -> Self {
        self.limits.adaptive_window = true;
        self
    }

    /// Runs each HTTP/2 connection and its streams in one task, so that a message is written as soon
    /// as it is produced. Otherwise, when thousands of streams respond at once, all their messages
    /// are in memory until the connections are scheduled. A panicking handler closes its connection.
    #[must_use]
    pub fn inline_streams(mut self) -> Self {
        self.limits.inline_streams = true;
        self
    }

    /// Overrides the default of 256 streams per HTTP/2 connection.
    #[must_use]
    pub fn max_streams(mut self, max: u32) -> Self {
        self.limits.streams = max;
        self
    }

    /// Overrides [`PING_INTERVAL`] and the ping timeout, to detect dead peers sooner.
    #[must_use]
    pub fn pings(mut self, interval: Duration, timeout: Duration) -> Self {
        (self.limits.ping_interval, self.limits.ping_timeout) = (interval, timeout);
        self
    }

    /// Closes a connection whose peer has not acknowledged sent data for `timeout`
    /// (`TCP_USER_TIMEOUT`, on Linux). Unlike a ping's timeout, it excludes the time in a queue.
    #[must_use]
    pub fn unacknowledged_timeout(mut self, timeout: Duration) -> Self {
        self.limits.unacknowledged = Some(timeout);
        self
    }

    /// Overrides [`UNREAD_TIMEOUT`].
    #[must_use]
    pub fn unread_timeout(mut self, timeout: Duration) -> Self {
        self.limits.unread = timeout;
        self
    }

    /// Serves until `stop` is canceled, then drains in-flight requests.
    ///
    /// # Errors
    /// Never fails after startup. Connection errors affect only that connection.
    pub async fn run(self, stop: CancellationToken) -> anyhow::Result<()> {
        let Self { listener, router, tls, queues, max_connections, limits } = self;
        let tls = if limits.http2 { tls } else { tls.map(Tls::without_http2) };
        let mut connections = Connections::new(listener, max_connections);
        let serve = |stream, addr, slot| {
            let (router, tls, stop) = (router.clone(), tls.clone(), stop.clone());
            let connection =
                Connection { router, tls, queues: queues.clone(), addr, slot, stop, limits };
            async move {
                if let Err(error) = connection.serve(stream).await {
                    tracing::debug!(peer = %addr, error = format!("{error:#}"), "connection closed");
                }
            }
        };
        connections.serve(&stop, serve).await;
        connections.drain(limits.drain).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
