//! A running Raft node: proposals, reads and status.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::future::{self, FutureExt as _};
use futures::stream::{self, StreamExt as _};
use higuma_model::{ClusterId, Outcome};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::WriteOption;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk_monitor::DiskStatus;
use super::election::Elections;
use super::forwarding::{Forwarder, ForwarderHandle};
use super::health::PendingEntry;
use super::heartbeat::Heartbeats;
use super::inflight::InflightLimit;
use super::log_counters::LogCounters;
use super::log_storage::LogReader;
use super::log_writer::FatalSignal;
use super::membership::Membership;
use super::network::Transport;
use super::proposals::{AbandonedBatches, Batch, PendingBatch};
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
    pub(crate) inflight: InflightLimit,
    abandoned: AbandonedBatches,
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

        let (abandoned, release_task) = AbandonedBatches::new(raft.clone());

        let forward_task = forward_task.run().boxed();
        for task in [forward_task, leader_task.boxed(), follower_task.boxed(), release_task.boxed()]
        {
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
            abandoned,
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
        let mut valid = Vec::with_capacity(commands.len());
        let mut rejections = Vec::with_capacity(commands.len());
        for command in commands {
            let rejection = self.check_proposal(&command).err();
            if rejection.is_none() {
                valid.push(command);
            }
            rejections.push(rejection);
        }
        if valid.is_empty() {
            return rejections.into_iter().flatten().collect();
        }

        // Boxed to keep the futures of all callers within the compiler's depth limit.
        let mut proposed = self.append_batch(valid, timeout).boxed().await.into_iter();
        let mut results = Vec::with_capacity(rejections.len());
        for rejection in rejections {
            results.extend(rejection.or_else(|| proposed.next()));
        }
        results
    }

    /// Appends the commands once there is capacity for them, and returns one result for each.
    async fn append_batch(&self, commands: Vec<Bytes>, timeout: Duration) -> Vec<ProposalResult> {
        let deadline = Instant::now() + timeout;
        let count = commands.len();
        let sizes: Vec<usize> = commands.iter().map(Bytes::len).collect();
        let permit = match self.inflight.acquire(&sizes, timeout).await {
            Ok(permit) => permit,
            Err(reason) => return vec![ProposalResult::Busy(reason); count],
        };

        let commands = commands.into_iter().map(Command);
        let responses = match self.raft.client_write_many(commands, WriteOption::default()).await {
            Ok(responses) => responses,
            Err(fatal) => stream::once(future::ready(Err(fatal))).boxed(),
        };
        let batch = Batch { responses, remaining: count, _permit: permit };
        let mut pending = PendingBatch::new(batch, &self.abandoned);

        let mut results = Vec::with_capacity(count);
        for _ in 0..count {
            results.push(pending.next_result(deadline).await);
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

    /// Checks that a command may be proposed now.
    fn check_proposal(&self, command: &Bytes) -> Result<(), ProposalResult> {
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
        Ok(())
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
