//! One HTTP server for REST, diagnostics, bootstrap and gRPC: HTTP/1.1 and HTTP/2, plain or TLS, bounded,
//! with an orderly stop. It adds a [`Peer`] to each request and nothing else.

mod answer;
mod connection;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::connection::Connection;
pub use self::tls::RevocationCheck;
use self::tls::Tls;
use crate::connections::Connections;
use crate::descriptors;

/// Connections of one listener; each costs a file and some 50 KiB with TLS and HTTP/2. A process that may open
/// fewer than 131,072 files takes a sixteenth of those, and half of them may come from one address.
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
