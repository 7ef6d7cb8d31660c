//! A dedicated thread for Raft. Other work in the process cannot delay heartbeats, and messages
//! pass between Raft's tasks without cross-thread wakeups.
//!
//! Tasks on this thread must not block; file I/O goes through `spawn_blocking`.

use std::convert::Infallible;
use std::future::Future;
use std::panic::resume_unwind;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::host;

/// A guard that stops the thread and all its tasks when dropped.
pub(crate) struct RaftThread {
    _shutdown: oneshot::Sender<Infallible>,
}

/// Spawns the thread and runs `work` on it. Tasks spawned by `work` keep running until the
/// [`RaftThread`] is dropped. Cancelling this future aborts `work`.
pub(crate) async fn run_on_raft_thread<W, T>(work: impl FnOnce(RaftThread) -> W) -> io::Result<T>
where
    W: Future<Output = T> + Send + 'static,
    T: Send + 'static,
{
    let (shutdown_tx, shutdown_rx) = oneshot::channel();
    let handle = spawn_runtime(shutdown_rx)?;
    let work = work(RaftThread { _shutdown: shutdown_tx });
    match AbortOnDropHandle::new(handle.spawn(work)).await {
        Ok(output) => Ok(output),
        Err(error) => resume_unwind(error.into_panic()),
    }
}

fn spawn_runtime(shutdown_rx: oneshot::Receiver<Infallible>) -> io::Result<Handle> {
    if host::is_simulated() {
        return Ok(Handle::current());
    }
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name("raft".into()).spawn(move || runtime.block_on(shutdown_rx))?;
    Ok(handle)
}
