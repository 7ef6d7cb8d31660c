//! Response bodies that detect clients that stop reading.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use hyper::body::{Bytes, Frame, SizeHint};
use tokio::time::{Instant, sleep_until};

use crate::coarse_deadline;
use crate::slots::RequestGuard;

/// Maximum chunk size. The connection polls for the next chunk only when it has buffer space, so
/// each poll shows that the client is reading.
const MAX_CHUNK_BYTES: usize = 64 << 10;

/// Tracks how long each response on a connection has been waiting for the client to read.
#[derive(Debug, Default)]
pub(super) struct StallDetector(Mutex<PendingResponses>);

#[derive(Debug, Default)]
struct PendingResponses {
    next_id: u64,
    since: BTreeMap<u64, Instant>,
}

impl StallDetector {
    /// Completes when a response has made no progress for `timeout`.
    pub(super) async fn stalled(&self, timeout: Duration) {
        loop {
            let oldest = self.pending().since.values().min().copied();
            match oldest {
                Some(since) if since.elapsed() >= timeout => return,
                Some(since) => sleep_until(since + timeout).await,
                // A response that stalls during this sleep is noticed before its own deadline.
                None => sleep_until(coarse_deadline(timeout)).await,
            }
        }
    }

    fn pending(&self) -> MutexGuard<'_, PendingResponses> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A response body that reports its progress to a [`StallDetector`].
pub(super) struct TrackedBody {
    body: Body,
    /// The unsent remainder of the current frame.
    rest: Bytes,
    id: u64,
    detector: Arc<StallDetector>,
    _request: Arc<RequestGuard>,
}

impl TrackedBody {
    pub(super) fn new(
        body: Body,
        detector: Arc<StallDetector>,
        request: Arc<RequestGuard>,
    ) -> Self {
        let id = {
            let mut pending = detector.pending();
            pending.next_id += 1;
            let id = pending.next_id;
            pending.since.insert(id, Instant::now());
            id
        };
        Self { body, rest: Bytes::new(), id, detector, _request: request }
    }

    fn next_chunk(&mut self) -> Frame<Bytes> {
        let chunk = self.rest.split_to(self.rest.len().min(MAX_CHUNK_BYTES));
        self.emit(Frame::data(chunk))
    }

    fn emit(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        self.detector.pending().since.insert(self.id, Instant::now());
        frame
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
        this.detector.pending().since.remove(&this.id);
        if !this.rest.is_empty() {
            return Poll::Ready(Some(Ok(this.next_chunk())));
        }
        let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)?) else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(Ok(match frame.into_data() {
            Ok(data) => {
                this.rest = data;
                this.next_chunk()
            }
            Err(trailers) => this.emit(trailers),
        })))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, body) = (self.rest.len() as u64, self.body.size_hint());
        let mut hint = SizeHint::new();
        hint.set_lower(body.lower() + rest);
        if let Some(upper) = body.upper() {
            hint.set_upper(upper + rest);
        }
        hint
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        self.detector.pending().since.remove(&self.id);
    }
}
