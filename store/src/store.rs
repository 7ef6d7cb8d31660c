//! The public interface of the replicated store: write, read and watch.

mod admin;
mod cluster_version;
mod encryption;
mod error;
mod leader;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use higuma_model::{ApplyRejection, ClusterId, Origin, Outcome, Snapshot, Transaction};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, Member, MemberState, MemberStateError};
use crate::history::{History, HistoryWriter};
use crate::latency::{LatencyCounts, LatencyHistogram};
use crate::options::NodeId;
use crate::raft::log_counters::{LogCounters, LogCounts};
use crate::raft::log_writer::LogWriter;
use crate::raft::node::{ProposalResult, RaftNode};
use crate::raft::thread::RaftThread;
use crate::snapshot::Counts as SnapshotCounts;
use crate::{codec, host, upgrade};

pub use encryption::KeyRotation;
pub use error::{AdminError, ReadError, Stopped, WriteError};

/// Time for which a write is retried before its outcome is reported as unknown. More than twice an
/// election with the default timers (at most 1.2 s).
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a write or linearizable read waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for peers to close their connections during shutdown. A paused peer never does.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Allowance for the network round trip, on top of a peer's own timeout.
const ROUND_TRIP_MARGIN: Duration = Duration::from_millis(500);

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Reflects every write acknowledged by any node before the read started.
    Linearizable,
    /// Reflects at least this version.
    AtLeast(u64),
    /// Returns this node's local state, which may be outdated.
    Stale,
}

/// One node's handle to the replicated state. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) node: NodeId,
    pub(crate) raft_node: Arc<OnceLock<RaftNode>>,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(crate) failure: watch::Receiver<Option<Arc<str>>>,
    pub(crate) counters: Arc<LogCounters>,
    pub(crate) write_latencies: LatencyHistogram,
    pub(crate) stop: CancellationToken,
    /// Background tasks, including the peer endpoint, that stop with the store.
    pub(crate) tasks: Mutex<JoinSet<()>>,
    /// Whether linearizable reads skip the leader. Set only by a mutant.
    pub(crate) force_stale_reads: bool,
    /// The log writer, which runs until openraft drops the storage.
    pub(crate) writer: Mutex<Option<LogWriter>>,
    pub(crate) history: History,
    pub(crate) history_writer: Mutex<Option<HistoryWriter>>,
    /// The thread that runs this member's tasks.
    pub(crate) _thread: RaftThread,
}

impl Inner {
    /// Spawns a task that stops with the store.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        lock(&self.tasks).spawn(task);
    }
}

impl Store {
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.raft_node().cluster
    }

    /// Subscribes to the state. A slow reader skips versions but misses no net change.
    pub fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.inner.snapshots.clone()
    }

    /// Returns this node's current state.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.inner.snapshots.borrow().clone()
    }

    /// Returns the leader known to this node.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft_node().leader()
    }

    /// Waits until the leader differs from `current` and returns the observed value, which may
    /// already have changed again.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn leader_changed(&self, current: Option<NodeId>) -> Result<Option<NodeId>, Stopped> {
        // Read and wait on the same channel, because another one may see the change earlier.
        let mut metrics = self.raft_node().raft.server_metrics();
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if leader != current {
                return Ok(leader);
            }
            metrics.changed().await.map_err(|_| Stopped)?;
        }
    }

    /// Returns this node's replication progress and storage status.
    pub fn local_state(&self) -> MemberState {
        MemberState::from(&self.raft_node().status())
    }

    /// Returns the log's write counters and sync latencies.
    pub fn log_counts(&self) -> LogCounts {
        self.inner.counters.counts()
    }

    /// Returns the latencies of acknowledged writes that this node received.
    pub fn write_latencies(&self) -> LatencyCounts {
        self.inner.write_latencies.counts()
    }

    /// Returns this node's snapshot statistics.
    pub fn snapshot_counts(&self) -> SnapshotCounts {
        self.raft_node().files.counts()
    }

    /// Waits for a fatal error and returns its message. The process must then exit.
    pub async fn failed(&self) -> Arc<str> {
        let mut failure = self.inner.failure.clone();
        match failure.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_else(|| "unknown".into()),
            Err(_) => "the log writer exited".into(),
        }
    }

    /// Applies a transaction: returns its version once it is durable on a majority and visible
    /// in this node's [`watch`](Self::watch).
    pub async fn write(&self, transaction: &Transaction) -> Result<u64, WriteError> {
        let actor = Some(transaction.writer.to_string().into());
        let origin = Origin { actor, node: self.inner.node, ..Origin::default() };
        self.write_with_origin(transaction, &origin).await
    }

    /// Applies a transaction like [`write`](Self::write), recording who requested it and why.
    pub async fn write_with_origin(
        &self,
        transaction: &Transaction,
        origin: &Origin,
    ) -> Result<u64, WriteError> {
        let required = upgrade::required_version(transaction, &self.snapshot());
        self.require_cluster_version(required).await?;
        let mut encoded = self.encode_write(transaction, origin).await?;
        let started = Instant::now();
        let mut unknown = None;
        loop {
            let remaining = WRITE_TIMEOUT.saturating_sub(started.elapsed());
            match self.propose(encoded.command.clone(), remaining).await {
                ProposalResult::Applied { index, outcome } => {
                    self.raft_node().wait_applied(index, remaining).await;
                    if self.used_stale_key(&encoded, &outcome) {
                        // Retry the same request with the new secrets key.
                        encoded = self.encode_write(transaction, origin).await?;
                        continue;
                    }
                    let result = write_result(outcome, unknown);
                    if result.is_ok() {
                        self.inner.write_latencies.observe(started.elapsed());
                    }
                    return result;
                }
                // Retry with the same ID. If the write was applied, the original result is
                // returned.
                ProposalResult::Unknown(reason) => unknown = Some(reason),
                ProposalResult::Busy(reason) if unknown.is_none() => {
                    return Err(WriteError::Busy(reason));
                }
                ProposalResult::Busy(_) | ProposalResult::NotLeader(_) => {}
            }
            let timeout = if unknown.is_some() { WRITE_TIMEOUT } else { LEADER_TIMEOUT };
            if started.elapsed() >= timeout {
                return Err(match unknown {
                    Some(reason) => WriteError::Unknown(reason),
                    None => WriteError::NoLeader(self.describe_unreachable().await),
                });
            }
            self.wait_before_retry(timeout.saturating_sub(started.elapsed())).await;
        }
    }

    /// Returns the change history of operator-managed resources.
    pub fn history(&self) -> &History {
        &self.inner.history
    }

    /// Compacts the history up to `version` on every node.
    pub(crate) async fn compact(&self, version: u64) -> Result<(), String> {
        let command = codec::encode_compact(version).map_err(|error| error.to_string())?;
        match self.propose(command, WRITE_TIMEOUT).await {
            ProposalResult::Applied { .. } => Ok(()),
            ProposalResult::NotLeader(_) => Err("this node is no longer the leader".to_owned()),
            ProposalResult::Busy(reason) | ProposalResult::Unknown(reason) => Err(reason),
        }
    }

    /// Returns the state at the requested consistency level.
    pub async fn read(&self, consistency: Consistency) -> Result<Arc<Snapshot>, ReadError> {
        match consistency {
            Consistency::Stale => Ok(self.snapshot()),
            Consistency::AtLeast(version) => self.read_at_least(version).await,
            Consistency::Linearizable if self.inner.force_stale_reads => Ok(self.snapshot()),
            Consistency::Linearizable => self.read_linearizable().await,
        }
    }

    /// Queries every member's status and combines it with this node's view of the leader.
    pub async fn cluster(&self) -> Cluster {
        let local = self.raft_node().status();
        let (leader, term) = (Some(local.leader).filter(|leader| *leader != 0), local.term);
        let mut states = self.raft_node().membership.peer_statuses().await;
        states.insert(self.inner.node, Ok(local));
        let members = self.raft_node().membership.members();
        let members = members.iter().map(|(id, member)| Member {
            id: *id,
            address: member.address.clone(),
            is_voter: member.is_voter,
            state: match states.remove(id) {
                Some(Ok(status)) => Ok(MemberState::from(&status)),
                Some(Err(status)) => Err(MemberStateError::Failed(status.message().to_owned())),
                None => Err(MemberStateError::JustAdded),
            },
        });
        Cluster {
            id: self.cluster_id(),
            node: self.inner.node,
            leader,
            term,
            members: members.collect(),
        }
    }

    /// Returns the members' Raft addresses, as known to this node.
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        let members = self.raft_node().membership.members();
        members.iter().map(|(id, member)| (*id, member.address.clone())).collect()
    }

    /// Sets the handler for peer queries about state that is not replicated. The handler is called
    /// often and must not block. It can be set only once.
    pub fn set_query_handler(&self, handler: impl Fn(&[u8]) -> Bytes + Send + Sync + 'static) {
        if self.raft_node().query_handler.set(Box::new(handler)).is_err() {
            tracing::error!("query handler was set twice; keeping the first");
        }
    }

    /// Queries all peers and returns their responses, omitting unreachable or older ones.
    pub async fn query_peers(&self, query: Bytes) -> BTreeMap<NodeId, Bytes> {
        let response = self.raft_node().membership.query_peers(query).await;
        response
            .into_iter()
            .filter_map(|(id, response)| Some((id, response.ok()?.response)))
            .collect()
    }

    /// Sets the handler for [`call_peer`](Self::call_peer). It can be set only once.
    pub fn set_call_handler<F>(&self, handler: impl Fn(Bytes) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Bytes> + Send + 'static,
    {
        if self
            .raft_node()
            .call_handler
            .set(Box::new(move |query| Box::pin(handler(query))))
            .is_err()
        {
            tracing::error!("call handler was set twice; keeping the first");
        }
    }

    /// Sends a query that may take a while to one peer. Returns `None` if the peer is unreachable or
    /// older. The caller must apply a timeout.
    pub async fn call_peer(&self, peer: NodeId, query: Bytes) -> Option<Bytes> {
        let mut client = self.raft_node().membership.client(peer)?;
        Some(client.call(crate::proto::AskRequest { query }).await.ok()?.into_inner().response)
    }

    /// Transfers leadership if this node is the leader, then stops the store.
    pub async fn shutdown(&self) {
        self.step_down().await;
        if let Err(error) = self.raft_node().raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        self.inner.stop.cancel();
        let mut tasks = std::mem::take(&mut *lock(&self.inner.tasks));
        let join = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, join).await.is_err() {
            tracing::warn!("peer connection still open at shutdown; closing it");
            tasks.shutdown().await;
        }
        let files = self.raft_node().files.clone();
        if let Err(error) = host::spawn_blocking(move || files.close()).await {
            tracing::error!(%error, "failed to close the snapshot store");
        }
        let history = lock(&self.inner.history_writer).take();
        if let Some(history) = history
            && let Err(error) = host::spawn_blocking(move || history.join()).await
        {
            tracing::error!(%error, "history writer did not stop cleanly");
        }
        let writer = lock(&self.inner.writer).take();
        if let Some(writer) = writer {
            // Raft's shutdown closed the queue, so the writer exits after syncing pending writes.
            let join = host::spawn_blocking(move || writer.join()).await;
            if let Err(error) = join {
                tracing::error!(%error, "log writer did not stop cleanly");
            }
        }
    }

    fn raft_node(&self) -> &RaftNode {
        self.inner.raft_node.get().expect("invariant: Raft starts before the store is returned")
    }

    async fn read_at_least(&self, version: u64) -> Result<Arc<Snapshot>, ReadError> {
        let mut snapshots = self.watch();
        let reached = snapshots.wait_for(|snapshot| snapshot.version() >= version);
        if let Ok(Ok(snapshot)) = tokio::time::timeout(WRITE_TIMEOUT, reached).await {
            return Ok(snapshot.clone());
        }
        Err(ReadError::Behind { current: self.snapshot().version(), requested: version })
    }

    /// Describes the unreachable members for an error message.
    async fn describe_unreachable(&self) -> String {
        let cluster = self.cluster().await;
        let unreachable: Vec<String> = cluster
            .members
            .iter()
            .filter_map(|m| {
                m.state.as_ref().err().map(|_| format!("node {} ({})", m.id, m.address))
            })
            .collect();
        if unreachable.is_empty() {
            return "an election is in progress".to_owned();
        }
        format!("unreachable: {}", unreachable.join(", "))
    }
}

/// Converts an outcome for the caller. `unknown` is set if an earlier attempt may have been
/// applied.
fn write_result(outcome: Outcome, unknown: Option<String>) -> Result<u64, WriteError> {
    match (outcome, unknown) {
        (Outcome::Applied { version }, _) => Ok(version),
        // Only this attempt was rejected. The earlier attempt's result may have been evicted.
        (Outcome::Rejected(ApplyRejection::Expired), Some(reason)) => {
            Err(WriteError::Unknown(reason))
        }
        (Outcome::Rejected(rejection), _) => Err(WriteError::Rejected(rejection)),
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("invariant: the lock is not poisoned")
}

#[cfg(test)]
mod tests;
