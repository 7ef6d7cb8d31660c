//! The history of client operations, which is the input to the checkers.
//!
//! A history is a JSON Lines file with one operation per line, in completion order. Each workload
//! defines its own call and response types; generic consumers read them as `serde_json::Value`.

use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

/// Microseconds since the start of the run, on the harness's monotonic clock.
pub(crate) type Micros = u64;

/// Name of the client that performs the final reads.
pub(crate) const HARNESS: &str = "harness";

/// The outcome of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub(crate) enum Outcome<A = Value> {
    /// The call succeeded.
    Done { response: A },
    /// The call definitely had no effect.
    Rejected { reason: String },
    /// The call may have taken effect, or may still do so.
    Unknown { reason: String },
}

impl<A> Outcome<A> {
    fn index(&self) -> usize {
        match self {
            Self::Done { .. } => 0,
            Self::Rejected { .. } => 1,
            Self::Unknown { .. } => 2,
        }
    }

    pub(crate) fn response(&self) -> Option<&A> {
        match self {
            Self::Done { response } => Some(response),
            Self::Rejected { .. } | Self::Unknown { .. } => None,
        }
    }
}

/// A completed client call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Operation<C = Value, A = Value> {
    /// Assigned in start order, from 0.
    pub(crate) id: u64,
    /// The client's name and timeline lane. A client has one call in flight at a time.
    pub(crate) client: String,
    /// The target node.
    pub(crate) node: String,
    /// Groups calls for measurement: `read`, `write`, `request east-west`.
    pub(crate) class: String,
    pub(crate) start: Micros,
    pub(crate) end: Micros,
    pub(crate) call: C,
    pub(crate) outcome: Outcome<A>,
}

/// The run's clock and history writer. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    started: Instant,
    next_id: AtomicU64,
    completed: [AtomicU64; 3],
    file: Mutex<BufWriter<File>>,
    path: PathBuf,
}

/// Number of completed calls by outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) done: u64,
    pub(crate) rejected: u64,
    pub(crate) unknown: u64,
}

/// An in-flight call, to be completed with [`Recorder::end`].
#[derive(Debug)]
#[must_use]
pub(crate) struct PendingCall<C> {
    id: u64,
    client: String,
    node: String,
    class: String,
    start: Micros,
    call: C,
}

impl Recorder {
    /// Creates a history at `path` and starts the clock.
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        let file =
            File::create(path).with_context(|| format!("failed to create {}", path.display()))?;
        Ok(Self {
            shared: Arc::new(Shared {
                started: Instant::now(),
                next_id: AtomicU64::new(0),
                completed: Default::default(),
                file: Mutex::new(BufWriter::new(file)),
                path: path.to_owned(),
            }),
        })
    }

    pub(crate) fn now(&self) -> Micros {
        u64::try_from(self.shared.started.elapsed().as_micros()).unwrap_or(Micros::MAX)
    }

    pub(crate) fn begin<C>(
        &self,
        client: &str,
        node: &str,
        class: &str,
        call: C,
    ) -> PendingCall<C> {
        PendingCall {
            id: self.shared.next_id.fetch_add(1, Ordering::Relaxed),
            client: client.to_owned(),
            node: node.to_owned(),
            class: class.to_owned(),
            start: self.now(),
            call,
        }
    }

    /// Records the outcome of a call and returns the operation.
    pub(crate) fn end<C: Serialize, A: Serialize>(
        &self,
        pending: PendingCall<C>,
        outcome: Outcome<A>,
    ) -> anyhow::Result<Operation<C, A>> {
        let PendingCall { id, client, node, class, start, call } = pending;
        let operation =
            Operation { id, client, node, class, start, end: self.now(), call, outcome };
        self.shared.completed[operation.outcome.index()].fetch_add(1, Ordering::Relaxed);
        let mut line = serde_json::to_vec(&operation)?;
        line.push(b'\n');
        let mut file = self.shared.file.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        file.write_all(&line)
            .with_context(|| format!("failed to write {}", self.shared.path.display()))?;
        Ok(operation)
    }

    /// Returns the outcome counts so far.
    pub(crate) fn counts(&self) -> Counts {
        let [done, rejected, unknown] = &self.shared.completed;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counts { done: count(done), rejected: count(rejected), unknown: count(unknown) }
    }

    /// Flushes all recorded operations to the file.
    pub(crate) fn flush(&self) -> anyhow::Result<()> {
        let mut file = self.shared.file.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        file.flush().with_context(|| format!("failed to write {}", self.shared.path.display()))
    }
}

fn read_lines<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Vec<T>> {
    let file = File::open(path).with_context(|| format!("failed to open {}", path.display()))?;
    let mut operations = Vec::new();
    for (index, line) in BufReader::new(file).lines().enumerate() {
        let line = line.with_context(|| format!("failed to read {}", path.display()))?;
        let operation = serde_json::from_str(&line)
            .with_context(|| format!("{}:{}: invalid operation", path.display(), index + 1))?;
        operations.push(operation);
    }
    Ok(operations)
}

/// Reads the operations of the given classes with typed calls and responses.
pub(crate) fn read_classes<C: DeserializeOwned, A: DeserializeOwned>(
    path: &Path,
    classes: &[&str],
) -> anyhow::Result<Vec<Operation<C, A>>> {
    let all: Vec<Value> = read_lines(path)?;
    let selected = all.into_iter().filter(|operation| {
        operation["class"].as_str().is_some_and(|class| classes.contains(&class))
    });
    let parsed = selected.map(|operation| {
        let id = operation["id"].clone();
        serde_json::from_value(operation)
            .with_context(|| format!("{}: failed to decode operation {id}", path.display()))
    });
    parsed.collect()
}
