//! Client for the server-sent events of `GET /_watch`.

use std::time::Duration;

use anyhow::ensure;
use eventsource_stream::{EventStream, Eventsource as _};
use futures::stream::{BoxStream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    ApiResponse, CALL_TIMEOUT, Call, CallError, Connection, REST_ADDRESS, build_request,
    read_response,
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
    /// The arrival time of the last chunk, and the bytes received since the last event.
    activity: watch::Sender<(Instant, usize)>,
    _connection: Connection,
}

/// Opens an event stream to `node` on a dedicated connection.
pub(crate) async fn open(
    cluster: &dyn Cluster,
    node: &str,
    path: String,
) -> Result<WatchResponse, CallError> {
    let result = timeout(CALL_TIMEOUT, subscribe(cluster, node, path)).await;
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
) -> Result<WatchResponse, CallError> {
    let not_sent = |error: String| CallError::NotSent(format!("{node}: {error}"));
    let stream =
        cluster.connect(node, REST_ADDRESS).await.map_err(|error| not_sent(error.to_string()))?;
    let mut connection =
        Connection::new(stream).await.map_err(|error| not_sent(error.to_string()))?;
    let result = connection.sender.send_request(build_request(&Call::get(path))?).await;
    let response = result.map_err(|error| CallError::NoResponse(error.to_string()))?;
    if !response.status().is_success() {
        return Ok(WatchResponse::Rejected(read_response(response).await?));
    }
    let events = Events::new(connection, response.into_body());
    Ok(WatchResponse::Events(Box::new(events)))
}

impl Events {
    fn new(connection: Connection, body: Incoming) -> Self {
        // The parser hides keepalive comments and does not limit its buffer, so observe its input.
        let activity = watch::Sender::new((Instant::now(), 0));
        let observer = activity.clone();
        let chunks = body.into_data_stream().map(move |chunk| {
            let (chunk, buffered) = (chunk?, observer.borrow().1);
            ensure!(buffered <= MAX_EVENT_BYTES, "event exceeds {MAX_EVENT_BYTES} bytes");
            observer.send_replace((Instant::now(), buffered + chunk.len()));
            Ok(chunk)
        });
        Self { stream: chunks.boxed().eventsource(), activity, _connection: connection }
    }

    /// Returns the next event. Fails if the stream closes, breaks or is idle. Cancel safe.
    pub(crate) async fn next(&mut self, idle_timeout: Duration) -> Result<Event, CallError> {
        let deadline = || self.activity.borrow().0 + idle_timeout;
        let event = loop {
            let reason = match timeout_at(deadline(), self.stream.next()).await {
                Ok(Some(Ok(event))) => break event,
                Ok(Some(Err(error))) => error.to_string(),
                Ok(None) => "the stream ended".to_owned(),
                Err(_) if Instant::now() < deadline() => continue,
                Err(_) => format!("stream idle for {idle_timeout:?}"),
            };
            return Err(CallError::NoResponse(reason));
        };
        self.activity.send_modify(|(_, buffered)| *buffered = 0);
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
        let result = open(&cluster, "global-1", "/_watch".to_owned()).await.unwrap();
        let WatchResponse::Events(mut events) = result else { panic!("rejected") };
        let mut next = async || events.next(CALL_TIMEOUT).await;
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
        let result = open(&cluster, "global-1", "/_watch?from=1".to_owned()).await.unwrap();
        let WatchResponse::Rejected(response) = result else { panic!("expected an error") };
        assert_eq!((response.status, &response.body["compacted"]), (410, &json!(7)));
    }
}
