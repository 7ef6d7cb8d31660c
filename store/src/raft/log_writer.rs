//! The log writer thread. It commits all queued requests as one group with a single sync, then
//! completes them in order. After an error it stops writing, fails every request, and signals the
//! process to exit.

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use openraft::storage::IOFlushed;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::log_cache::LogCache;
use super::log_counters::LogCounters;
use super::types::{LogId, Types};
#[cfg(feature = "simulation")]
use crate::host;
use crate::log::disk::Disk;
use crate::log::{Batch, CommitError, Log, MAX_FRAME_BODY_BYTES, Record};
use crate::proto;

/// Queue capacity, twice the group size observed with 256 clients. When the queue is full the
/// openraft core blocks, which applies backpressure to proposals.
const MAX_QUEUED_REQUESTS: usize = 512;
/// Limit on queued and in-flight bytes. A few maximum-size groups keep the disk busy while bounding
/// memory.
const MAX_QUEUED_BYTES: usize = 4 * MAX_FRAME_BODY_BYTES;

/// Set once, when the log fails; the process must then exit with this message.
pub(crate) type Failure = watch::Receiver<Option<Arc<str>>>;

/// A handle for reporting a fatal error. The first error wins, since later ones usually follow from
/// it.
#[derive(Debug, Clone)]
pub(crate) struct FatalSignal(Arc<watch::Sender<Option<Arc<str>>>>);

impl FatalSignal {
    fn new() -> (Self, Failure) {
        let (sender, failure) = watch::channel(None);
        (Self(Arc::new(sender)), failure)
    }

    pub(crate) fn raise(&self, reason: &str) {
        self.0.send_if_modified(|current| {
            let first = current.is_none();
            current.get_or_insert_with(|| reason.into());
            first
        });
    }
}

/// A join handle for the writer thread.
#[derive(Debug)]
pub(crate) struct LogWriter {
    /// `None` in a simulation, where the writer is an async task.
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Blocks until all writes are done and the data directory is unlocked. The storage must
    /// already have been dropped, including by openraft.
    pub(crate) fn join(self) {
        // A panic has already been reported as a fatal error.
        drop(self.thread.map(JoinHandle::join));
    }
}

/// The sending side of the writer's queue.
#[derive(Debug)]
pub(super) struct Queue {
    requests: mpsc::Sender<Request>,
    bytes: Arc<Semaphore>,
    failure: Failure,
    fatal: FatalSignal,
}

/// A callback invoked exactly once, when its records are durable or the write has failed.
struct Completion(Option<IOFlushed<Types>>);

struct Request {
    batch: Batch,
    completion: Completion,
    _bytes: OwnedSemaphorePermit,
}

/// The callbacks and queue permits of one group.
type Waiters = Vec<(Completion, OwnedSemaphorePermit)>;

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Request").field("batch", &self.batch).finish_non_exhaustive()
    }
}

impl Queue {
    /// Queues a batch, waiting only for queue capacity. `flushed` is called once the batch is
    /// durable, or with an error if this method fails.
    pub(super) async fn submit(&self, batch: Batch, flushed: IOFlushed<Types>) -> io::Result<()> {
        let completion = Completion(Some(flushed));
        let stopped = || io::Error::other("the log writer has stopped");
        let permits = u32::try_from(batch.bytes().min(MAX_QUEUED_BYTES))
            .expect("invariant: the limit fits in 32 bits");
        let bytes = Arc::clone(&self.bytes).acquire_many_owned(permits);
        let bytes = bytes.await.map_err(|_| stopped())?;
        let failure = self.failure.borrow().clone();
        if let Some(reason) = failure {
            completion.complete(Err(&reason));
            return Err(io::Error::other(reason.to_string()));
        }
        let request = Request { batch, completion, _bytes: bytes };
        self.requests.send(request).await.map_err(|_| stopped())
    }

    pub(super) fn failure(&self) -> Failure {
        self.failure.clone()
    }

    pub(super) fn fatal_signal(&self) -> FatalSignal {
        self.fatal.clone()
    }
}

impl Completion {
    fn complete(mut self, result: Result<(), &Arc<str>>) {
        if let Some(flushed) = self.0.take() {
            flushed.io_completed(result.map_err(|reason| io::Error::other(reason.to_string())));
        }
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        if let Some(flushed) = self.0.take() {
            let message = "the log writer stopped before the write was known to be durable";
            flushed.io_completed(Err(io::Error::other(message)));
        }
    }
}

/// Starts the thread. `guard`, the data directory lock, is held until it exits.
pub(super) fn start<D: Disk, H: Send + 'static>(
    log: Log<D>,
    cache: Arc<Mutex<LogCache>>,
    counters: Arc<LogCounters>,
    guard: H,
) -> io::Result<(Queue, LogWriter)> {
    let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let (fatal, failure) = FatalSignal::new();
    let mut writer =
        Writer { log, cache, counters, fatal: fatal.clone(), failed: None, committed: None };
    let bytes = Arc::new(Semaphore::new(MAX_QUEUED_BYTES));
    let queue = Queue { requests, bytes, failure, fatal };
    #[cfg(feature = "simulation")]
    if host::is_simulated() {
        tokio::runtime::Handle::current().spawn(async move {
            writer.run_simulated(receiver).await;
            drop(guard);
        });
        return Ok((queue, LogWriter { thread: None }));
    }
    let thread = thread::Builder::new().name("log-writer".into()).spawn(move || {
        writer.run(receiver);
        drop(writer);
        drop(guard);
    })?;
    Ok((queue, LogWriter { thread: Some(thread) }))
}

struct Writer<D: Disk> {
    log: Log<D>,
    cache: Arc<Mutex<LogCache>>,
    counters: Arc<LogCounters>,
    fatal: FatalSignal,
    failed: Option<Arc<str>>,
    /// The last committed log ID written to disk.
    committed: Option<LogId>,
}

impl<D: Disk> Writer<D> {
    fn run(&mut self, mut requests: mpsc::Receiver<Request>) {
        while let Some(first) = requests.blocking_recv() {
            let waiters = self.write(first, &mut requests);
            self.complete(waiters);
        }
        self.finish();
    }

    /// Runs the writer with simulated disk latency, so a crash can occur before a write or between
    /// the write and its callback.
    #[cfg(feature = "simulation")]
    async fn run_simulated(&mut self, mut requests: mpsc::Receiver<Request>) {
        while let Some(first) = requests.recv().await {
            host::simulated::disk_latency().await;
            let waiters = self.write(first, &mut requests);
            host::simulated::disk_latency().await;
            self.complete(waiters);
        }
        self.finish();
    }

    /// Writes the queued requests as one group and returns their callbacks.
    fn write(&mut self, first: Request, requests: &mut mpsc::Receiver<Request>) -> Waiters {
        let (mut batch, mut waiters) = (first.batch, vec![(first.completion, first._bytes)]);
        while batch.bytes() < MAX_FRAME_BODY_BYTES {
            let Ok(next) = requests.try_recv() else { break };
            batch.append(next.batch);
            waiters.push((next.completion, next._bytes));
        }
        self.append_commit_index(&mut batch);
        self.commit(&batch);
        waiters
    }

    fn complete(&self, waiters: Waiters) {
        let result = self.failed.as_ref().map_or(Ok(()), Err);
        for (completion, _) in waiters {
            completion.complete(result);
        }
    }

    /// Persists the commit index on a clean shutdown, so the next start does not need it from
    /// peers.
    fn finish(&mut self) {
        let mut batch = Batch::default();
        self.append_commit_index(&mut batch);
        self.commit(&batch);
    }

    fn commit(&mut self, batch: &Batch) {
        if self.failed.is_some() || batch.is_empty() {
            return;
        }
        self.counters.begin_commit();
        match self.log.commit(batch) {
            Ok(stats) => {
                let entries = batch.records().filter(|r| matches!(r, Record::Append { .. }));
                self.counters.record_commit(entries.count() as u64, &stats);
            }
            Err(error) => self.fail(&error),
        }
    }

    fn fail(&mut self, error: &CommitError) {
        tracing::error!(%error, "log write failed; this node must stop");
        let reason: Arc<str> = error.to_string().into();
        self.failed = Some(Arc::clone(&reason));
        self.fatal.raise(&reason);
    }

    /// Piggybacks the commit index on a batch once its entries are durable. Writing it separately
    /// without a sync would break the rule that a frame is written only after its predecessor is
    /// durable.
    fn append_commit_index(&mut self, batch: &mut Batch) {
        let cache = self.cache.lock().expect("invariant: the lock is not poisoned");
        let committed = cache.committed;
        drop(cache);
        let Some(id) = committed.filter(|id| Some(id.index) <= self.log.last_index()) else {
            return;
        };
        if self.committed != Some(id) {
            batch.push(Record::Committed(&proto::LogId::from(id).encode_to_vec()));
            self.committed = Some(id);
        }
    }
}

impl<D: Disk> Drop for Writer<D> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.fatal.raise("the log writer panicked");
        }
    }
}
