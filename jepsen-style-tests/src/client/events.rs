//! Client for the server-sent events of `GET /_watch`.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    ApiResponse, CALL_TIMEOUT, Call, CallError, REST_ADDRESS, build_request, read_response,
};
use crate::cluster::Cluster;

/// Fits a transaction of 128 resources with their old and new values.
const MAX_EVENT_BYTES: usize = 4 << 20;

/// A server-sent event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) id: Option<u64>,
    pub(crate) name: String,
    /// `null` if the data is not JSON.
    pub(crate) data: Value,
}

/// The response to a watch request.
pub(crate) enum WatchResponse {
    Events(Events),
    /// The server returned an error instead of a stream.
    Rejected(ApiResponse),
}

/// An event stream. Dropping it closes the connection.
pub(crate) struct Events {
    body: Incoming,
    /// Received bytes that do not yet form a complete event.
    bytes: Vec<u8>,
    last_received: Instant,
    _driver: JoinSet<()>,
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
    let (mut sender, driver) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error: hyper::Error| not_sent(error.to_string()))?;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        // The event reader reports any connection error.
        let _ = driver.await;
    });
    let result = sender.send_request(build_request(&Call::get(path))?).await;
    let response = result.map_err(|error| CallError::NoResponse(error.to_string()))?;
    if !response.status().is_success() {
        return Ok(WatchResponse::Rejected(read_response(response).await?));
    }
    let (body, bytes, last_received) = (response.into_body(), Vec::new(), Instant::now());
    Ok(WatchResponse::Events(Events { body, bytes, last_received, _driver: tasks }))
}

impl Events {
    /// Returns the next event, skipping keepalive comments. Cancel safe.
    ///
    /// # Errors
    /// Fails if the stream closes, breaks, or is idle for `idle_timeout`.
    pub(crate) async fn next(&mut self, idle_timeout: Duration) -> Result<Event, CallError> {
        loop {
            while let Some(text) = self.take_event() {
                if let Some(event) = parse(&text) {
                    return Ok(event);
                }
            }
            if self.bytes.len() > MAX_EVENT_BYTES {
                return Err(CallError::NoResponse(format!(
                    "event exceeds {MAX_EVENT_BYTES} bytes"
                )));
            }
            let frame = timeout_at(self.last_received + idle_timeout, self.body.frame()).await;
            let frame = frame.map_err(|_| {
                CallError::NoResponse(format!("stream idle for {} s", idle_timeout.as_secs_f32()))
            })?;
            self.last_received = Instant::now();
            match frame {
                None => return Err(CallError::NoResponse("the stream ended".to_owned())),
                Some(Err(error)) => return Err(CallError::NoResponse(error.to_string())),
                Some(Ok(frame)) => {
                    self.bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                }
            }
        }
    }

    /// Removes the first complete event, terminated by an empty line, from the buffer.
    fn take_event(&mut self) -> Option<String> {
        let end = self.bytes.windows(2).position(|pair| pair == b"\n\n")?;
        let rest = self.bytes.split_off(end + 2);
        let text = std::mem::replace(&mut self.bytes, rest);
        Some(String::from_utf8_lossy(&text).into_owned())
    }
}

/// Returns `None` for a comment.
fn parse(text: &str) -> Option<Event> {
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    let name = field("event: ")?.to_owned();
    let id = field("id: ").and_then(|id| id.parse().ok());
    let data = field("data: ").and_then(|data| serde_json::from_str(data).ok());
    Some(Event { id, name, data: data.unwrap_or(Value::Null) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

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
        let mut next = async || events.next(Duration::from_secs(5)).await;
        let change = Event { id: Some(12), name: "change".to_owned(), data: json!({"a": 1}) };
        assert_eq!(next().await.unwrap(), change);
        let compacted = next().await.unwrap();
        assert_eq!((compacted.id, &*compacted.name), (None, "compacted"));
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
