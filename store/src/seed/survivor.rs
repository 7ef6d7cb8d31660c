//! Creation of a new cluster from a node that survived a permanent loss of quorum.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use higuma_model::{ClusterId, Timestamp};

use super::{LogEnd, SeedError, SeedNode};
use crate::history::apply_command;
use crate::identity::{DataDir, DataDirError, Identity};
use crate::machine::Machine;
use crate::open::{OpenError, Storage, open_storage};
use crate::options::NodeId;
use crate::proto;
use crate::raft::types::{LogId, Payload};
use crate::raft::upgrade;
use crate::secrets::SecretsKeys;
use crate::upgrade::SupportedVersions;

/// An error opening a surviving node's data. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorError {
    #[error("{} contains no node data: specify the data directory of the surviving node", path.display())]
    NoData { path: PathBuf },
    #[error(
        "{} belongs to a zone that syncs from a global control plane, and only a global \
         cluster can be recovered this way. Start the zone's other replicas, or if they are lost, \
         start with empty data directories and run `higuma zone replace`",
        path.display()
    )]
    Zone { path: PathBuf },
    #[error(
        "node {node} is the only member of cluster {cluster}, so it cannot lose quorum. \
         Start it normally"
    )]
    SingleNode { node: NodeId, cluster: ClusterId },
    #[error(
        "an interrupted `force-new` has now been completed: node {node} is the first node \
         of cluster {cluster}. Start it"
    )]
    Resumed { node: NodeId, cluster: ClusterId },
    #[error("node {0} has no log entries and no snapshot: it never participated in its cluster")]
    Empty(NodeId),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("failed to apply entry {index}: {reason}")]
    Entry { index: u64, reason: String },
    #[error("failed to read the log: {0}")]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Seed(#[from] SeedError),
}

impl From<DataDirError> for SurvivorError {
    fn from(error: DataDirError) -> Self {
        Self::Open(error.into())
    }
}

/// A summary of a surviving node's data, for the operator to review.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurvivorSummary {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Addresses of the old cluster's members.
    pub members: BTreeMap<NodeId, String>,
    /// Whether the node was a voter.
    pub is_voter: bool,
    /// Index of the last log entry.
    pub last_index: u64,
    pub last_term: u64,
    /// Index of the last entry that the node knew to be committed.
    pub committed_index: u64,
    /// The version after applying the entire log.
    pub version: u64,
    pub resources: usize,
    /// Time of the latest retained request, according to the node that accepted it.
    pub last_request_at: Option<Timestamp>,
}

/// A surviving node's locked data directory and recovered state.
#[derive(Debug)]
pub struct Survivor {
    data_dir: DataDir,
    machine: Machine,
    last: proto::LogId,
    term: u64,
    summary: SurvivorSummary,
}

impl Survivor {
    /// Reads a stopped node's snapshot and entire log, including entries not known to be committed.
    ///
    /// # Errors
    /// Fails if the node is running, the directory is invalid, or recovery does not apply to it.
    pub async fn open(path: &Path, keys: &SecretsKeys) -> Result<Self, SurvivorError> {
        let no_data = || SurvivorError::NoData { path: path.to_owned() };
        if !path.join("identity").exists() && !path.join("incoming").exists() {
            return Err(no_data());
        }
        let data_dir = DataDir::lock(path)?;
        let resumed = data_dir.install_staged()?;
        data_dir.discard_staging()?;
        let identity = data_dir.owner()?.ok_or_else(no_data)?;
        if resumed {
            let Identity { cluster, node } = identity;
            return Err(SurvivorError::Resumed { node, cluster });
        }
        let survivor = Self::read(data_dir, identity, keys).await?;
        if survivor.machine.snapshot().upstream().is_some() {
            return Err(SurvivorError::Zone { path: path.to_owned() });
        }
        let SurvivorSummary { cluster, node, members, .. } = &survivor.summary;
        if members.len() == 1 && members.contains_key(node) {
            return Err(SurvivorError::SingleNode { node: *node, cluster: *cluster });
        }
        Ok(survivor)
    }

    async fn read(
        data_dir: DataDir,
        identity: Identity,
        keys: &SecretsKeys,
    ) -> Result<Self, SurvivorError> {
        let Identity { cluster, node } = identity;
        let Storage { mut log, writer, state, .. } = open_storage(
            &data_dir,
            identity,
            crate::log::Options::default(),
            crate::log::disk::SyncMode::Normal,
            keys,
        )
        .await?;
        if let Some(version) = upgrade::stored_version(state.as_ref(), &log.reader()) {
            SupportedVersions::CURRENT.check(version).map_err(OpenError::from)?;
        }
        let (mut machine, mut last, mut membership) = match state {
            Some(state) => {
                (state.machine, Some(LogId::from(state.position.last)), state.position.membership)
            }
            None => {
                (Machine::new(cluster).with_keys(keys.clone()), None, proto::Membership::default())
            }
        };
        let mut committed = last;
        let reader = log.reader();
        loop {
            let entries = reader.read_limited(last.map_or(0, |id| id.index + 1), u64::MAX);
            if entries.is_empty() {
                break;
            }
            for entry in entries {
                let index = entry.log_id.index;
                last = Some(entry.log_id);
                match entry.payload {
                    Payload::Blank { nonce } => {
                        machine.begin_term(entry.log_id.leader_id.term, index, nonce);
                    }
                    Payload::Membership(next) => membership = (&next).into(),
                    Payload::Command(command) => {
                        let result = apply_command(&mut machine, index, &command.0);
                        let reason = |e: crate::codec::DecodeError| e.to_string();
                        result.map_err(|e| SurvivorError::Entry { index, reason: reason(e) })?;
                    }
                }
            }
        }
        let (log_committed, vote_term) = log.committed_and_term().await?;
        committed = committed.max(log_committed);
        drop((log, reader));
        let joined = tokio::task::spawn_blocking(move || writer.join()).await;
        joined.map_err(std::io::Error::other)?;
        let last = proto::LogId::from(last.ok_or(SurvivorError::Empty(node))?);
        let voters = membership.configs.iter().any(|voters| voters.id.contains(&node));
        let members = membership.members.into_iter().map(|m| (m.id, m.address)).collect();
        let snapshot = machine.snapshot();
        let summary = SurvivorSummary {
            cluster,
            node,
            members,
            is_voter: voters,
            last_index: last.index,
            last_term: last.term,
            committed_index: committed.map_or(0, |id| id.index),
            version: snapshot.version(),
            resources: snapshot.len(),
            last_request_at: snapshot.results().map(|(id, _)| id.at).max(),
        };
        Ok(Self { data_dir, machine, last, term: vote_term.max(last.term), summary })
    }

    pub fn summary(&self) -> &SurvivorSummary {
        &self.summary
    }

    /// Returns the name of the subdirectory that the old contents are moved to.
    pub fn archive_name(&self) -> String {
        format!("before-{}", self.summary.cluster)
    }

    /// Seeds the directory with a new cluster of `members`, in which this node has the lowest ID.
    ///
    /// # Errors
    /// Fails on a write error. The directory is then unchanged, unless a rename failed midway. In
    /// that case the node refuses to start until the command is run again.
    pub fn force_new(&self, members: &BTreeMap<NodeId, String>) -> Result<ClusterId, SeedError> {
        let end = LogEnd {
            last: self.last,
            term: self.term,
            base: self.machine.base(),
            epoch_term: self.machine.epoch_term(),
        };
        let seed_node = SeedNode { data_dir: &self.data_dir, node: self.summary.node, members };
        seed_node.seed(self.machine.snapshot(), &end, &self.archive_name())
    }
}
