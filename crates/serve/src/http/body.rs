//! Response bodies that bound what a client holds by not reading.
//!
//! A connection queues what a body yields, and drops the body at its end, even if the client has not taken the rest.
//! A response therefore counts as in progress until the connection has released its last chunk, and the
//! handler's body is not polled again before that. It keeps its permits for as long as its data is in memory.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use hyper::body::{Body as _, Bytes, Frame, SizeHint};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::slots::RequestGuard;

/// Maximum chunk size. Each chunk that the connection releases shows that the client is reading.
const MAX_CHUNK_BYTES: usize = 64 << 10;

/// Interval between checks of the responses that wait for their client.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length of a gRPC error, in percent-encoded bytes. Errors can quote the request, and nothing tells when
/// the connection has sent a header.
const MAX_GRPC_MESSAGE_BYTES: usize = 4096;
const GRPC_MESSAGE: &str = "grpc-message";

/// Tracks how long each response on a connection has been waiting for the client to read.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    responses: Mutex<Responses>,
    has_waiting: Notify,
}

#[derive(Debug, Default)]
struct Responses {
    next_id: u64,
    /// Those that wait for the client, by ID.
    waiting: BTreeMap<u64, WaitingResponse>,
}

#[derive(Debug)]
struct WaitingResponse {
    /// The time of the last progress.
    since: Instant,
    /// The chunks that are not sent yet. Zero before the body is first polled.
    chunks: usize,
    /// Woken when the last chunk is sent.
    body: Option<Waker>,
    request: Arc<RequestGuard>,
}

impl StallDetector {
    /// Completes with the reason when a response has made no progress for `timeout`, or waits for a client that is no
    /// longer [authorized](RequestGuard::require).
    pub(super) async fn failure(&self, timeout: Duration) -> &'static str {
        loop {
            if self.responses().waiting.is_empty() {
                self.has_waiting.notified().await;
            }
            sleep(CHECK_INTERVAL.min(timeout)).await;

            let mut requests = Vec::new();
            for response in self.responses().waiting.values() {
                if response.since.elapsed() >= timeout {
                    return "client stopped reading the response";
                }
                requests.push(response.request.clone());
            }
            if !requests.iter().all(|request| request.is_authorized()) {
                return "client is no longer authorized";
            }
        }
    }

    fn responses(&self) -> MutexGuard<'_, Responses> {
        self.responses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The progress of one response. Its body and its unsent chunks share it.
struct Progress {
    id: u64,
    detector: Arc<StallDetector>,
    request: Arc<RequestGuard>,
}

impl Progress {
    fn wait_for_chunks(&self, chunks: usize) {
        let response = WaitingResponse {
            since: Instant::now(),
            chunks,
            body: None,
            request: self.request.clone(),
        };
        self.detector.responses().waiting.insert(self.id, response);
        self.detector.has_waiting.notify_one();
    }

    /// Resolves when all chunks are sent.
    fn poll_sent(&self, cx: &Context<'_>) -> Poll<()> {
        let mut responses = self.detector.responses();
        if let Some(response) = responses.waiting.get_mut(&self.id)
            && response.chunks > 0
        {
            response.body = Some(cx.waker().clone());
            return Poll::Pending;
        }
        responses.waiting.remove(&self.id);
        Poll::Ready(())
    }

    fn release_chunk(&self) {
        let mut responses = self.detector.responses();
        let Some(response) = responses.waiting.get_mut(&self.id) else { return };
        response.since = Instant::now();
        response.chunks -= 1;
        if response.chunks == 0
            && let Some(body) = response.body.take()
        {
            drop(responses);
            body.wake();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.detector.responses().waiting.remove(&self.id);
    }
}

/// A part of a frame. The connection drops it once it is sent.
struct Chunk {
    bytes: Bytes,
    progress: Arc<Progress>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.progress.release_chunk();
    }
}

/// A response body that reports its progress to a [`StallDetector`].
pub(super) struct TrackedBody {
    body: Body,
    /// The current frame, which can hold permits, until it is sent.
    frame: Bytes,
    /// The length of its part that the connection has taken.
    taken: usize,
    progress: Arc<Progress>,
}

impl TrackedBody {
    pub(super) fn new(
        body: Body,
        detector: Arc<StallDetector>,
        request: Arc<RequestGuard>,
    ) -> Self {
        let id = {
            let mut responses = detector.responses();
            responses.next_id += 1;
            responses.next_id
        };
        let progress = Arc::new(Progress { id, detector, request });
        progress.wait_for_chunks(0);
        Self { body, frame: Bytes::new(), taken: 0, progress }
    }

    fn remaining(&self) -> usize {
        self.frame.len() - self.taken
    }

    fn next_chunk(&mut self) -> Bytes {
        let range = self.taken..self.frame.len().min(self.taken + MAX_CHUNK_BYTES);
        self.taken = range.end;

        let bytes = if self.body.is_end_stream() {
            self.frame.slice(range)
        } else {
            // A reset drops the body with its permits, while the connection keeps the chunk that it is writing.
            Bytes::copy_from_slice(&self.frame[range])
        };
        Bytes::from_owner(Chunk { bytes, progress: self.progress.clone() })
    }
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        while this.remaining() == 0 {
            ready!(this.progress.poll_sent(cx));
            this.frame = Bytes::new();
            this.taken = 0;

            let Some(mut frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)?) else {
                return Poll::Ready(None);
            };
            if let Some(trailers) = frame.trailers_mut() {
                truncate_grpc_message(trailers);
            }
            match frame.into_data() {
                Ok(data) => this.frame = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
            this.progress.wait_for_chunks(this.frame.len().div_ceil(MAX_CHUNK_BYTES));
        }
        Poll::Ready(Some(Ok(Frame::data(this.next_chunk()))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining() == 0 && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.remaining() as u64;
        let body = self.body.size_hint();
        let mut hint = SizeHint::new();
        hint.set_lower(body.lower() + rest);
        if let Some(upper) = body.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

/// Shortens the gRPC error in a response's headers or trailers to [`MAX_GRPC_MESSAGE_BYTES`].
pub(super) fn truncate_grpc_message(headers: &mut HeaderMap) {
    let Some(value) = headers.get_mut(GRPC_MESSAGE) else { return };
    let message = value.as_bytes();
    if message.len() <= MAX_GRPC_MESSAGE_BYTES {
        return;
    }

    let is_character_start = |index: &usize| {
        let is_in_escape = message[index - 2..*index].contains(&b'%');
        let continues_utf8 =
            matches!(message[*index..], [b'%', b'8' | b'9' | b'A' | b'B' | b'a' | b'b', ..]);
        !is_in_escape && !continues_utf8
    };
    let end = (2..=MAX_GRPC_MESSAGE_BYTES).rev().find(is_character_start).unwrap_or(0);
    *value = HeaderValue::from_bytes(&message[..end]).expect("invariant: a prefix is valid too");
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::BodyExt as _;

    use super::*;
    use crate::Budget;
    use crate::slots::Slots;

    #[tokio::test]
    async fn chunk_of_a_reset_stream_does_not_keep_its_frame() {
        let budget = Budget::new(1);
        let acquire = || budget.try_acquire(&"web".into(), 1);
        let frame = acquire().unwrap().attach(vec![0; 1 << 20].into());
        let body = Body::from_stream(futures::stream::iter([Ok::<_, Infallible>(frame)]));

        let slot = Slots::new(1).acquire([10, 0, 0, 1].into()).unwrap();
        let mut body = TrackedBody::new(body, Arc::default(), slot.request());
        let _chunk = body.frame().await.unwrap().unwrap();
        assert!(acquire().is_none());
        drop(body);
        assert!(acquire().is_some());
    }

    #[test]
    fn truncates_a_grpc_error_between_characters() {
        for (character, count) in [("x", 4096), ("%7F", 1365), ("%E2%82%AC", 455)] {
            let mut headers = HeaderMap::new();
            headers.insert(GRPC_MESSAGE, character.repeat(60_000).parse().unwrap());
            truncate_grpc_message(&mut headers);
            assert_eq!(headers[GRPC_MESSAGE], character.repeat(count));
        }
    }
}
