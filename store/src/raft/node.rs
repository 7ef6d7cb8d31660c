//! A running Raft node: proposals, reads and status.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::{self, FutureExt as _};
use futures::stream::{self, Stream, StreamExt as _};
use higuma_model::{ClusterId, Outcome};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::WriteResult;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk_monitor::DiskStatus;
use super::election::Elections;
use super::forwarding::{Forwarder, ForwarderHandle};
use super::health::PendingEntry;
use super::heartbeat::Heartbeats;
use super::inflight::{InflightLimit, InflightPermit};
use super::log_counters::LogCounters;
use super::log_storage::LogReader;
use super::log_writer::FatalSignal;
use super::membership::Membership;
use super::network::Transport;
use super::read_index::{self, ReadBatcher, ReadIndexError, ReadIndexResult};
use super::state_machine::{AppliedState, SnapshotFiles, StateMachine};
use super::types::{Command, NodeId, Types};
use crate::history::History;
use crate::latency::micros;
use crate::options::{Mutant, Timers};
use crate::upgrade::SupportedVersions;
use crate::{codec, proto};

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The result of a proposal.
#[derive(Debug, Clone)]
pub(crate) enum ProposalResult {
    Applied {
        index: u64,
        outcome: Outcome,
    },
    /// This node is not the leader. Nothing was proposed.
    NotLeader(Option<NodeId>),
    /// The leader cannot accept the write now. Nothing was proposed.
    Busy(String),
    /// The write was proposed and may or may not commit.
    Unknown(String),
}

/// Returns the result of the next entry in a batch. Responses are matched by order, so after one
/// times out, all remaining results are unknown too.
async fn next_result(
    responses: &mut Option<impl Stream<Item = Result<WriteResult<Types>, Fatal<Types>>> + Unpin>,
    deadline: Instant,
) -> ProposalResult {
    let Some(results) = responses else {
        return ProposalResult::Unknown(
            "the outcome of an earlier write in the batch is unknown".to_owned(),
        );
    };
    let reason = match tokio::time::timeout_at(deadline, results.next()).await {
        Ok(Some(Ok(result))) => return to_proposal_result(result),
        Ok(Some(Err(fatal))) => fatal.to_string(),
        Ok(None) => "Raft stopped".to_owned(),
        Err(_) => "timed out waiting for commit".to_owned(),
    };
    *responses = None;
    ProposalResult::Unknown(reason)
}

fn to_proposal_result(write: WriteResult<Types>) -> ProposalResult {
    match write {
        Ok(write) => match write.response.0 {
            Some(outcome) => ProposalResult::Applied { index: write.log_id.index, outcome },
            None => ProposalResult::Unknown("the entry contains no command".to_owned()),
        },
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            ProposalResult::NotLeader(forward.leader_id)
        }
        Err(error) => ProposalResult::Unknown(error.to_string()),
    }
}

pub(crate) struct RaftNode {
    pub(crate) raft: Raft,
    /// Reports errors that must stop this node.
    pub(super) fatal: FatalSignal,
    pub(crate) cluster: ClusterId,
    pub(crate) applied: watch::Receiver<AppliedState>,
    pub(crate) timers: Timers,
    pub(super) started: Instant,
    pub(super) log: LogReader,
    pub(super) log_counters: Arc<LogCounters>,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(crate) elections: Arc<Elections>,
    /// On the leader, the oldest known entry that each member has not synced.
    pub(super) pending_entries: std::sync::Mutex<BTreeMap<NodeId, PendingEntry>>,
    pub(crate) files: Arc<SnapshotFiles>,
    pub(crate) membership: Membership,
    pub(crate) forwarder: ForwarderHandle,
    /// Used to connect to nodes that are not members yet.
    pub(crate) transport: Transport,
    /// Serves backfill requests from peers.
    pub(crate) history: History,
    /// The cluster versions supported by this binary, or by the release it emulates.
    pub(crate) supported_versions: SupportedVersions,
    /// Serializes membership changes and cluster version upgrades, since each depends on state
    /// that the others change.
    pub(super) reconfig_lock: Mutex<()>,
    /// The latest disk space status.
    pub(super) disk_status: watch::Receiver<DiskStatus>,
    inflight: InflightLimit,
    /// Read batchers for when this node is the leader and when it is a follower.
    leader_reads: ReadBatcher,
    follower_reads: ReadBatcher,
    /// The control plane's handler for peer queries.
    pub(crate) query_handler: OnceLock<QueryHandler>,
    pub(crate) call_handler: OnceLock<CallHandler>,
    /// A deliberate defect to inject. `None` outside mutation tests.
    pub(crate) mutant: Option<Mutant>,
}

/// A handler for queries about control plane state that is not replicated.
pub(crate) type QueryHandler = Box<dyn Fn(&[u8]) -> Bytes + Send + Sync>;
/// Like [`QueryHandler`], but it may wait.
pub(crate) type CallHandler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// The components from which a [`RaftNode`] is assembled.
pub(crate) struct NodeParts {
    pub(crate) raft: Raft,
    pub(crate) cluster: ClusterId,
    pub(crate) timers: Timers,
    pub(crate) supported_versions: SupportedVersions,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) fatal: FatalSignal,
    pub(crate) applied: watch::Receiver<AppliedState>,
    pub(crate) disk_status: watch::Receiver<DiskStatus>,
    pub(crate) log: LogReader,
    pub(crate) log_counters: Arc<LogCounters>,
    pub(crate) files: Arc<SnapshotFiles>,
    pub(crate) history: History,
    pub(crate) membership: Membership,
    pub(crate) elections: Arc<Elections>,
    pub(crate) transport: Transport,
}

impl RaftNode {
    /// Creates the node and spawns its background tasks, which run until `stop` is cancelled.
    pub(crate) fn new(parts: NodeParts, stop: &CancellationToken, tasks: &mut JoinSet<()>) -> Self {
        let NodeParts { raft, membership, timers, .. } = parts;
        let (forwarder, forward_task) = Forwarder::new(raft.clone(), membership.clone());
        let heartbeats = Arc::new(Heartbeats::new(raft.clone(), membership.clone(), timers));

        let (leader_reads, leader_task) = ReadBatcher::new({
            let heartbeats = heartbeats.clone();
            move || {
                let heartbeats = heartbeats.clone();
                async move { heartbeats.confirm_leadership().await }
            }
        });
        let (follower_reads, follower_task) = ReadBatcher::new({
            let raft = raft.clone();
            let membership = membership.clone();
            let timeout = timers.request_timeout();
            move || read_index::fetch_from_leader(raft.clone(), membership.clone(), timeout)
        });

        for task in [forward_task.run().boxed(), leader_task.boxed(), follower_task.boxed()] {
            let task = stop.clone().run_until_cancelled_owned(task);
            tasks.spawn(task.map(Option::unwrap_or_default));
        }
        Self {
            raft,
            fatal: parts.fatal,
            cluster: parts.cluster,
            applied: parts.applied,
            timers,
            started: Instant::now(),
            log: parts.log,
            log_counters: parts.log_counters,
            heartbeats,
            elections: parts.elections,
            pending_entries: std::sync::Mutex::default(),
            files: parts.files,
            membership,
            forwarder,
            transport: parts.transport,
            history: parts.history,
            supported_versions: parts.supported_versions,
            reconfig_lock: Mutex::new(()),
            leader_reads,
            follower_reads,
            disk_status: parts.disk_status,
            inflight: InflightLimit::new(),
            query_handler: OnceLock::new(),
            call_handler: OnceLock::new(),
            mutant: parts.mutant,
        }
    }

    /// Runs heartbeats, elections and probes until `stop` is cancelled. A panic is fatal, because
    /// the node could no longer lead or notice that its leader has failed.
    pub(crate) async fn run_timers(node: Arc<OnceLock<Self>>, stop: CancellationToken) {
        let Some(node) = node.get() else { return };
        let probes = future::join(node.run_probes(), node.run_connection_probes());
        let timers = future::join3(node.run_heartbeats(), node.elections.run(), probes);
        let timers = std::panic::AssertUnwindSafe(timers).catch_unwind();
        if stop.run_until_cancelled(timers).await.is_some() {
            node.fatal.raise("Raft's timers have stopped; restart this node");
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        *self.raft.node_id()
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    /// Returns whether the log has been initialized.
    pub(crate) async fn is_initialized(&self) -> Result<bool, Fatal<Types>> {
        self.raft.is_initialized().await
    }

    /// Proposes a command as the leader and waits up to `timeout` for it to be applied locally.
    pub(crate) async fn propose(&self, command: Bytes, timeout: Duration) -> ProposalResult {
        let result = self.propose_many(vec![command], timeout).await.pop();
        result.expect("invariant: one result per command")
    }

    /// Proposes each command as its own entry and waits up to `timeout` for them to be applied
    /// locally. Returns one result per command, in order.
    pub(crate) async fn propose_many(
        &self,
        commands: Vec<Bytes>,
        timeout: Duration,
    ) -> Vec<ProposalResult> {
        let deadline = Instant::now() + timeout;
        let (mut proposals, mut permits) = (Vec::new(), Vec::new());
        let mut rejections = Vec::with_capacity(commands.len());
        for command in commands {
            rejections.push(match self.admit(&command) {
                Ok(permit) => {
                    permits.push(permit);
                    proposals.push(Command(command));
                    None
                }
                Err(rejection) => Some(rejection),
            });
        }
        if proposals.is_empty() {
            return rejections.into_iter().flatten().collect();
        }
        let responses = self.raft.client_write_many(proposals).await;
        let stopped = |fatal| stream::once(future::ready(Err(fatal))).boxed();
        let mut responses = Some(responses.unwrap_or_else(stopped));
        let mut results = Vec::with_capacity(rejections.len());
        for rejection in rejections {
            results.push(match rejection {
                Some(rejection) => rejection,
                None => next_result(&mut responses, deadline).await,
            });
        }
        if Mutant::active(self.mutant) == Some(Mutant::WaitForAll) {
            self.wait_for_all(&results, deadline).await;
        }
        results
    }

    /// Waits until every member has the proposed entries. Used only by a mutant.
    async fn wait_for_all(&self, results: &[ProposalResult], deadline: Instant) {
        let indexes = results.iter().filter_map(|result| match result {
            ProposalResult::Applied { index, .. } => Some(*index),
            _ => None,
        });
        let highest = indexes.max().unwrap_or_default();
        let remaining = deadline.saturating_duration_since(Instant::now());
        let wait = self.raft.wait(Some(remaining));
        let replicated = wait.metrics(
            |metrics| {
                let mut members = metrics.replication.iter().flatten();
                members.all(|(_, matched)| matched.as_ref().is_some_and(|id| id.index >= highest))
            },
            "replicated to all members",
        );
        drop(replicated.await);
    }

    /// Checks that a command may be proposed now and reserves in-flight capacity for it.
    fn admit(&self, command: &Bytes) -> Result<InflightPermit<'_>, ProposalResult> {
        let leader = self.leader();
        if leader != Some(self.node()) {
            return Err(ProposalResult::NotLeader(leader));
        }
        // The caller waits as it would for an election, and can report that nothing was changed.
        if !self.can_lead() {
            return Err(ProposalResult::NotLeader(None));
        }
        // An undecodable entry would permanently stop every member.
        codec::verify_frame(command).map_err(|error| {
            ProposalResult::Busy(format!("the command was corrupted in transit: {error}"))
        })?;
        let rejection = self.disk_status.borrow().rejection.clone();
        if let Some(reason) = rejection.filter(|_| !codec::is_allowed_on_low_disk(command)) {
            return Err(ProposalResult::Busy(reason.to_string()));
        }
        self.inflight.try_acquire(command.len()).map_err(ProposalResult::Busy)
    }

    /// Obtains the index for a linearizable read from the current leader.
    pub(crate) async fn read_index(&self, timeout: Duration) -> ReadIndexResult {
        match self.leader() {
            Some(leader) if leader == self.node() => self.leader_reads.read_index(timeout).await,
            Some(_) => self.follower_reads.read_index(timeout).await,
            None => Err(ReadIndexError::NotLeader(None)),
        }
    }

    /// Returns a read index if this node is the leader.
    pub(crate) async fn confirm_leadership(&self, timeout: Duration) -> ReadIndexResult {
        self.leader_reads.read_index(timeout).await
    }

    /// Waits until `index` is applied locally. Returns false on timeout.
    pub(crate) async fn wait_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| applied.index >= index);
        matches!(tokio::time::timeout(timeout, reached).await, Ok(Ok(_)))
    }

    pub(crate) fn status(&self) -> proto::StatusReply {
        let health = self.health().map(Into::into);
        let unreachable = self.membership.unreachable_peers().into_keys().collect();
        let behind_black_hole = self.peers_behind_black_hole().into_iter().collect();
        let unconfirmed = self.membership.unconfirmed_peers();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = self.applied.borrow();
        let snapshot = &applied.snapshot;
        let space = self.disk_status.borrow().local;
        let newest = self.files.newest();
        let purged_index = metrics.purged.map_or(0, |id| id.index);
        // Version from which all secrets use the active key (`u64::MAX` during re-encryption).
        let since = snapshot.encryption().map(|encryption| encryption.since.unwrap_or(u64::MAX));
        let is_stale = |index: u64| since.is_some_and(|since| applied.base + index < since);
        proto::StatusReply {
            node: self.node(),
            term: metrics.current_term,
            leader: metrics.current_leader.unwrap_or_default(),
            last_index: metrics.last_log_index.unwrap_or_default(),
            applied_index: applied.index,
            version: snapshot.version(),
            epoch: snapshot.epochs().next_back().map_or(0, |epoch| epoch.nonce),
            resources: snapshot.len() as u64,
            content: Bytes::copy_from_slice(&snapshot.content_hash().to_be_bytes()),
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            purged_index,
            disk_free: space.free,
            disk_low: space.is_low,
            newest_supported: self.supported_versions.newest.0,
            oldest_supported: self.supported_versions.oldest_wire(),
            snapshot_version: newest
                .as_ref()
                .map_or(0, |newest| applied.base + newest.position.last.index),
            snapshot_bytes: newest.map_or(0, |newest| newest.bytes),
            secrets_keys: self.files.keys().ids().map(|key| key.0).collect(),
            former_secrets_in_log: is_stale(purged_index + 1),
            former_secrets_in_snapshots: self.files.oldest_index().is_some_and(is_stale),
            sync_micros: micros(self.log_counters.sync_time()),
            unreachable,
            health,
            behind_black_hole,
            unconfirmed,
            wall_time: Some(crate::host::wall_time().0),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use openraft::raft::WriteResponse;

    use super::*;
    use crate::raft::types::Reply;
    use crate::raft::wire::log_id;

    /// Otherwise a late response would be attributed to the next write.
    #[tokio::test]
    async fn results_after_timeout_are_unknown() {
        let (mut raft, results) = mpsc::channel(2);
        let mut responses = Some(results);
        let soon = Instant::now() + Duration::from_millis(5);
        assert!(matches!(next_result(&mut responses, soon).await, ProposalResult::Unknown(_)));
        let response = Reply(Some(Outcome::Applied { version: 1 }));
        let _ = raft.try_send(Ok(Ok(WriteResponse { log_id: log_id(1, 1), response })));
        let later = Instant::now() + Duration::from_secs(60);
        assert!(matches!(next_result(&mut responses, later).await, ProposalResult::Unknown(_)));
    }
}
