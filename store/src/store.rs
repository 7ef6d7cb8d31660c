//! The public interface of the replicated store: write, read and watch.

mod admin;
mod cluster_version;
mod encryption;
mod error;
mod leader;
mod shared_probe;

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

use crate::cluster::{Cluster, ClusterHealth, Member, MemberHealth, MemberState, MemberStateError};
use crate::history::{History, HistoryWriter};
use crate::latency::{LatencyCounts, LatencyHistogram};
use crate::options::{NodeId, Timers};
use crate::raft::link_probe::LinkProbes;
use crate::raft::log_counters::{LogCounters, LogCounts};
use crate::raft::log_writer::LogWriter;
use crate::raft::node::{ProposalResult, RaftNode};
use crate::raft::thread::RaftThread;
use crate::snapshot::Counts as SnapshotCounts;
use crate::{codec, host, proto, upgrade};

pub use encryption::KeyRotation;
pub use error::{AdminError, ReadError, Stopped, WriteError};
pub use shared_probe::SharedProbe;

/// Time for peers to close their connections during shutdown. A paused peer never does.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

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
    pub(crate) write_probe: SharedProbe<Result<(), Arc<WriteError>>>,
    pub(crate) link_probes: SharedProbe<LinkProbes>,
    /// The thread that runs this member's tasks.
    pub(crate) _thread: RaftThread,
}

/// The result of [`Store::probe_cluster`].
#[derive(Debug)]
pub struct ProbedCluster {
    pub cluster: Cluster,
    /// Why a write through this node failed.
    pub write_error: Option<Arc<WriteError>>,
}

/// The progress of one write across its attempts.
struct WriteAttempts {
    started: Instant,
    /// Set once an attempt may have been applied.
    unknown: Option<String>,
}

impl WriteAttempts {
    fn start() -> Self {
        Self { started: Instant::now(), unknown: None }
    }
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

    /// Returns this node's state after its last applied entry. Unlike [`snapshot`](Self::snapshot),
    /// it includes the results of requests that changed no resource.
    pub fn applied_state(&self) -> Arc<Snapshot> {
        self.raft_node().applied.borrow().snapshot.clone()
    }

    /// Returns the health of the cluster, or `None` if this node is not the leader.
    pub fn health(&self) -> Option<ClusterHealth> {
        self.raft_node().health()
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
        let mut attempts = WriteAttempts::start();
        loop {
            let outcome = self.commit(&encoded.command, &mut attempts).await?;
            if self.used_stale_key(&encoded, &outcome) {
                // Retry the same request with the new secrets key.
                encoded = self.encode_write(transaction, origin).await?;
                continue;
            }

            let version = write_result(outcome, attempts.unknown)?;
            self.inner.write_latencies.observe(attempts.started.elapsed());
            return Ok(version);
        }
    }

    /// Applies a transaction like [`write`](Self::write), but waits for up to six times as long while
    /// the leader stays the same. It suits a large transaction that no client waits for: sending it
    /// again would not make a narrow link faster.
    ///
    /// # Errors
    /// Fails as `write` does.
    pub async fn write_slow(&self, transaction: &Transaction) -> Result<u64, WriteError> {
        let leader = self.leader();
        let reason = match self.write(transaction).await {
            Err(WriteError::Unknown(reason)) => reason,
            result => return result,
        };

        let mut applied = self.raft_node().applied.clone();
        let outcome = async {
            let state = applied.wait_for(|state| state.snapshot.result(&transaction.id).is_some());
            state.await.ok()?.snapshot.result(&transaction.id).cloned()
        };
        let outcome = tokio::select! {
            biased;
            outcome = outcome => outcome,
            _ = self.leader_changed(leader) => None,
            () = tokio::time::sleep(self.timers().request_timeout() * 5) => None,
        };
        match outcome {
            Some(outcome) => write_result(outcome, Some(reason)),
            None => Err(WriteError::Unknown(reason)),
        }
    }

    /// Commits an entry that changes nothing, along the path that every write takes. Concurrent
    /// callers share one entry.
    ///
    /// # Errors
    /// Fails if a write through this node fails now.
    pub async fn probe_write(&self) -> Result<(), Arc<WriteError>> {
        let write = async {
            let command = codec::encode_compact(0).map_err(WriteError::from)?;
            self.commit(&command, &mut WriteAttempts::start()).await?;
            Ok(())
        };
        self.inner.write_probe.run(write, Result::is_err).await
    }

    /// Returns the [`cluster`](Self::cluster), with only as much health as two tests confirm: every
    /// member syncs a new entry, and sends a large request to each other one over a new connection.
    ///
    /// This takes about six round trips, or about five seconds if a test fails. Concurrent callers
    /// share the tests.
    pub async fn probe_cluster(&self) -> ProbedCluster {
        // The status follows the write, so that it shows the write's sync times.
        let test_write = async {
            let write_error = self.probe_write().await.err();
            ProbedCluster { cluster: self.cluster_after_sync().await, write_error }
        };
        let probe_links = self.raft_node().probe_all_links();
        let test_links = self.inner.link_probes.run(probe_links, LinkProbes::has_broken_link);

        let (mut probed, links) = tokio::join!(test_write, test_links);
        links.apply_to(&mut probed.cluster);
        probed
    }

    /// Returns the [`cluster`](Self::cluster) once every member has synced the entries that this node
    /// has applied, or the leader has found a problem with it. After a write, this reveals a disk
    /// that hangs.
    async fn cluster_after_sync(&self) -> Cluster {
        let index = self.raft_node().applied.borrow().index;
        let is_settled =
            |member: &MemberHealth| member.problem.is_some() || member.synced_index >= Some(index);

        // The leader reports a member after its own timeout, so this one is only a safeguard.
        let deadline = Instant::now() + self.timers().request_timeout();
        loop {
            let cluster = self.cluster().await;
            if cluster.health.members.values().all(is_settled) || Instant::now() >= deadline {
                return cluster;
            }
            tokio::time::sleep(self.timers().heartbeat).await;
        }
    }

    /// Proposes a command until it is applied on this node. The command must be idempotent, as a
    /// transaction is through its request ID.
    async fn commit(
        &self,
        command: &Bytes,
        attempts: &mut WriteAttempts,
    ) -> Result<Outcome, WriteError> {
        let timers = self.timers();
        let started = attempts.started;
        let remaining = |timeout: Duration| timeout.saturating_sub(started.elapsed());
        loop {
            match self.propose(command.clone(), remaining(timers.request_timeout())).await {
                ProposalResult::Applied { index, outcome } => {
                    let timeout = remaining(timers.request_timeout());
                    let is_applied = self.raft_node().wait_applied(index, timeout).await;
                    if is_applied || matches!(outcome, Outcome::Rejected(_)) {
                        return Ok(outcome);
                    }
                    // Callers build their response from the local state.
                    return Err(WriteError::Unknown(format!(
                        "entry {index} is committed, but this node is still catching up"
                    )));
                }
                ProposalResult::Unknown(reason) => attempts.unknown = Some(reason),
                ProposalResult::Busy(reason) if attempts.unknown.is_none() => {
                    return Err(WriteError::Busy(reason));
                }
                ProposalResult::Busy(_) | ProposalResult::NotLeader(_) => {}
            }

            let timeout = match attempts.unknown {
                Some(_) => timers.request_timeout(),
                None => timers.leader_timeout(),
            };
            self.wait_before_retry(remaining(timeout)).await;
            if remaining(timeout).is_zero() {
                return Err(match attempts.unknown.take() {
                    Some(reason) => WriteError::Unknown(reason),
                    None => WriteError::NoLeader(self.describe_unreachable()),
                });
            }
        }
    }

    /// Returns the change history of operator-managed resources.
    pub fn history(&self) -> &History {
        &self.inner.history
    }

    /// Compacts the history up to `version` on every node.
    pub(crate) async fn compact(&self, version: u64) -> Result<(), String> {
        let command = codec::encode_compact(version).map_err(|error| error.to_string())?;
        match self.propose(command, self.timers().request_timeout()).await {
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
        let mut states = self.raft_node().membership.peer_statuses().await;
        let local = self.raft_node().status();
        let leader = Some(local.leader).filter(|leader| *leader != 0);
        let term = local.term;
        states.insert(self.inner.node, Ok(local));

        let leader_status = leader.and_then(|leader| states.get(&leader)?.as_ref().ok());
        let leader_status = leader_status.filter(|status| status.leader == status.node).cloned();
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
        let members: Vec<Member> = members.collect();

        let health = match leader_status {
            Some(proto::StatusReply { health: Some(health), .. }) => health.into(),
            Some(_) => ClusterHealth::from_reachability(&members),
            None => ClusterHealth::default(),
        };
        Cluster { id: self.cluster_id(), node: self.inner.node, leader, term, members, health }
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
        Some(client.call(proto::AskRequest { query }).await.ok()?.into_inner().response)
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

    fn timers(&self) -> Timers {
        self.raft_node().timers
    }

    fn raft_node(&self) -> &RaftNode {
        self.inner.raft_node.get().expect("invariant: Raft starts before the store is returned")
    }

    async fn read_at_least(&self, version: u64) -> Result<Arc<Snapshot>, ReadError> {
        let mut snapshots = self.watch();
        let reached = snapshots.wait_for(|snapshot| snapshot.version() >= version);
        if let Ok(Ok(snapshot)) =
            tokio::time::timeout(self.timers().request_timeout(), reached).await
        {
            return Ok(snapshot.clone());
        }
        Err(ReadError::Behind { current: self.snapshot().version(), requested: version })
    }

    /// Describes the unreachable members for an error message.
    fn describe_unreachable(&self) -> String {
        let peers = self.raft_node().membership.unreachable_peers();
        let mut unreachable = Vec::new();
        for (id, address) in self.members() {
            if peers.contains_key(&id) {
                unreachable.push(format!("node {id} ({address})"));
            }
        }
        if !unreachable.is_empty() {
            return format!("unreachable: {}", unreachable.join(", "));
        }

        match self.leader() {
            None => "an election is in progress".to_owned(),
            Some(leader) => format!(
                "node {leader} was elected, but the members respond too slowly (see `higuma \
                 cluster status`)"
            ),
        }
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
