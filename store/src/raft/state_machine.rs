//! openraft's state machine adapter, which applies entries and publishes each new snapshot.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use higuma_model::{ClusterId, Outcome, Snapshot};
use openraft::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::sync::watch;

use super::log_writer::FatalSignal;
use super::removed::RemovedMembers;
use super::types::{Entry, LogId, Payload, Reply, Types};
use super::wire::{self, MalformedMessage};
use crate::history::{Change, History, Mark, apply_command};
use crate::host::{self, Directory};
use crate::machine::Machine;
use crate::snapshot::{ReceivedSnapshot, SnapshotError, SnapshotFile, SnapshotStore, State};
use crate::upgrade::SupportedVersions;

/// Maximum entries applied before the snapshot is published and the writers get their replies.
/// Bounds the added latency to a few hundred microseconds.
const PUBLISH_BATCH_ENTRIES: usize = 64;

/// The published state and the log index up to which it is applied.
#[derive(Debug, Clone)]
pub(crate) struct AppliedState {
    pub(crate) index: u64,
    /// Offset in `version = base + index`.
    pub(crate) base: u64,
    pub(crate) removed: Arc<RemovedMembers>,
    pub(crate) snapshot: Arc<Snapshot>,
}

impl AppliedState {
    pub(crate) fn initial(empty: Arc<Snapshot>) -> Self {
        Self { index: 0, base: 0, removed: Arc::default(), snapshot: empty }
    }
}

/// The snapshot files of this node.
pub(crate) type SnapshotFiles = SnapshotStore<Directory>;

/// The snapshot handle passed through openraft.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// A local snapshot file, ready to be sent.
    Stored(Arc<SnapshotFile<<Directory as crate::log::disk::Disk>::File>>),
    /// A fully received and verified snapshot.
    Received(Box<ReceivedSnapshot<Directory>>),
}

pub(crate) struct StateMachine {
    machine: Machine,
    last: Option<LogId>,
    membership: StoredMembershipOf<Types>,
    removed: Arc<RemovedMembers>,
    applied: watch::Sender<AppliedState>,
    snapshots: watch::Sender<Arc<Snapshot>>,
    files: Arc<SnapshotFiles>,
    fatal: FatalSignal,
    history: History,
    /// Changes to pass to the history at the next publish.
    changes: Vec<(LogId, Change)>,
    supported_versions: SupportedVersions,
    /// Whether to skip every 50th entry. Set only by a mutant.
    skip_entries: bool,
}

impl StateMachine {
    /// Creates a state machine from `state`, or an empty one.
    pub(crate) fn new(
        (cluster, state): (ClusterId, Option<State>),
        (applied, snapshots): (watch::Sender<AppliedState>, watch::Sender<Arc<Snapshot>>),
        files: Arc<SnapshotFiles>,
        fatal: FatalSignal,
        (history, supported_versions): (History, SupportedVersions),
    ) -> Result<Self, MalformedMessage> {
        let (machine, last, membership, highest) = match state {
            Some(State { position, machine }) => {
                let highest = position.membership.highest;
                let meta = wire::snapshot_meta(position)?;
                (machine, meta.last_log_id, meta.last_membership, highest)
            }
            None => {
                let machine = Machine::new(cluster).with_keys(files.keys().clone());
                (machine, None, StoredMembershipOf::<Types>::default(), 0)
            }
        };
        let mut this = Self {
            machine,
            last,
            removed: Arc::new(RemovedMembers::new(highest, membership.membership())),
            membership,
            applied,
            snapshots,
            files,
            fatal,
            history,
            changes: Vec::new(),
            supported_versions,
            skip_entries: false,
        };
        this.publish_installed();
        Ok(this)
    }

    pub(crate) fn with_skip_entries(self, skip_entries: bool) -> Self {
        Self { skip_entries, ..self }
    }

    /// Publishes a state that was loaded from a snapshot rather than built from entries.
    fn publish_installed(&mut self) {
        self.changes.clear();
        if let Some(last) = self.last {
            let mark = Mark { last, version: self.machine.snapshot().version() };
            self.history.reset_to(mark, self.machine.compacted());
        }
        self.publish();
    }

    fn apply_entry(&mut self, entry: Entry) -> io::Result<Reply> {
        let id = entry.log_id;
        let reply = match entry.payload {
            Payload::Blank { nonce } => {
                self.machine.begin_term(id.leader_id.term, id.index, nonce);
                Reply(None)
            }
            Payload::Membership(membership) => {
                Arc::make_mut(&mut self.removed).update(&membership);
                self.membership = StoredMembershipOf::<Types>::new(Some(id), membership);
                Reply(None)
            }
            Payload::Command(_) if self.skip_entries && id.index.is_multiple_of(50) => {
                Reply(Some(Outcome::Applied { version: self.machine.base() + id.index }))
            }
            Payload::Command(command) => {
                let result = apply_command(&mut self.machine, id.index, &command.0);
                let (outcome, change) = result.map_err(|error| {
                    let message = format!("failed to apply entry {}: {error}", id.index);
                    io::Error::new(io::ErrorKind::InvalidData, message)
                })?;
                let supported = self
                    .supported_versions
                    .check_not_newer(self.machine.snapshot().cluster_version());
                supported.map_err(io::Error::other)?;
                self.changes.extend(change.map(|change| (id, change)));
                Reply(Some(outcome))
            }
        };
        self.last = Some(id);
        Ok(reply)
    }

    /// Publishes the state. Called before replying to writers, so they can read their own writes.
    fn publish(&mut self) {
        let snapshot = Arc::new(self.machine.snapshot().clone());
        let index = self.last.map_or(0, |id| id.index);
        let versions = |state: &Snapshot| (state.version(), state.cluster_version());
        let changed = versions(&self.snapshots.borrow()) != versions(&snapshot);
        if changed {
            self.snapshots.send_replace(snapshot.clone());
        }
        if let Some(last) = self.last {
            // After the snapshot, so a watcher notified of a change also finds it in the state.
            let head = Mark { last, version: snapshot.version() };
            self.history.record_applied(self.changes.drain(..), head, self.machine.compacted());
        }
        // Last, because tasks waiting for this index read the snapshot next.
        let base = self.machine.base();
        let removed = self.removed.clone();
        self.applied.send_replace(AppliedState { index, base, removed, snapshot });
    }

    /// Returns a point-in-time copy of the state.
    fn state(&self) -> io::Result<State> {
        let last = self.last.ok_or_else(|| io::Error::other("nothing is applied yet"))?;
        let position = wire::snapshot_position(last, &self.membership, self.removed.highest());
        Ok(State { position, machine: self.machine.clone() })
    }

    /// Reports a fatal error, which stops the process.
    fn fail(&self, error: impl ToString) -> io::Error {
        fatal_error(&self.fatal, error)
    }
}

fn fatal_error(fatal: &FatalSignal, error: impl ToString) -> io::Error {
    let reason = error.to_string();
    tracing::error!(error = %reason, "fatal error; this node must stop");
    fatal.raise(&reason);
    io::Error::other(reason)
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId>, StoredMembershipOf<Types>), io::Error> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut replies = Vec::with_capacity(PUBLISH_BATCH_ENTRIES);
        loop {
            let next = entries.next().await;
            let done = next.is_none();
            if let Some(next) = next {
                let (entry, responder) = next?;
                let reply = self.apply_entry(entry).map_err(|error| self.fail(error))?;
                replies.push((responder, reply));
            }
            if done || replies.len() == PUBLISH_BATCH_ENTRIES {
                self.publish();
                for (responder, reply) in replies.drain(..) {
                    if let Some(responder) = responder {
                        responder.send(reply);
                    }
                }
            }
            if done {
                return Ok(());
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state().ok(),
            files: self.files.clone(),
            fatal: self.fatal.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let files = self.files.clone();
        let task = host::spawn_blocking(move || match snapshot {
            SnapshotData::Received(received) => files.install(*received),
            SnapshotData::Stored(stored) => files.state(&stored),
        });
        let State { machine, position } = join_blocking(task).await.map_err(|e| self.fail(e))?;
        let supported =
            self.supported_versions.check_not_newer(machine.snapshot().cluster_version());
        supported.map_err(|e| self.fail(e))?;
        self.machine = machine;
        let members = meta.last_membership.membership();
        // A snapshot from an older release records only the IDs of current members.
        let highest = position.membership.highest.max(self.removed.highest());
        self.removed = Arc::new(RemovedMembers::new(highest, members));
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.publish_installed();
        tracing::info!(index = ?self.last.map(|id| id.index), "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<Types, SnapshotData>>, io::Error> {
        let Some(stored) = self.files.newest() else { return Ok(None) };
        let meta = wire::snapshot_meta(stored.position.clone()).map_err(io::Error::other)?;
        Ok(Some(SnapshotOf::<Types, SnapshotData> { meta, snapshot: SnapshotData::Stored(stored) }))
    }
}

/// A builder that writes a point-in-time state to a snapshot file.
pub(crate) struct SnapshotBuilder {
    /// `None` if no entry has been applied.
    state: Option<State>,
    files: Arc<SnapshotFiles>,
    fatal: FatalSignal,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<Types, SnapshotData>, io::Error> {
        let Some(state) = self.state.take() else {
            return Err(fatal_error(
                &self.fatal,
                "snapshot requested before any entry was applied",
            ));
        };
        let files = self.files.clone();
        let task = host::spawn_blocking(move || files.write(&state));
        let stored = match join_blocking(task).await {
            Ok(stored) => stored,
            // Not fatal: the store is shutting down, and the log has all the data.
            Err(closed @ SnapshotError::Closed) => return Err(io::Error::other(closed)),
            Err(error) => return Err(fatal_error(&self.fatal, error)),
        };
        tracing::info!(index = stored.position.last.index, bytes = stored.bytes, "snapshot built");
        let meta = wire::snapshot_meta(stored.position.clone()).map_err(io::Error::other)?;
        Ok(SnapshotOf::<Types, SnapshotData> { meta, snapshot: SnapshotData::Stored(stored) })
    }
}

/// Awaits a blocking task and converts a join failure into an error.
pub(crate) async fn join_blocking<T>(
    task: tokio::task::JoinHandle<Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    task.await.unwrap_or_else(|error| Err(SnapshotError::Thread(error.to_string())))
}
