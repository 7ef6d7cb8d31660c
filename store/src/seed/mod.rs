//! Seeding of a new cluster's data directory, from a backup or from a node that survived quorum
//! loss. Runs offline while holding the directory lock.
//!
//! The directory gets a new cluster ID, one snapshot, and a log purged up to that snapshot. The
//! state records the old cluster as a predecessor, for clients that synced from it
//! ([`Snapshot::predecessors`](higuma_model::Snapshot::predecessors)).

mod restore;
mod survivor;

use std::collections::BTreeMap;

use higuma_model::{ClusterId, Snapshot};
use prost::Message as _;

use crate::host::Directory;
use crate::identity::{DataDir, DataDirError, Identity};
use crate::log::disk::SyncMode;
use crate::log::{self, Batch, Log, Record};
use crate::machine::Machine;
use crate::options::NodeId;
use crate::proto;
use crate::secrets::SecretsKeys;
use crate::snapshot::{SnapshotError, SnapshotPosition, SnapshotScan, State};

pub use restore::{RestoreError, restore};
pub use survivor::{Survivor, SurvivorError, SurvivorSummary};

/// Number of versions that a seeded cluster skips. The old cluster may have acknowledged later
/// versions, and a client's stale `ETag` must not match a version of the new cluster. Covers eleven
/// days at 1,000 writes per second.
pub(crate) const VERSION_GAP: u64 = 1_000_000_000;

/// An error seeding a data directory. Staged files are removed.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Log(#[from] log::OpenError),
    #[error("failed to write the new log: {0}")]
    Commit(String),
    #[error("the new cluster's members must include node {node}, which has the state: {members:?}")]
    NotAMember { node: NodeId, members: Vec<NodeId> },
    #[error(
        "the state must be on the node with the lowest ID, {first}, not on node {node}, \
         because that node bootstraps the cluster. Give the other nodes higher IDs"
    )]
    NotFirst { node: NodeId, first: NodeId },
}

/// The node that holds a new cluster's initial state, and that cluster's members.
struct SeedNode<'a> {
    data_dir: &'a DataDir,
    node: NodeId,
    members: &'a BTreeMap<NodeId, String>,
}

/// The log position from which a new cluster continues.
struct LogEnd {
    last: proto::LogId,
    /// The highest known term, so that no earlier vote is forgotten.
    term: u64,
    /// Offset in `version = base + index`.
    base: u64,
    epoch_term: u64,
}

impl SeedNode<'_> {
    fn validate(&self) -> Result<(), SeedError> {
        let node = self.node;
        if !self.members.contains_key(&node) {
            let members = self.members.keys().copied().collect();
            return Err(SeedError::NotAMember { node, members });
        }
        match self.members.keys().next() {
            Some(&first) if first != node => Err(SeedError::NotFirst { node, first }),
            _ => Ok(()),
        }
    }

    /// Seeds the directory with a successor of the cluster in `state`. Existing contents move to
    /// the subdirectory `archive`.
    fn seed(&self, state: &Snapshot, end: &LogEnd, archive: &str) -> Result<ClusterId, SeedError> {
        self.validate()?;
        let cluster = crate::bootstrap::generate_cluster_id();
        let snapshot = state.to_successor(cluster);
        let compacted = snapshot.version();
        let machine = Machine::from_snapshot(snapshot, end.base + VERSION_GAP, end.epoch_term);
        let machine = machine.with_compacted(compacted);
        let state = State { position: self.position(end), machine };
        match self.write_data_dir(&state, end.term, archive) {
            Ok(()) => Ok(cluster),
            Err(error) => {
                if let Err(error) = self.data_dir.discard_staging() {
                    tracing::error!(%error, "failed to remove staged files");
                }
                Err(error)
            }
        }
    }

    fn position(&self, end: &LogEnd) -> SnapshotPosition {
        let member = |(id, address): (&NodeId, &String)| proto::membership::Member {
            id: *id,
            address: address.clone(),
        };
        let voters = proto::membership::Voters { id: self.members.keys().copied().collect() };
        SnapshotPosition {
            last: end.last,
            membership_at: Some(end.last),
            membership: proto::Membership {
                highest: 0,
                configs: vec![voters],
                members: self.members.iter().map(member).collect(),
            },
        }
    }

    fn write_data_dir(&self, state: &State, term: u64, archive: &str) -> Result<(), SeedError> {
        let identity = Identity { cluster: state.machine.snapshot().cluster(), node: self.node };
        let staging = self.data_dir.create_staging()?;
        let snapshots = Directory::new(staging.snapshots_path()?, SyncMode::Normal);
        // The directory is empty, so there is nothing to decrypt.
        let no_keys = SecretsKeys::default();
        let (snapshots, _) =
            SnapshotScan::read(snapshots, identity.cluster, &no_keys)?.recover(None)?;
        snapshots.write(state)?;
        let options = log::Options { preallocate: false, ..log::Options::default() };
        let disk = Directory::new(staging.log_path()?, SyncMode::Normal);
        let mut log = Log::open(disk, identity, options, false, &mut |_| Ok(()))?;
        let vote = proto::Vote { term, candidate: self.node, committed: false }.encode_to_vec();
        let last = state.position.last;
        let id = last.encode_to_vec();
        let mut batch = Batch::default();
        batch.push(Record::Vote(&vote));
        batch.push(Record::Purge { index: last.index, id: &id });
        log.commit(&batch).map_err(|error| SeedError::Commit(error.to_string()))?;
        drop(log);
        staging.finish_staging(identity, self.members.len() > 1, archive)?;
        drop(staging);
        self.data_dir.install_staged()?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
