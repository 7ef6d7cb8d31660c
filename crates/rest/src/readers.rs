//! The shares of the users who read without administrator rights. A response can be as large as their meshes.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody as _, to_bytes};
use axum::response::Response;
use higuma_serve::{Budget, Permit, Turns, run_blocking};
use http::StatusCode;

use crate::error::ApiError;

/// How many responses are computed for one user at a time. Further requests wait.
const CONCURRENT_READS: usize = 2;

/// The responses that all such users have not received yet.
const UNSENT_BYTES: usize = 256 << 20;

/// The reads in progress at this node.
pub(crate) struct Readers {
    turns: Turns,
    unsent: Budget,
}

impl Default for Readers {
    fn default() -> Self {
        Self { turns: Turns::new(CONCURRENT_READS), unsent: Budget::new(UNSENT_BYTES) }
    }
}

impl Readers {
    /// Runs a handler in a turn of `user`, without occupying the runtime's workers.
    ///
    /// # Errors
    /// Fails with HTTP 503 if the user has left too many responses unread.
    pub(crate) async fn run(
        &self,
        user: &Arc<str>,
        handler: impl Future<Output = Response>,
    ) -> Result<Response, ApiError> {
        let _turn = self.turns.acquire(user).await;
        let mut handler = pin!(handler);
        let response = poll_fn(|context| run_blocking(|| handler.as_mut().poll(context))).await;

        // A watch has its own limits.
        if response.body().size_hint().exact().is_none() {
            return Ok(response);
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

        let body = Bytes::from_owner(ChargedBody { bytes, _permit: permit });
        Ok(Response::from_parts(parts, Body::from(body)))
    }
}

/// A body that is charged until the connection has written it.
struct ChargedBody {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unread_responses_leave_room_for_other_users() {
        let readers = Readers { unsent: Budget::new(1000), ..Readers::default() };
        let read = async |user: &str| {
            readers.run(&user.into(), async { Response::new(Body::from(vec![0; 480])) }).await.ok()
        };

        let unread = read("ann").await.unwrap();
        assert!(read("ann").await.is_none());
        assert!(read("bob").await.is_some());

        drop(unread);
        assert!(read("ann").await.is_some());
    }
}
