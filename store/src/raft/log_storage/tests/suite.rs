//! openraft's conformance suite for log storage and state machines, run on real files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures::Stream;
use openraft::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;
use tokio::sync::watch;

use super::super::LogStorage;
use crate::SecretsKeys;
use crate::history::History;
use crate::host::Directory;
use crate::identity::{DataDir, Identity};
use crate::log::Options;
use crate::log::disk::{DiskFile as _, SyncMode};
use crate::raft::state_machine::{
    AppliedState, SnapshotBuilder, SnapshotData, SnapshotFiles, StateMachine,
};
use crate::raft::types::{Entry, LogId, MembershipConfig, Payload, Peer, Types};
use crate::raft::wire::log_id;
use crate::snapshot::SnapshotScan;
use crate::upgrade::SupportedVersions;
use higuma_model::{ClusterId, Snapshot};

/// A state machine wrapper that simulates the snapshot transfer, because the suite passes another
/// node's file directly.
struct Node {
    machine: StateMachine,
    files: Arc<SnapshotFiles>,
    applied: watch::Receiver<AppliedState>,
}

impl Node {
    fn receive(&self, sent: SnapshotData) -> io::Result<SnapshotData> {
        let SnapshotData::Stored(stored) = sent else { return Ok(sent) };
        let guard = self.files.receive_lock.clone().try_lock_owned().map_err(io::Error::other)?;
        let part = self.files.open_partial(guard, stored.digest, stored.bytes);
        let mut part = part.map_err(io::Error::other)?;
        let mut bytes = vec![0; stored.bytes as usize];
        stored.file.read_at(&mut bytes, 0)?;
        part.append(&bytes)?;
        let received = self.files.verify(part).map_err(io::Error::other)?;
        Ok(SnapshotData::Received(Box::new(received)))
    }
}

/// A builder that also handles a purged log with nothing applied. The suite requires this, although
/// a real store never starts in that state.
enum AnyBuilder {
    Real(Box<SnapshotBuilder>),
    Empty,
}

impl RaftSnapshotBuilder<Types> for AnyBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, SnapshotData>> {
        match self {
            Self::Real(builder) => builder.build_snapshot().await,
            Self::Empty => {
                let (_other, mut other) = node_with_memberships(&[&[1]]).await;
                let built = other.machine.get_snapshot_builder().await.build_snapshot().await?;
                Ok(SnapshotOf::<Types, SnapshotData> {
                    meta: SnapshotMetaOf::<Types>::default(),
                    ..built
                })
            }
        }
    }
}

impl RaftStateMachine<Types> for Node {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = AnyBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        self.machine.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> AnyBuilder {
        match self.machine.applied_state().await {
            Ok((None, _)) => AnyBuilder::Empty,
            _ => AnyBuilder::Real(Box::new(self.machine.get_snapshot_builder().await)),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let received = self.receive(snapshot)?;
        self.machine.install_snapshot(meta, received).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<Types, SnapshotData>>> {
        self.machine.get_current_snapshot().await
    }
}

struct NodeBuilder;

impl StoreBuilder<Types, LogStorage, Node, TempDir> for NodeBuilder {
    async fn build(&self) -> Result<(TempDir, LogStorage, Node), StorageError<Types>> {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::lock(temp.path()).unwrap();
        let identity = Identity { cluster: ClusterId(7), node: 1 };
        let snapshots = Directory::new(data_dir.snapshots_path().unwrap(), SyncMode::Normal);
        let (files, state) =
            SnapshotScan::read(snapshots, identity.cluster, &SecretsKeys::default())
                .unwrap()
                .recover(None)
                .unwrap();
        let files = Arc::new(files);
        let options = Options { segment_bytes: 4096, preallocate: false, ..Options::default() };
        let (storage, _) = LogStorage::open(&data_dir, identity, options).unwrap();
        let empty = Arc::new(Snapshot::new(identity.cluster));
        let (applied_tx, applied) = watch::channel(AppliedState::initial(empty.clone()));
        let outputs = (applied_tx, watch::Sender::new(empty));
        let history = History::new(data_dir.history_path(), identity.cluster);
        let start = (identity.cluster, state);
        let machine = StateMachine::new(
            start,
            outputs,
            files.clone(),
            storage.fatal_signal(),
            (history, SupportedVersions::CURRENT),
        )
        .unwrap();
        Ok((temp, storage, Node { machine, files, applied }))
    }
}

/// Returns a new node that has applied the given membership entries.
async fn node_with_memberships(members: &[&[u64]]) -> (TempDir, Node) {
    let (temp, _, mut node) = NodeBuilder.build().await.unwrap();
    let entries = (1..).zip(members).map(|(index, ids)| {
        let ids: BTreeSet<u64> = ids.iter().copied().collect();
        let peers: BTreeMap<u64, Peer> = ids.iter().map(|id| (*id, Peer::default())).collect();
        let payload = Payload::Membership(MembershipConfig::new(vec![ids], peers).unwrap());
        Ok((Entry { log_id: log_id(1, index), payload }, None))
    });
    node.apply(futures::stream::iter(entries.collect::<Vec<_>>())).await.unwrap();
    (temp, node)
}

/// The sender stands in for an older release that does not track used node IDs.
#[tokio::test(flavor = "multi_thread")]
async fn installing_snapshot_keeps_used_node_ids() {
    let (_old, mut sender) = node_with_memberships(&[&[1, 2], &[1, 2], &[1, 2]]).await;
    let (_new, mut receiver) = node_with_memberships(&[&[1, 2, 4], &[1, 2]]).await;
    sender.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let sent = sender.get_current_snapshot().await.unwrap().unwrap();
    receiver.install_snapshot(&sent.meta, sent.snapshot).await.unwrap();
    assert_eq!(receiver.applied.borrow().removed.highest(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn passes_openraft_suite() {
    Suite::test_all(NodeBuilder).await.unwrap();
}
