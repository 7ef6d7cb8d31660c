//! Fair scheduling by source address, which needs no authentication.
//!
//! The runtime is fair to tasks, and a client decides how many of those it has.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::slots::Slot;
use crate::{Budget, Throttle, Turns};

/// The connections and requests that an address starts without waiting.
const STARTS_PER_MINUTE: u64 = 600;
/// A connection with at most this many requests can always wait. An agent needs no more.
const FREE_REQUESTS: usize = 8;
/// The waiting requests of all other connections. Each has up to 16 KiB of HTTP/2 headers.
const MAX_WAITING: usize = 4096;
/// Reading this much counts as another start. HTTP/2 frames take time even if they belong to no request.
const BYTES_PER_TURN: usize = 16 << 10;

/// The connections and requests that wait at one listener.
pub(super) struct AddressQueues {
    starts: Throttle,
    turns: Turns,
    waiting: Budget,
    /// The starts of the HTTP/1.1 requests whose connections take no turns.
    exempt_requests: Vec<String>,
}

impl AddressQueues {
    pub(super) fn new(secret_paths: &[String]) -> Arc<Self> {
        Arc::new(Self {
            starts: Throttle::default(),
            turns: Turns::new(1),
            waiting: Budget::new(MAX_WAITING),
            exempt_requests: secret_paths.iter().map(|path| format!("GET {path} ")).collect(),
        })
    }

    /// Returns whether the first segment of a new connection asks for a secret path.
    pub(super) async fn is_exempt(&self, stream: &TcpStream) -> io::Result<bool> {
        let Some(longest) = self.exempt_requests.iter().map(String::len).max() else {
            return Ok(false);
        };

        let mut start = vec![0; longest];
        stream.peek(&mut start).await?;
        Ok(self.exempt_requests.iter().any(|request| start.starts_with(request.as_bytes())))
    }

    /// Waits until a `connection` from `address`, or its next request, may start. If too many wait, this closes the
    /// connection and never returns: an error response would only make room for another request.
    pub(super) async fn wait_for_turn(self: &Arc<Self>, address: &Arc<str>, connection: &Slot) {
        if self.starts.delay(address).is_zero() {
            return self.starts.charge(address, 1, STARTS_PER_MINUTE);
        }

        let permit = self.waiting.try_acquire(address, 1);
        if permit.is_none() && connection.requests() > FREE_REQUESTS {
            connection.evict();
            return std::future::pending().await;
        }

        // In a task of its own, because the caller's may be busy with another stream when the turn comes.
        let queues = self.clone();
        let address = address.clone();
        let mut waiting = JoinSet::new();
        waiting.spawn(async move {
            let _turn = queues.turns.acquire(&address).await;
            tokio::task::yield_now().await;
        });
        waiting.join_next().await;
    }
}

/// The incoming half of a connection, which takes turns with the others from its address.
pub(super) struct FairReader<R> {
    reader: R,
    /// `None` if the listener takes no turns.
    queues: Option<Arc<AddressQueues>>,
    address: Arc<str>,
    connection: Arc<Slot>,
    /// What is left of the current turn.
    remaining_bytes: usize,
    next_turn: Option<BoxFuture<'static, ()>>,
}

impl<R> FairReader<R> {
    pub(super) fn new(
        reader: R,
        queues: Option<Arc<AddressQueues>>,
        address: Arc<str>,
        connection: Arc<Slot>,
    ) -> Self {
        Self {
            reader,
            queues,
            address,
            connection,
            remaining_bytes: BYTES_PER_TURN,
            next_turn: None,
        }
    }

    fn charge(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        if self.remaining_bytes == 0
            && let Some(queues) = self.queues.clone()
        {
            let address = self.address.clone();
            let connection = self.connection.clone();
            self.remaining_bytes = BYTES_PER_TURN;
            self.next_turn =
                Some(Box::pin(async move { queues.wait_for_turn(&address, &connection).await }));
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for FairReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(turn) = &mut self.next_turn {
            ready!(turn.as_mut().poll(context));
            self.next_turn = None;
        }

        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        self.charge(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use axum::Router;
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::http::{HttpServer, address_key};
    use crate::slots::Slots;

    #[tokio::test]
    async fn secret_path_takes_no_turn() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let server = HttpServer::new(listener, Router::new()).turns_except_for(&["/secret".into()]);
        let queues = server.queues.clone().unwrap();
        queues.starts.charge(&address_key(address), 100 * STARTS_PER_MINUTE, STARTS_PER_MINUTE);
        let turn = queues.turns.acquire(&address_key(address)).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(server.run(CancellationToken::new()));

        let mut guess = TcpStream::connect(address).await?;
        guess.write_all(b"GET /secrets HTTP/1.0\r\n\r\n").await?;
        let mut kubelet = TcpStream::connect(address).await?;
        kubelet.write_all(b"GET /secret HTTP/1.0\r\n\r\n").await?;
        tokio::time::timeout(Duration::from_secs(60), kubelet.read_u8()).await??;

        assert!(guess.read_u8().now_or_never().is_none());
        drop(turn);
        guess.read_u8().await?;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn busy_address_reads_in_turns() {
        let queues = AddressQueues::new(&[]);
        queues.starts.charge("busy", 2 * STARTS_PER_MINUTE, STARTS_PER_MINUTE);
        let connection = Slots::new(1).acquire(Ipv4Addr::LOCALHOST.into()).unwrap();
        let mut reader =
            FairReader::new(tokio::io::repeat(0), Some(queues), "busy".into(), connection);

        let mut buffer = vec![0; BYTES_PER_TURN];
        assert!(reader.read_exact(&mut buffer).now_or_never().is_some());
        assert!(reader.read_u8().now_or_never().is_none());
        reader.read_exact(&mut buffer).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn flood_loses_its_connection_and_blocks_no_other() {
        let queues = AddressQueues::new(&[]);
        let slots = Slots::new(2);
        let flooding = slots.acquire(Ipv4Addr::LOCALHOST.into()).unwrap();
        let other = slots.acquire(Ipv4Addr::LOCALHOST.into()).unwrap();
        let nat = Arc::from("nat");

        // These are never polled again.
        let mut requests = Vec::new();
        while flooding.evicted().now_or_never().is_none() {
            assert!(requests.len() < 2 * MAX_WAITING);
            let mut turn = Box::pin(queues.wait_for_turn(&nat, &flooding));
            turn.as_mut().now_or_never();
            requests.push((flooding.request(), turn));
        }

        assert!(queues.wait_for_turn(&"elsewhere".into(), &other).now_or_never().is_some());
        let behind_nat = queues.wait_for_turn(&nat, &other);
        tokio::time::timeout(Duration::from_secs(1), behind_nat).await.unwrap();
    }
}
