//! Client for the server-sent events of `GET /_watch`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use eventsource_stream::{EventStream, Eventsource as _};
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use serde_json::Value;
use tokio::time::timeout;

use super::{
    ApiResponse, CALL_TIMEOUT, Call, CallError, Connection, REST_ADDRESS, build_request, read_response,
};
use crate::cluster::Cluster;

/// Fits a transaction of 128 resources with their old and new values.
const MAX_EVENT_BYTES: usize = 4 << 20;

/// A server-sent event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    /// The last ID received on the stream.
    pub(crate) id: Option<u64>,
    pub(crate) name: String,
    /// `null` if the data is not JSON.
    pub(crate) data: Value,
}

/// The response to a watch request.
pub(crate) enum WatchResponse {
    Events(Box<Events>),
    /// The server returned an error instead of a stream.
    Rejected(ApiResponse),
}

/// An event stream. Dropping it closes the connection.
pub(crate) struct Events {
    stream: EventStream<BoxStream<'static, anyhow::Result<Bytes>>>,
    /// Bytes received since the last event. The parser does not limit its own buffer.
    pending_bytes: Arc<AtomicUsize>,
    _connection: Connection,
}

/// Opens an event stream to `node` on a dedicated connection.
pub(crate) async fn open(
    cluster: &dyn Cluster,
    node: &str,
    path: String,
    idle_timeout: Duration,
) -> Result<WatchResponse, CallError> {
    let result = timeout(CALL_TIMEOUT, subscribe(cluster, node, path, idle_timeout)).await;
    result.unwrap_or_else(|_| {
        Err(CallError::NoResponse(format!(
            "timed out after {} s waiting for {node}",
            CALL_TIMEOUT.as_secs()
        )))
    })
}

async fn subscribe(
    cluster: &dyn Cluster,
    node: &str,
    path: String,
    idle_timeout: Duration,
) -> Result<WatchResponse, CallError> {
    let not_sent = |error: String| CallError::NotSent(format!("{node}: {error}"));
    let stream =
        cluster.connect(node, REST_ADDRESS).await.map_err(|error| not_sent(error.to_string()))?;
let mut connection = Connection::new(stream).await.map_err(|error| not_sent(error.to_string()))?;
let result = connection.sender.send_request(build_request(&Call::get(path))?).await;
    let response = result.map_err(|error| CallError::NoResponse(error.to_string()))?;
    if !response.status().is_success() {
        return Ok(WatchResponse::Rejected(read_response(response).await?));
    }
let events = Events::new(connection, response.into_body(), idle_timeout);
Ok(WatchResponse::Events(Box::new(events)))
}

impl Events {
    fn new(connection: Connection, body: Incoming, idle_timeout: Duration) -> Self {
        let pending_bytes = Arc::new(AtomicUsize::new(0));
        let state = (body.into_data_stream(), pending_bytes.clone());
        // The timeout applies to chunks, so that keepalive comments reset it.
        let chunks = stream::try_unfold(state, move |(mut body, pending)| async move {
            let chunk = timeout(idle_timeout, body.next()).await.context("the stream is idle")?;
            let Some(chunk) = chunk.transpose()? else { return Ok(None) };
            let buffered = pending.fetch_add(chunk.len(), Ordering::Relaxed);
            ensure!(buffered <= MAX_EVENT_BYTES, "event exceeds {MAX_EVENT_BYTES} bytes");
            Ok(Some((chunk, (body, pending))))
        });
        Self { stream: chunks.boxed().eventsource(), pending_bytes, _connection: connection }
    }

    /// Returns the next event. Fails if the stream closes, breaks or is idle. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Event, CallError> {
        let event = match self.stream.next().await {
            Some(event) => event.map_err(|error| CallError::NoResponse(error.to_string()))?,
            None => return Err(CallError::NoResponse("the stream ended".to_owned())),
        };
        self.pending_bytes.store(0, Ordering::Relaxed);
        let data = serde_json::from_str(&event.data).unwrap_or_default();
        Ok(Event { id: event.id.parse().ok(), name: event.event, data })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
use tokio::task::JoinSet;

    use super::*;
    use crate::testing::StubCluster;

    async fn serve(text: &'static str) -> (StubCluster, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = [0; 1024];
            assert!(stream.read(&mut bytes).await.unwrap() > 0);
            for chunk in text.as_bytes().chunks(7) {
                stream.write_all(chunk).await.unwrap();
                stream.flush().await.unwrap();
            }
        });
        (StubCluster::new(address), tasks)
    }

    #[tokio::test]
    async fn reassembles_events_and_skips_comments() {
        let (cluster, _tasks) = serve(
            "HTTP/1.1 200 OK\r\n\r\n: heartbeat\n\nid: 12\nevent: change\ndata: {\"a\":1}\n\n\
             event: compacted\ndata: {\"compacted\":3}\n\nid: 13\nevent: cha",
        )
        .await;
        let result = open(&cluster, "global-1", "/_watch".to_owned(), CALL_TIMEOUT).await.unwrap();
        let WatchResponse::Events(mut events) = result else { panic!("rejected") };
        let mut next = async || events.next().await;
        let change = Event { id: Some(12), name: "change".to_owned(), data: json!({"a": 1}) };
        assert_eq!(next().await.unwrap(), change);
        let compacted = next().await.unwrap();
        assert_eq!((compacted.id, &*compacted.name), (Some(12), "compacted"));
        // The truncated event is not delivered.
        assert!(matches!(next().await, Err(CallError::NoResponse(_))));
    }

    #[tokio::test]
    async fn returns_error_response_with_body() {
        let text = "HTTP/1.1 410 Gone\r\ncontent-length: 15\r\n\r\n{\"compacted\":7}";
        let (cluster, _tasks) = serve(text).await;
        let result = open(&cluster, "global-1", "/_watch?from=1".to_owned(), CALL_TIMEOUT).await.unwrap();
        let WatchResponse::Rejected(response) = result else { panic!("expected an error") };
        assert_eq!((response.status, &response.body["compacted"]), (410, &json!(7)));
    }
}
