//! DNS over TCP, with a two-byte length prefix on each message (RFC 1035, section 4.2.2).
//!
//! Replaces Hickory's listener, which limits neither connections nor slow readers.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::limiter::client_key;

/// Maximum concurrent connections, of which one client may use a quarter. At the limit, the oldest
/// connection of the busiest client is closed. Only truncated responses require TCP, and each
/// connection buffers at most one query and one response (128 KiB).
pub const MAX_CONNECTIONS: usize = 256;

/// Time allowed to send a complete query or read a response. Resolvers reuse a connection within a
/// few seconds or not at all (RFC 7766, section 6.2.3).
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps the accept loop from spinning on errors such as file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A source of responses.
pub(crate) trait Responder: Send + Sync + 'static {
    /// Returns the encoded response to an encoded query.
    fn respond(
        &self,
        query: Vec<u8>,
        from: SocketAddr,
    ) -> impl Future<Output = Result<Vec<u8>, CloseReason>> + Send;
}

/// Accepts connections forever. Dropping the future closes all of them.
pub(crate) async fn serve(listener: TcpListener, name_server: Arc<impl Responder>) -> Infallible {
    let mut by_client = BTreeMap::<IpAddr, VecDeque<AbortHandle>>::new();
    let mut connections = JoinSet::new();
    loop {
        let (stream, from) = accept(&listener).await;
        while connections.try_join_next().is_some() {}
        by_client.retain(|_, open| {
            open.retain(|task| !task.is_finished());
            !open.is_empty()
        });
        let client = client_key(from.ip());
        if by_client.get(&client).is_some_and(|open| open.len() >= MAX_CONNECTIONS / 4) {
            continue;
        }
        if by_client.values().map(VecDeque::len).sum::<usize>() >= MAX_CONNECTIONS
            && let Some(busiest) = by_client.values_mut().max_by_key(|open| open.len())
            && let Some(oldest) = busiest.pop_front()
        {
            oldest.abort();
        }
        let name_server = name_server.clone();
        let task = connections.spawn(async move {
            let result = serve_connection(stream, from, &*name_server).await;
            tracing::trace!(%from, ?result, "DNS connection closed");
        });
        by_client.entry(client).or_default().push_back(task);
    }
}

/// Returns the next connection, retrying after errors.
pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::debug!(%error, "failed to accept DNS connection"),
        }
        tokio::time::sleep(ACCEPT_BACKOFF).await;
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("idle timeout")]
    Idle,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("invalid query")]
    InvalidQuery,
    #[error("failed to encode response: {0}")]
    Encode(#[from] hickory_proto::ProtoError),
}

/// Answers queries sequentially. Pipelined queries wait in the socket buffer and are answered in
/// order.
async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    name_server: &impl Responder,
) -> Result<(), CloseReason> {
    // Send each response immediately.
    stream.set_nodelay(true)?;
    loop {
        let query =
            timeout(IDLE_TIMEOUT, receive(&mut stream)).await.map_err(|_| CloseReason::Idle)??;
        let response = name_server.respond(query, from).await?;
        timeout(IDLE_TIMEOUT, send(&mut stream, &response))
            .await
            .map_err(|_| CloseReason::Idle)??;
    }
}

/// Writes a message and its length prefix at once, to avoid a separate two-byte segment.
pub(crate) async fn send(stream: &mut TcpStream, message: &[u8]) -> std::io::Result<()> {
    let length = u16::try_from(message.len()).map_err(std::io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

pub(crate) async fn receive(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut query = vec![0; usize::from(length)];
    stream.read_exact(&mut query).await?;
    Ok(query)
}
