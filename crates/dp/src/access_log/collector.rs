//! The queue and connection of one TCP collector.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use higuma_model::Capabilities;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::net::tcp::WriteHalf;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::{Loss, Losses};
use crate::bootstrap::{LogRateLimiter, failure_backoff};
use crate::host;

/// About 10,000 lines in Envoy's default format.
pub(super) const MAX_QUEUE_BYTES: usize = 2 << 20;
/// Bounds the lines that are lost with a connection, yet sustains 2 MB/s at a 50 ms round trip.
const SEND_BUFFER_BYTES: usize = 128 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without progress after which a collector is considered hung.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A collector. Lines that are still queued when it is dropped are counted as lost.
pub(super) struct Collector {
    address: String,
    /// Complete lines. A line is removed once all of it is written, so a new connection repeats a
    /// partly written one from its start.
    queue: watch::Sender<BytesMut>,
    losses: Arc<Losses>,
    capabilities: Capabilities,
}

impl Collector {
    pub(super) fn new(address: &str, losses: Arc<Losses>, capabilities: Capabilities) -> Self {
        Self { address: address.to_owned(), queue: watch::Sender::default(), losses, capabilities }
    }

    /// Queues `message` as a line, or drops it if the queue is full.
    pub(super) fn push(&self, message: &[u8]) {
        let queued = self.queue.send_if_modified(|queue| {
            let fits = queue.len() + message.len() < MAX_QUEUE_BYTES;
            if fits {
                queue.extend_from_slice(message);
                queue.extend_from_slice(b"\n");
            }
            fits
        });
        if !queued {
            self.losses.record(Loss::QueueFull, Some(&self.address), 1);
        }
    }

    /// Waits until the queue is empty.
    pub(super) async fn flushed(&self) {
        drop(self.queue.subscribe().wait_for(BytesMut::is_empty).await);
    }

    async fn has_lines(&self) {
        drop(self.queue.subscribe().wait_for(|queue| !queue.is_empty()).await);
    }

    /// Sends the queued lines, reconnecting with backoff.
    pub(super) async fn run(self: Arc<Self>) -> Infallible {
        let (mut backoff, mut limiter) = (failure_backoff(), LogRateLimiter::default());
        loop {
            self.has_lines().await;
            let error = match self.connect().await {
                Ok(stream) => {
                    let connected = Instant::now();
                    let error = self.serve(stream).await;
                    // A collector that closes each connection at once must not reset the backoff.
                    if connected.elapsed() >= WRITE_TIMEOUT {
                        backoff = failure_backoff();
                    }
                    error
                }
                Err(error) => error,
            };
            if limiter.should_log("", true, Instant::now()) {
                let collector = &self.address;
                tracing::warn!(collector, %error, "access log collector is unavailable (retrying)");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Connects to the first reachable address of the collector.
    async fn connect(&self) -> io::Result<TcpStream> {
        let mut result = Err(io::Error::other("the name has no addresses"));
        for address in
            timeout(CONNECT_TIMEOUT, host::resolve(self.capabilities, &self.address)).await??
        {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            result = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
            if result.is_ok() {
                break;
            }
        }
        let stream = result?;
        sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES)?;
        // Detects an unreachable host before the send buffer fills.
        let millis = u32::try_from(WRITE_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        sockopt::set_tcp_user_timeout(&stream, millis)?;
        Ok(stream)
    }

    /// Uses a connection until it fails.
    async fn serve(&self, mut stream: TcpStream) -> io::Error {
        let ((mut reader, writer), mut sink) = (stream.split(), tokio::io::sink());
        tokio::select! {
            biased;
            // Otherwise the first write after the collector has closed would succeed and be lost.
            read = tokio::io::copy(&mut reader, &mut sink) => {
                read.err().unwrap_or_else(|| io::Error::other("it closed the connection"))
            }
            Err(error) = self.write(writer) => error,
        }
    }

    async fn write(&self, writer: WriteHalf<'_>) -> io::Result<Infallible> {
        // The bytes of the first line that this connection has already sent.
        let mut offset = 0;
        loop {
            self.has_lines().await;
            let hung = |_| io::Error::other(format!("it accepted no data for {WRITE_TIMEOUT:?}"));
            timeout(WRITE_TIMEOUT, writer.writable()).await.map_err(hung)??;
            let written = writer.try_write(&self.queue.borrow()[offset..]);
            match written {
                Ok(written) => offset += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error),
            }
            self.queue.send_modify(|queue| {
                let end = queue[..offset].iter().rposition(|byte| *byte == b'\n');
                let complete = end.map_or(0, |end| end + 1);
                queue.advance(complete);
                offset -= complete;
            });
        }
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        let lines = self.queue.borrow().iter().filter(|byte| **byte == b'\n').count();
        if lines > 0 {
            self.losses.record(Loss::Undelivered, Some(&self.address), lines as u64);
        }
    }
}
