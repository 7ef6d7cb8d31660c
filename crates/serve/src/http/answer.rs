//! What a client is told, and whether it takes it.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use hyper::body::{Bytes, Frame, SizeHint};
use tokio::time::{Instant, sleep, sleep_until};

use crate::slots::InRequest;

/// Bytes that the connection gets at a time. It asks for more once there is room for it, which is how one
/// sees that the client reads.
const MAX_PART: usize = 64 << 10;

/// The answers of one connection that wait for their client, and since when.
#[derive(Debug, Default)]
pub(super) struct Waiting(Mutex<Answers>);

#[derive(Debug, Default)]
struct Answers {
    next: u64,
    since: BTreeMap<u64, Instant>,
}

impl Waiting {
    /// Once the client has taken nothing of an answer for `limit`.
    pub(super) async fn stalled(&self, limit: Duration) {
        loop {
            let oldest = self.answers().since.values().min().copied();
            match oldest {
                Some(since) if since.elapsed() >= limit => return,
                Some(since) => sleep_until(since + limit).await,
                // What begins to wait meanwhile is seen before its time is over.
                None => sleep(limit).await,
            }
        }
    }

    fn answers(&self) -> MutexGuard<'_, Answers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The body of one answer.
pub(super) struct Answer {
    body: Body,
    /// What the connection did not get yet of a part.
    rest: Bytes,
    number: u64,
    waiting: Arc<Waiting>,
    _request: Arc<InRequest>,
}

impl Answer {
    pub(super) fn new(body: Body, waiting: Arc<Waiting>, request: Arc<InRequest>) -> Self {
        let number = {
            let mut answers = waiting.answers();
            answers.next += 1;
            let number = answers.next;
            answers.since.insert(number, Instant::now());
            number
        };
        Self { body, rest: Bytes::new(), number, waiting, _request: request }
    }

    fn part(&mut self) -> Frame<Bytes> {
        let part = self.rest.split_to(self.rest.len().min(MAX_PART));
        self.hand_over(Frame::data(part))
    }

    fn hand_over(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        self.waiting.answers().since.insert(self.number, Instant::now());
        frame
    }
}

impl hyper::body::Body for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        this.waiting.answers().since.remove(&this.number);
        if !this.rest.is_empty() {
            return Poll::Ready(Some(Ok(this.part())));
        }
        let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)?) else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(Ok(match frame.into_data() {
            Ok(data) => {
                this.rest = data;
                this.part()
            }
            Err(trailers) => this.hand_over(trailers),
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

impl Drop for Answer {
    fn drop(&mut self) {
        self.waiting.answers().since.remove(&self.number);
    }
}
