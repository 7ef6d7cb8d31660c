//! One HTTP server for REST, diagnostics, bootstrap and gRPC: HTTP/1.1 and HTTP/2, plain or TLS, bounded,
//! with an orderly stop. It adds a [`Peer`] to each request. A connection can be evicted until a handler
//! calls [`authenticated`].

mod answer;
mod connection;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::Extensions;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::connection::Connection;
pub use self::tls::RevocationCheck;
use self::tls::Tls;
use crate::connections::Connections;
use crate::descriptors;
use crate::pki::Described;
use crate::slots::{InRequest, network, protected_slots};

/// Connections of one listener; each costs a file and some 50 KiB with TLS and HTTP/2. A process that may open
/// fewer than 131,072 files takes a sixteenth of those.
pub const MAX_CONNECTIONS: usize = 8_192;
/// Connections of the listener that a process is there for, such as a zone's for its proxies. At most five
/// eighths of the files that it may open.
pub const MOST_CONNECTIONS: usize = 65_536;
/// A TLS handshake and the first bytes of a request: what a healthy client on a slow link needs,
/// and as long as an idle stranger may hold a connection.
pub const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// The head of an HTTP/1.1 request. It also bounds how long a keep-alive connection may idle.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection without a request, whatever pings it answers. Clients make a new one when they need it.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A client that takes nothing of its answer: it holds memory, and whatever the answer is made with.
pub const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/2 pings find a peer that vanished without a FIN in interval plus timeout; Envoy's streams
/// are silent for hours otherwise.
pub const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Streams within one HTTP/2 connection: an Envoy needs one or two, a remote a few more.
const MAX_STREAMS: u32 = 256;
/// After the stop, requests in flight get this long; streams that never end are then cut.
pub const CONNECTION_DRAIN: Duration = Duration::from_secs(3);
/// Who sent a request; an extension of every request.
#[derive(Clone, Debug)]
pub struct Peer {
    pub addr: SocketAddr,
    /// Whether the connection is TLS.
    pub tls: bool,
    /// The verified certificate (DER), if the connection is TLS and the client showed one.
    pub certificate: Option<CertificateDer<'static>>,
}

impl Peer {
    /// The name under which shared limits account for a client that has no credential.
    pub fn network(&self) -> Arc<str> {
        format!("address {}", network(self.addr.ip())).into()
    }

    /// Identifies the client by its certificate, or else by its address.
    fn client(&self) -> Arc<str> {
        match self.certificate.as_ref().and_then(|der| Described::of(der).ok()) {
            Some(certificate) if certificate.uris.is_empty() => certificate.serial_text().into(),
            Some(certificate) => certificate.uris.join(" ").into(),
            None => self.network(),
        }
    }
}

/// Records that the request with these extensions comes from the verified `client`. Its connection
/// is not evicted before the response ends, unless the client exceeds its share of connections.
pub fn authenticated(request: &Extensions, client: &Arc<str>) {
    if let Some(request) = request.get::<Arc<InRequest>>() {
        request.protect(client);
    }
}

/// How many of [`most_connections`] authenticated clients can keep.
pub fn most_authenticated_connections() -> usize {
    protected_slots(most_connections())
}

/// What a connection may do, and for how long.
#[derive(Clone, Copy, Debug)]
struct Limits {
    first_bytes: Duration,
    idle: Duration,
    unread: Duration,
    drain: Duration,
    ping_interval: Duration,
    ping_timeout: Duration,
    streams: u32,
    small_buffers: bool,
    transport_authenticates: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            first_bytes: FIRST_BYTES_TIMEOUT,
            idle: IDLE_TIMEOUT,
            unread: UNREAD_TIMEOUT,
            drain: CONNECTION_DRAIN,
            ping_interval: PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
            streams: MAX_STREAMS,
            small_buffers: false,
            transport_authenticates: false,
        }
    }
}

/// What [`HttpServer::most_connections`] comes to in this process.
pub fn most_connections() -> usize {
    descriptors::most_connections(MOST_CONNECTIONS)
}

/// A router on a listener.
pub struct HttpServer {
    listener: TcpListener,
    router: Router,
    tls: Option<Tls>,
    max_connections: usize,
    limits: Limits,
}

impl HttpServer {
    /// Plaintext; [`crate::transport::plaintext_allowed`] says where that may be.
    pub fn new(listener: TcpListener, router: Router) -> Self {
        let max_connections = descriptors::connections(MAX_CONNECTIONS);
        Self { listener, router, tls: None, max_connections, limits: Limits::default() }
    }

    /// TLS, with a configuration of [`crate::Transport::rustls_server`].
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

    /// Another bound than [`MAX_CONNECTIONS`].
    #[must_use]
    pub fn max_connections(mut self, max: usize) -> Self {
        self.max_connections = max;
        self
    }

    /// Takes up to [`MOST_CONNECTIONS`].
    #[must_use]
    pub fn most_connections(self) -> Self {
        self.max_connections(most_connections())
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

    /// Another bound than 256 for the streams of one HTTP/2 connection.
    #[must_use]
    pub fn max_streams(mut self, max: u32) -> Self {
        self.limits.streams = max;
        self
    }

    /// Other pings than each [`PING_INTERVAL`], for peers whose end has to be known soon.
    #[must_use]
    pub fn pings(mut self, interval: Duration, timeout: Duration) -> Self {
        (self.limits.ping_interval, self.limits.ping_timeout) = (interval, timeout);
        self
    }

    /// Another time than [`UNREAD_TIMEOUT`].
    #[must_use]
    pub fn unread_timeout(mut self, limit: Duration) -> Self {
        self.limits.unread = limit;
        self
    }

    /// Serves until `stop` is cancelled, then lets requests in flight end.
    ///
    /// # Errors
    /// None after start-up: a bad connection is that connection's problem.
    pub async fn run(self, stop: CancellationToken) -> anyhow::Result<()> {
        let Self { listener, router, tls, max_connections, limits } = self;
        let mut connections = Connections::new(listener, max_connections);
        let serve = |stream, addr, slot| {
            let (router, tls, stop) = (router.clone(), tls.clone(), stop.clone());
            let connection = Connection { router, tls, addr, slot, stop, limits };
            async move {
                if let Err(error) = connection.serve(stream).await {
                    tracing::debug!(peer = %addr, error = format!("{error:#}"), "connection ended");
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
