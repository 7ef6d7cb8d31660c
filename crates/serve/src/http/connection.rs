//! The lifecycle of one connection, from handshake to shutdown.

use std::convert::Infallible;
use std::io::Cursor;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use axum::Router;
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use futures::future::Either;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::body::{StallDetector, TrackedBody, truncate_grpc_message};
use super::executor::{Executor, InlineStreams};
use super::input::{Backlog, LimitedReader};
use super::queue::{AddressQueues, FairReader};
use super::{HEADER_TIMEOUT, Limits, Peer, address_key};
use crate::coarse::CoarseTimer;
use crate::slots::Slot;

/// Detects an unresponsive host within 11 s, so that its proxy stops being an endpoint.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(5);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_PROBES: u32 = 3;

/// Bytes that a connection buffers before a handler reads them. hyper's defaults are 400 kB for
/// HTTP/1.1 and 1 MiB for HTTP/2.
const SMALL_READ_BUFFER: usize = 32 << 10;
const SMALL_WINDOW: u32 = 128 << 10;
/// The size to which hyper grows an adaptive window.
const MAX_ADAPTIVE_WINDOW: usize = 16 << 20;

pub(super) struct Connection {
    pub(super) router: Router,
    pub(super) tls: Option<super::Tls>,
    pub(super) queues: Option<Arc<AddressQueues>>,
    pub(super) addr: SocketAddr,
    pub(super) slot: Arc<Slot>,
    pub(super) stop: CancellationToken,
    pub(super) limits: Limits,
}

impl Connection {
    pub(super) async fn serve(mut self, stream: TcpStream) -> anyhow::Result<()> {
        stream.set_nodelay(true).context("nodelay")?;
        keep_alive(&stream).context("keep-alive")?;
        if self.limits.adaptive_window {
            limit_unsent_data(&stream).context("send buffer")?;
        }
        #[cfg(target_os = "linux")]
        if let Some(timeout) = self.limits.unacknowledged {
            let socket = socket2::SockRef::from(&stream);
            socket.set_tcp_user_timeout(Some(timeout)).context("user timeout")?;
        }

        if let Some(queues) = &self.queues
            && timeout(self.limits.first_bytes, queues.is_exempt(&stream)).await??
        {
            self.queues = None;
        }

        let address = address_key(self.addr);
        if let Some(queues) = &self.queues {
            queues.wait_for_turn(&address, &self.slot).await;
        }
        let (reader, writer) = stream.into_split();
        let reader = FairReader::new(reader, self.queues.clone(), address, self.slot.clone());
        let stream = tokio::io::join(reader, writer);

        match &self.tls {
            None => {
                let peer = Peer { addr: self.addr, tls: false, certificate: None };
                self.http(stream, peer).await
            }
            Some(tls) => {
                // Boxed, so that the TLS state takes no second place in this long-lived future.
                let accept = Box::pin(tls.acceptor.accept(stream));
                let accepted = timeout(self.limits.first_bytes, accept);
                let stream =
                    Box::new(accepted.await.context("TLS handshake")?.context("TLS handshake")?);
                let presented = stream.get_ref().1.peer_certificates();
                let certificate =
                    presented.and_then(|chain| chain.first()).map(|c| c.clone().into_owned());
                let peer = Peer { addr: self.addr, tls: true, certificate };
                let revoked = tls.revoked(peer.certificate.as_ref());
                tokio::select! {
                    biased;
                    () = revoked => bail!("the client certificate is revoked"),
                    result = self.http(stream, peer) => result,
                }
            }
        }
    }

    pub(super) async fn http<S>(self, mut stream: S, peer: Peer) -> anyhow::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        // HTTP/2 starts with "PRI", unlike any HTTP/1.1 method.
        let mut start = [0; 3];
        timeout(self.limits.first_bytes, stream.read_exact(&mut start))
            .await
            .context("timed out waiting for a request")?
            .context("closed before a request")?;
        let is_http2 = start == *b"PRI";
        ensure!(!is_http2 || self.limits.http2, "this port does not support HTTP/2");

        let backlog = max_backlog(&self.limits).filter(|_| is_http2).map(Backlog::new);
        let (reader, writer) = tokio::io::split(stream);
        let reader = LimitedReader::new(Cursor::new(start).chain(reader), backlog.clone());
        let stream = tokio::io::join(reader, writer);

        let Self { router, queues, slot, stop, limits, .. } = self;
        let detector = Arc::<StallDetector>::default();
        let shared = (slot.clone(), detector.clone());
        let client =
            (limits.transport_authenticates && !peer.lacks_certificate()).then(|| peer.client());
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (router, peer) = (router.clone(), peer.clone());
            let (in_request, detector) = (shared.0.request(), shared.1.clone());
            if let Some(client) = &client {
                in_request.protect(client);
            }
            let queues = queues.clone();
            let slot = shared.0.clone();
            let mut request = request.map(|body| match &backlog {
                Some(backlog) => backlog.track(Body::new(body)),
                None => Body::new(body),
            });
            async move {
                if let Some(queues) = queues {
                    queues.wait_for_turn(&peer.network(), &slot).await;
                }

                request.extensions_mut().insert(peer);
                request.extensions_mut().insert(in_request.clone());
                let mut response =
                    if request.headers().get_all(header::HOST).iter().nth(1).is_some() {
                        (StatusCode::BAD_REQUEST, "multiple Host headers\n").into_response()
                    } else {
                        router.oneshot(request).await?
                    };
                truncate_grpc_message(response.headers_mut());
                // A rejected client must not keep its slot by leaving the response unread.
                if response.status().is_client_error()
                    || response.headers().contains_key("grpc-status")
                {
                    in_request.unprotect();
                }
                Ok::<_, Infallible>(
                    response.map(|body| TrackedBody::new(body, detector, in_request)),
                )
            }
        });
        let (executor, mut streams) = InlineStreams::new(limits.inline_streams);
        let stream = TokioIo::new(stream);
        let connection = if is_http2 {
            Either::Left(http2_builder(&limits, executor).serve_connection(stream, service))
        } else {
            Either::Right(http1_builder(&limits).serve_connection(stream, service))
        };
        tokio::pin!(connection);
        tokio::select! {
            result = streams.drive(connection.as_mut()) => {
                return result.map_err(|error| anyhow::anyhow!(error));
            }
            reason = detector.failure(limits.unread) => bail!(reason),
            () = slot.idle_for(limits.idle) => {}
            () = stop.cancelled() => {}
        }
        match connection.as_mut().as_pin_mut() {
            Either::Left(connection) => connection.graceful_shutdown(),
            Either::Right(connection) => connection.graceful_shutdown(),
        }
        let result = timeout(limits.drain, streams.drive(connection)).await;
        result.context("graceful shutdown timed out")?.map_err(|error| anyhow::anyhow!(error))
    }
}

/// Returns how far an HTTP/2 connection is read ahead of its handlers, unless its clients are trusted.
fn max_backlog(limits: &Limits) -> Option<usize> {
    if limits.small_buffers {
        Some(SMALL_WINDOW as usize * 3 / 2)
    } else if limits.adaptive_window {
        Some(MAX_ADAPTIVE_WINDOW * 9 / 8)
    } else {
        None
    }
}

/// Keeps unsent data out of the kernel, where a ping could not overtake it.
fn limit_unsent_data(stream: &TcpStream) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(16 << 10)?;
    Ok(())
}

/// Enables TCP keepalive so that the kernel detects dead peers.
fn keep_alive(stream: &TcpStream) -> std::io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEP_ALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEP_ALIVE_PROBES)?;
    Ok(())
}

fn http1_builder(limits: &Limits) -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    if limits.small_buffers {
        builder.max_buf_size(SMALL_READ_BUFFER);
    }
    builder
}

fn http2_builder(limits: &Limits, executor: Executor) -> http2::Builder<Executor> {
    let mut builder = http2::Builder::new(executor);
    builder
        .timer(CoarseTimer)
        .keep_alive_interval(limits.ping_interval)
        .keep_alive_timeout(limits.ping_timeout)
        .adaptive_window(limits.adaptive_window)
        .max_concurrent_streams(limits.streams);
    if limits.small_buffers {
        builder.initial_connection_window_size(SMALL_WINDOW);
    }
    if max_backlog(limits).is_some() {
        builder.header_table_size(0);
    }
    builder
}
