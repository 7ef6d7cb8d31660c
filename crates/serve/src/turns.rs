//! A limit on the concurrent work of each client.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::Poll;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::run_blocking;

/// A queue for each client. Unlike a [`Budget`](crate::Budget), it makes a client wait instead of fail.
#[derive(Debug)]
pub struct Turns {
    per_client: usize,
    queues: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl Turns {
    /// Lets each client have `per_client` turns at a time.
    pub fn new(per_client: usize) -> Self {
        Self { per_client, queues: Mutex::default() }
    }

    /// Waits for a turn, which lasts until the result is dropped.
    pub async fn acquire(&self, client: &str) -> OwnedSemaphorePermit {
        self.queue(client).acquire_owned().await.expect("invariant: a queue is never closed")
    }

    /// Takes a turn if the client has one left.
    pub fn try_acquire(&self, client: &str) -> Option<OwnedSemaphorePermit> {
        self.queue(client).try_acquire_owned().ok()
    }

    /// Runs `future` with [`poll_blocking`](Self::poll_blocking). It has no turn while it waits.
    pub async fn run_blocking<T>(&self, client: &str, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            match self.poll_blocking(client, future.as_mut()).await {
                Poll::Ready(output) => return output,
                Poll::Pending => futures::pending!(),
            }
        }
    }

    /// Polls `future` once in a turn of `client`, without occupying one of the runtime's workers.
    pub async fn poll_blocking<F: Future>(
        &self,
        client: &str,
        mut future: Pin<&mut F>,
    ) -> Poll<F::Output> {
        let _turn = self.acquire(client).await;
        poll_fn(|context| Poll::Ready(run_blocking(|| future.as_mut().poll(context)))).await
    }

    fn queue(&self, client: &str) -> Arc<Semaphore> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = queues.get(client).and_then(Weak::upgrade) {
            return queue;
        }

        // Sweeping only a full table keeps this cheap while thousands of clients wait.
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let waiting = queues.len();
            queues.reserve(waiting);
        }

        let queue = Arc::new(Semaphore::new(self.per_client));
        queues.insert(client.to_owned(), Arc::downgrade(&queue));
        queue
    }
}
