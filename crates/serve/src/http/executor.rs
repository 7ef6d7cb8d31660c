//! Scheduling of the streams of an HTTP/2 connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioExecutor;
use tokio::sync::mpsc;

/// The executor that hyper passes each new stream to.
#[derive(Clone)]
pub(super) enum Executor {
    /// Each stream is a task.
    Spawn,
    /// The streams run in the connection's task.
    Inline(mpsc::UnboundedSender<BoxFuture<'static, ()>>),
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        match self {
            Self::Spawn => TokioExecutor::new().execute(stream),
            // Fails only if the connection has closed.
            Self::Inline(streams) => drop(streams.send(Box::pin(stream))),
        }
    }
}

/// The streams of [`Executor::Inline`]. HTTP/2's limit of concurrent streams bounds their number.
pub(super) struct InlineStreams {
    new: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl InlineStreams {
    /// Returns an executor and its streams, of which there are none unless `inline` is set.
    pub(super) fn new(inline: bool) -> (Executor, Self) {
        let (sender, new) = mpsc::unbounded_channel();
        let executor = if inline { Executor::Inline(sender) } else { Executor::Spawn };
        (executor, Self { new, running: FuturesUnordered::new() })
    }

    /// Runs the streams until `connection` ends. The connection is polled last, so that it writes
    /// what they have produced before the task yields. Cancel safe.
    pub(super) async fn drive<C: Future>(&mut self, mut connection: Pin<&mut C>) -> C::Output {
        poll_fn(|cx| {
            while let Poll::Ready(Some(stream)) = self.new.poll_recv(cx) {
                self.running.push(stream);
            }
            while self.running.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            connection.as_mut().poll(cx)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use hyper::rt::Executor as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn inline_streams_run_concurrently_in_connection_task() {
        let (executor, mut streams) = InlineStreams::new(true);
        let (sender, receiver) = oneshot::channel();
        let connection = pin!(async {
            executor.execute(std::future::pending());
            executor.execute(async { sender.send(tokio::task::try_id()).unwrap() });
            receiver.await.unwrap()
        });
        let finished = tokio::time::timeout(crate::http::IDLE_TIMEOUT, streams.drive(connection));
        assert_eq!(finished.await, Ok(tokio::task::try_id()));
    }
}
