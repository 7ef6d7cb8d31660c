//! The shares of the users without administrator rights, whose resources decide what their requests cost.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::response::Response;
use futures::{StreamExt as _, stream};
use higuma_serve::{Budget, Turns, run_blocking};
use http::StatusCode;

use crate::error::ApiError;

/// How many responses are computed for one user at a time. Further requests wait.
const CONCURRENT_READS: usize = 2;

/// The responses that all such users have not received yet.
const UNSENT_BYTES: usize = 256 << 20;

/// The requests in progress at this node.
pub(crate) struct Shares {
    reads: Turns,
    writes: Turns,
    events: Arc<Turns>,
    unsent: Budget,
}

impl Default for Shares {
    fn default() -> Self {
        Self {
            reads: Turns::new(CONCURRENT_READS),
            writes: Turns::new(1),
            events: Arc::new(Turns::new(1)),
            unsent: Budget::new(UNSENT_BYTES),
        }
    }
}

impl Shares {
    /// Runs the handler of a write without occupying the runtime's workers. It holds the turn of `user` only
    /// while it computes, so that writes can wait for Raft together.
    pub(crate) async fn write(
        &self,
        user: &str,
        handler: impl Future<Output = Response>,
    ) -> Response {
        self.writes.run_blocking(user, handler).await
    }

    /// Runs the handler of a read in a turn of `user`, without occupying the runtime's workers.
    ///
    /// # Errors
    /// Fails with HTTP 503 if the user has left too many responses unread.
    pub(crate) async fn read(
        &self,
        user: &Arc<str>,
        handler: impl Future<Output = Response>,
    ) -> Result<Response, ApiError> {
        let _turn = self.reads.acquire(user).await;
        let response = off_workers(handler).await;

        if response.body().size_hint().exact().is_none() {
            return Ok(response.map(|body| self.watch(user.clone(), body)));
        }

        let unavailable = || {
            let detail = format!(
                "user {user:?} has used its share of the memory for responses: request smaller pages, or retry later"
            );
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Too many requests", detail)
        };
        let (parts, body) = response.into_parts();
        let bytes = to_bytes(body, UNSENT_BYTES).await.map_err(|_| unavailable())?;
        let permit = self.unsent.try_acquire(user, bytes.len()).ok_or_else(unavailable)?;

        let body = permit.attach(bytes);
        Ok(Response::from_parts(parts, Body::from(body)))
    }

    /// Treats each event of a watch like a read. The watch ends if the user has left too much unread.
    fn watch(&self, user: Arc<str>, body: Body) -> Body {
        let turns = self.events.clone();
        let unsent = self.unsent.clone();
        let events = stream::unfold(body.into_data_stream(), move |mut events| {
            let turns = turns.clone();
            let unsent = unsent.clone();
            let user = user.clone();
            async move {
                let bytes = turns.run_blocking(&user, events.next()).await?.ok()?;
                let permit = unsent.try_acquire(&user, bytes.len())?;
                Some((permit.attach(bytes), events))
            }
        });
        Body::from_stream(events.map(Ok::<_, Infallible>))
    }
}

/// Runs a handler without occupying the runtime's workers, which also run Raft.
pub(crate) async fn off_workers(handler: impl Future<Output = Response>) -> Response {
    let mut handler = pin!(handler);
    poll_fn(|context| run_blocking(|| handler.as_mut().poll(context))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn slow_write_blocks_no_other_user() {
        let shares = Arc::new(Shares::default());
        let both_running = Arc::new(std::sync::Barrier::new(2));

        let mut writes = tokio::task::JoinSet::new();
        for user in ["ann", "bob"] {
            let shares = shares.clone();
            let both_running = both_running.clone();
            let handler = async move {
                tokio::task::yield_now().await;
                both_running.wait();
                Response::default()
            };
            writes.spawn(async move { shares.write(user, handler).await });
        }
        writes.join_all().await;
    }

    #[tokio::test]
    async fn watch_ends_when_its_events_stay_unread() {
        let shares = Shares { unsent: Budget::new(1000), ..Shares::default() };
        let events = stream::repeat(Ok::<_, Infallible>(vec![0; 400])).take(10);
        let handler = async { Response::new(Body::from_stream(events)) };
        let response = shares.read(&"ann".into(), handler).await.ok().unwrap();

        let unread: Vec<_> = response.into_body().into_data_stream().collect().await;
        assert_eq!(unread.len(), 2);
    }

    #[tokio::test]
    async fn unread_responses_leave_room_for_other_users() {
        let shares = Shares { unsent: Budget::new(1000), ..Shares::default() };
        let read = async |user: &str| {
            shares.read(&user.into(), async { Response::new(Body::from(vec![0; 480])) }).await.ok()
        };

        let unread = read("ann").await.unwrap();
        assert!(read("ann").await.is_none());
        assert!(read("bob").await.is_some());

        drop(unread);
        assert!(read("ann").await.is_some());
    }
}
