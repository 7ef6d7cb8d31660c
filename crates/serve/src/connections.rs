//! The accept loop and connection limit for all listeners that unauthenticated clients can reach.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::log_limiter::LogRateLimiter;
use crate::slots::{Slot, Slots};

/// Maximum number of evicted connections that are still closing.
const MAX_CLOSING: usize = 16;
/// Delay after a failed accept (out of file descriptors), so that the loop does not spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A listener with its open connections.
pub struct Connections {
    listener: TcpListener,
    max: usize,
    open: JoinSet<()>,
}

impl Connections {
    /// Keeps at most `max` connections open.
    pub fn new(listener: TcpListener, max: usize) -> Self {
        Self { listener, max: max.max(1), open: JoinSet::new() }
    }

    /// Calls `serve` for each connection until `stop` is canceled. A connection without an
    /// authenticated request ([`crate::RequestGuard::protect`]) is evicted when another needs its
    /// slot.
    pub async fn serve<F>(
        &mut self,
        stop: &CancellationToken,
        serve: impl Fn(TcpStream, SocketAddr, Arc<Slot>) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let slots = Slots::new(self.max);
        let (rejections, failures) = (LogRateLimiter::default(), LogRateLimiter::default());
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                Some(joined) = self.open.join_next() => {
                    log_panic(joined);
                    continue;
                }
                accepted = self.listener.accept(),
                    if self.open.len() < self.max + MAX_CLOSING => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let Some(slot) = slots.acquire(peer.ip()) else {
                        rejections.log(|suppressed| {
                            tracing::warn!(%peer, suppressed, "connection rejected: too many \
                                active connections");
                        });
                        continue;
                    };
                    // Boxed because an async block that captures a future reserves space for it
                    // twice.
                    let mut connection = Box::pin(serve(stream, peer, slot.clone()));
                    self.open.spawn(async move {
                        tokio::select! {
                            () = &mut connection => {}
                            () = slot.evicted() => {
                                tracing::debug!(%peer, "connection evicted");
                            }
                        }
                    });
                }
                Err(error) => {
                    failures.log(|suppressed| {
                        tracing::warn!(%error, suppressed, "failed to accept connection");
                    });
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Waits for open connections to finish and aborts any that remain after `grace`.
    pub async fn drain(mut self, grace: Duration) {
        drop(self.listener);
        let joined = timeout(grace, async {
            while let Some(joined) = self.open.join_next().await {
                log_panic(joined);
            }
        });
        if joined.await.is_err() {
            tracing::debug!(open = self.open.len(), "drain timed out; closing connections");
            self.open.shutdown().await;
        }
    }
}

/// Logs a handler panic. It closes only that connection, so one bad request cannot stop the server.
fn log_panic(joined: Result<(), JoinError>) {
    if let Err(error) = joined {
        tracing::error!(%error, "connection task panicked");
    }
}
