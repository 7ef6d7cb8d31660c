//! The limits on reviews. Any pod can send one, because the API server presents no credential.
//!
//! Through a NodePort, a pod can also share the API server's address. A review therefore takes its turn only once it has
//! arrived, when its sender can no longer delay it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context as _;
use futures::{TryStreamExt as _, stream};
use higuma_serve::axum::body::{Body, Bytes, to_bytes};
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::middleware::Next;
use higuma_serve::axum::response::{IntoResponse as _, Response};
use higuma_serve::{MAX_JSON_VALUES, Peer, Turns, count_json_values};
use serde::Deserialize;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::MAX_REVIEW_BYTES;

/// Nearly all reviews are smaller than these, and never wait for a larger one.
const SMALL_BYTES: usize = 128 << 10;
const SMALL_VALUES: usize = 8_000;
const SMALL_PER_ADDRESS: usize = 16;
/// All namespaces share the API server's address, and even a small review can be slow to evaluate.
const REVIEWS_PER_NAMESPACE: usize = 4;
const THREADS_PER_ADDRESS: usize = 6;
/// The size of all reviews in progress before they are parsed, and of their unsent responses.
const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// What a review counts besides its body.
const REQUEST_BYTES: usize = 16 << 10;
/// How much of a response is handed to the connection at a time.
const CHUNK_BYTES: usize = 16 << 10;

pub(super) struct Limits {
    buffers: Mutex<Buffers>,
    namespaces: Turns,
    threads: Turns,
    small: Turns,
    large: Turns,
    /// Held while a large review is handled.
    parser: tokio::sync::Mutex<()>,
}

impl Limits {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            buffers: Mutex::default(),
            namespaces: Turns::new(REVIEWS_PER_NAMESPACE),
            threads: Turns::new(THREADS_PER_ADDRESS),
            small: Turns::new(SMALL_PER_ADDRESS),
            large: Turns::new(1),
            parser: tokio::sync::Mutex::new(()),
        })
    }

    fn buffers(&self) -> MutexGuard<'_, Buffers> {
        self.buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The memory of the reviews in progress.
#[derive(Default)]
struct Buffers {
    by_id: HashMap<u64, Buffer>,
    last_id: u64,
    bytes: usize,
}

struct Buffer {
    bytes: usize,
    started: Instant,
    evicted: CancellationToken,
    /// The part of the response that is still to be sent. An eviction frees it.
    response: Bytes,
}

impl Buffers {
    /// Adds a review, and returns its ID.
    fn insert(&mut self, evicted: CancellationToken) -> u64 {
        self.last_id += 1;
        let buffer = Buffer { bytes: 0, started: Instant::now(), evicted, response: Bytes::new() };
        self.by_id.insert(self.last_id, buffer);
        self.grow(self.last_id, REQUEST_BYTES);
        self.last_id
    }

    /// Beyond the limit, this evicts the reviews that have held the most memory for the longest time.
    fn grow(&mut self, id: u64, bytes: usize) {
        let Some(buffer) = self.by_id.get_mut(&id) else { return };
        buffer.bytes += bytes;
        self.bytes += bytes;

        let now = Instant::now();
        let cost = |buffer: &Buffer| (now - buffer.started).as_nanos() * buffer.bytes as u128;
        while self.bytes > MAX_BUFFERED_BYTES
            && let Some((&id, buffer)) = self.by_id.iter().max_by_key(|(_, buffer)| cost(buffer))
        {
            buffer.evicted.cancel();
            self.remove(id);
        }
    }

    fn set_response(&mut self, id: u64, response: Bytes) {
        let Some(buffer) = self.by_id.get_mut(&id) else { return };
        let growth = response.len().saturating_sub(buffer.bytes);
        buffer.response = response;
        self.grow(id, growth);
    }

    /// Returns a copy of the next part of a response, or `None` at its end.
    fn next_chunk(&mut self, id: u64) -> anyhow::Result<Option<Vec<u8>>> {
        let buffer = self.by_id.get_mut(&id).context("the review was evicted")?;
        let length = buffer.response.len().min(CHUNK_BYTES);
        Ok((length > 0).then(|| buffer.response.split_to(length).to_vec()))
    }

    fn remove(&mut self, id: u64) {
        if let Some(buffer) = self.by_id.remove(&id) {
            self.bytes -= buffer.bytes;
        }
    }
}

/// A review that counts against the limits until it is dropped.
struct PendingReview {
    limits: Arc<Limits>,
    id: u64,
}

impl Drop for PendingReview {
    fn drop(&mut self) {
        self.limits.buffers().remove(self.id);
    }
}

impl PendingReview {
    async fn read(&self, body: Body) -> anyhow::Result<Vec<u8>> {
        let mut chunks = body.into_data_stream();
        let mut json = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            anyhow::ensure!(
                json.len() + chunk.len() <= MAX_REVIEW_BYTES,
                "the review exceeds {MAX_REVIEW_BYTES} bytes"
            );
            self.limits.buffers().grow(self.id, chunk.len());
            json.extend_from_slice(&chunk);
        }
        Ok(json)
    }

    /// Keeps the review charged until its client has read the response.
    async fn send(self, response: Response) -> Response {
        let (parts, body) = response.into_parts();
        let Ok(bytes) = to_bytes(body, MAX_BUFFERED_BYTES).await else {
            return (StatusCode::PAYLOAD_TOO_LARGE, "the response is too large").into_response();
        };
        self.limits.buffers().set_response(self.id, bytes);

        let chunks = stream::try_unfold(self, async |review| {
            let chunk = review.limits.buffers().next_chunk(review.id)?;
            anyhow::Ok(chunk.map(|chunk| (chunk, review)))
        });
        Response::from_parts(parts, Body::from_stream(chunks))
    }

    async fn handle(&self, request: Request, next: Next) -> Response {
        let (parts, body) = request.into_parts();
        let json = match self.read(body).await {
            Ok(json) => json,
            Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
        };
        let values = count_json_values(&json);
        if values > MAX_JSON_VALUES {
            let reason =
                format!("the review has more than {MAX_JSON_VALUES} values: split the object");
            return (StatusCode::PAYLOAD_TOO_LARGE, reason).into_response();
        }

        let address = parts.extensions.get::<Peer>().map(|peer| peer.addr.ip().to_string());
        let address = address.unwrap_or_default();
        let namespace = format!("{address}/{:.63}", namespace_of(&json).unwrap_or_default());
        let _namespace_turn = self.limits.namespaces.acquire(&namespace).await;

        // Patches have JSON or YAML within strings, which is parsed too.
        let delimiters = || json.iter().filter(|byte| b",[{".contains(byte)).count();
        let is_small = json.len() <= SMALL_BYTES && delimiters() <= SMALL_VALUES;
        let queue = if is_small { &self.limits.small } else { &self.limits.large };
        let _turn = queue.acquire(&address).await;
        let _parser = if is_small { None } else { Some(self.limits.parser.lock().await) };
        let response = next.run(Request::from_parts(parts, Body::from(json)));
        self.limits.threads.run_blocking(&address, response).await
    }
}

/// Middleware that bounds the memory and the threads of the reviews in progress.
pub(super) async fn enforce(
    State(limits): State<Arc<Limits>>,
    request: Request,
    next: Next,
) -> Response {
    let evicted = CancellationToken::new();
    let id = limits.buffers().insert(evicted.clone());
    let review = PendingReview { limits, id };
    match evicted.run_until_cancelled(review.handle(request, next)).await {
        Some(response) => review.send(response).await,
        None => (StatusCode::TOO_MANY_REQUESTS, "too many reviews are in progress; try again")
            .into_response(),
    }
}

/// Returns the namespace of a review, and skips the rest.
fn namespace_of(json: &[u8]) -> Option<&str> {
    #[derive(Deserialize)]
    struct Review<'a> {
        #[serde(borrow)]
        request: Subject<'a>,
    }

    #[derive(Deserialize)]
    struct Subject<'a> {
        namespace: &'a str,
    }

    let review: Review<'_> = serde_json::from_slice(json).ok()?;
    Some(review.request.namespace)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::StreamExt as _;
    use higuma_serve::axum::{Router, middleware};
    use tokio::task::JoinSet;
    use tokio::time::timeout;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unfinished_reviews_from_the_same_address_give_way() {
        const SECOND: Duration = Duration::from_secs(1);
        let limits = Limits::new();
        let layer = middleware::from_fn_with_state(limits.clone(), enforce);
        let server: Router = Router::new().fallback(async || "allowed").layer(layer);

        let mut unfinished = JoinSet::new();
        for _ in 0..100 {
            let chunks = stream::iter([anyhow::Ok(vec![b' '; 1 << 20])]).chain(stream::pending());
            unfinished.spawn(server.clone().oneshot(Request::new(Body::from_stream(chunks))));
        }
        while let Ok(Some(evicted)) = timeout(SECOND, unfinished.join_next()).await {
            assert_eq!(evicted.unwrap().unwrap().status(), StatusCode::TOO_MANY_REQUESTS);
        }
        assert_eq!(unfinished.len(), 63);

        for bytes in [10, 2 << 20] {
            let response = server.clone().oneshot(Request::new(Body::from(vec![b' '; bytes])));
            assert_eq!(timeout(SECOND, response).await.unwrap().unwrap().status(), StatusCode::OK);
        }

        unfinished.shutdown().await;
        assert_eq!(limits.buffers().bytes, 0);
    }

    #[tokio::test]
    async fn unread_responses_give_way() {
        const RESPONSE_BYTES: usize = 20 << 20;
        let limits = Limits::new();
        let layer = middleware::from_fn_with_state(limits.clone(), enforce);
        let server: Router =
            Router::new().fallback(async || vec![0_u8; RESPONSE_BYTES]).layer(layer);

        let mut responses = Vec::new();
        for _ in 0..10 {
            responses.push(server.clone().oneshot(Request::new(Body::empty())).await.unwrap());
        }

        let mut complete = 0;
        for response in responses {
            if let Ok(body) = to_bytes(response.into_body(), usize::MAX).await {
                assert_eq!(body.len(), RESPONSE_BYTES);
                complete += 1;
            }
        }
        assert_eq!(complete, MAX_BUFFERED_BYTES / RESPONSE_BYTES);
        assert_eq!(limits.buffers().bytes, 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn slow_reviews_of_a_namespace_block_no_other() {
        let release = Arc::new(std::sync::OnceLock::new());
        let released = release.clone();
        let handler = async move |review: String| {
            if review.contains("evil") {
                released.wait();
            }
        };
        let server: Router = Router::new()
            .fallback(handler)
            .layer(middleware::from_fn_with_state(Limits::new(), enforce));

        let (sender, responses) = std::sync::mpsc::channel();
        let mut reviews = JoinSet::new();
        for namespace in ["evil"; 50].into_iter().chain(["shop"]) {
            let review = serde_json::json!({"request": {"namespace": namespace}});
            let response = server.clone().oneshot(Request::new(Body::from(review.to_string())));
            let sender = sender.clone();
            reviews.spawn(async move { sender.send(response.await.unwrap().status()) });
        }

        let first = responses.recv_timeout(Duration::from_secs(60));
        release.set(()).unwrap();
        reviews.join_all().await;
        assert_eq!(first, Ok(StatusCode::OK));
    }
}
