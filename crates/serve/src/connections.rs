//! The connections of a listener: one loop and one bound for all that strangers can reach.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::seldom::Seldom;
use crate::slots::{Slot, Slots};

/// Connections that lost their slot and are not closed yet; they are within moments.
const MAX_LEAVING: usize = 16;
/// Pause after a failed accept (out of file descriptors), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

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

    /// Does `serve` with each connection until `stop`. A connection without an authenticated request
    /// ([`crate::InRequest::protect`]) is closed when another needs its slot.
    pub async fn serve<F>(
        &mut self,
        stop: &CancellationToken,
        serve: impl Fn(TcpStream, SocketAddr, Arc<Slot>) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let slots = Slots::new(self.max);
        let (refusals, failures) = (Seldom::default(), Seldom::default());
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                Some(ended) = self.open.join_next() => {
                    log_panic(ended);
                    continue;
                }
                accepted = self.listener.accept(),
                    if self.open.len() < self.max + MAX_LEAVING => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let Some(slot) = slots.take(peer.ip()) else {
                        refusals.say(|unsaid| {
                            tracing::warn!(%peer, unsaid, "refused: too many connections are busy");
                        });
                        continue;
                    };
                    // Boxed: a task that moves a future keeps room for it twice.
                    let mut served = Box::pin(serve(stream, peer, slot.clone()));
                    self.open.spawn(async move {
                        tokio::select! {
                            () = &mut served => {}
                            () = slot.evicted() => {
                                tracing::debug!(%peer, "cut: another connection needs its slot");
                            }
                        }
                    });
                }
                Err(error) => {
                    failures.say(|unsaid| {
                        tracing::warn!(%error, unsaid, "cannot accept connections");
                    });
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Lets the open ones end by themselves, and cuts them after `limit`.
    pub async fn drain(mut self, limit: Duration) {
        drop(self.listener);
        let ended = timeout(limit, async {
            while let Some(ended) = self.open.join_next().await {
                log_panic(ended);
            }
        });
        if ended.await.is_err() {
            tracing::debug!(open = self.open.len(), "cutting connections that did not end");
            self.open.shutdown().await;
        }
    }
}

/// A panic in a request's code costs its connection, not the process: it is the caller's request
/// that broke it, and the next one must be served.
fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "a connection's task panicked");
    }
}
