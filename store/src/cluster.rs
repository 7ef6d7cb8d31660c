//! Cluster status, as reported by the members.

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_model::{ClusterId, SecretsKeyId, Timestamp};

use crate::latency::micros;
use crate::options::NodeId;
use crate::proto;
use crate::upgrade::SupportedVersions;

/// One member's view of the cluster.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub id: ClusterId,
    /// The reporting node.
    pub node: NodeId,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub members: Vec<Member>,
    /// The leader's view. It is empty if there is no leader or the leader does not respond.
    pub health: ClusterHealth,
}

/// The health of the cluster, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterHealth {
    pub members: BTreeMap<NodeId, MemberHealth>,
    /// How many more voters can fail without stopping writes, or `None` if writes fail now.
    pub failure_tolerance: Option<u32>,
}

/// The health of one member, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberHealth {
    /// The recent round trip of heartbeats. `None` for the leader and for an unreachable member.
    pub round_trip: Option<Duration>,
    /// The duration of the latest log sync, or of the current one if that is already longer.
    pub sync_time: Option<Duration>,
    /// The last log entry that the member has synced.
    pub synced_index: Option<u64>,
    /// The reason why the member cannot help to commit a write.
    pub problem: Option<String>,
    /// The members that respond to the leader, but that this member cannot reach, or not with new
    /// connections or large packets.
    pub unreachable_peers: Vec<NodeId>,
}

impl MemberHealth {
    /// Returns why the member cannot help to commit a write or to elect a leader, if so.
    pub fn describe_problem(&self) -> Option<String> {
        if self.problem.is_some() || self.unreachable_peers.is_empty() {
            return self.problem.clone();
        }
        let peers: Vec<_> = self.unreachable_peers.iter().map(|id| format!("node {id}")).collect();
        Some(format!("it cannot reach {}", peers.join(", ")))
    }
}

impl ClusterHealth {
    /// Estimates the health from the members that respond, for a leader whose release reports none.
    pub(crate) fn from_reachability(members: &[Member]) -> Self {
        let mut voters = 0;
        let mut reachable: u32 = 0;
        for member in members.iter().filter(|member| member.is_voter) {
            voters += 1;
            reachable += u32::from(member.state.is_ok());
        }
        Self { members: BTreeMap::new(), failure_tolerance: reachable.checked_sub(voters / 2 + 1) }
    }
}

impl From<ClusterHealth> for proto::ClusterHealth {
    fn from(health: ClusterHealth) -> Self {
        let mut members = Vec::new();
        for (id, member) in health.members {
            members.push(proto::cluster_health::Member {
                id,
                round_trip_micros: member.round_trip.map(micros),
                sync_micros: member.sync_time.map(micros),
                synced_index: member.synced_index,
                problem: member.problem,
                unreachable_peers: member.unreachable_peers,
            });
        }
        Self { members, failure_tolerance: health.failure_tolerance }
    }
}

impl From<proto::ClusterHealth> for ClusterHealth {
    fn from(wire: proto::ClusterHealth) -> Self {
        let mut members = BTreeMap::new();
        for member in wire.members {
            let health = MemberHealth {
                round_trip: member.round_trip_micros.map(Duration::from_micros),
                sync_time: member.sync_micros.map(Duration::from_micros),
                synced_index: member.synced_index,
                problem: member.problem,
                unreachable_peers: member.unreachable_peers,
            };
            members.insert(member.id, health);
        }
        Self { members, failure_tolerance: wire.failure_tolerance }
    }
}

/// A cluster member and the result of querying its state.
#[derive(Debug, Clone)]
pub struct Member {
    pub id: NodeId,
    /// The member's Raft address.
    pub address: String,
    /// False for a learner, which receives the log but does not vote.
    pub is_voter: bool,
    pub state: Result<MemberState, MemberStateError>,
}

/// The reason a member's state is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberStateError {
    #[error("{0}")]
    Failed(String),
    #[error("the member was just added")]
    JustAdded,
}

/// A member's replication progress and storage status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberState {
    pub term: u64,
    pub last_index: u64,
    pub applied_index: u64,
    pub version: u64,
    pub epoch: u64,
    pub resources: u64,
    /// Hash of the resources at `version`, or `None` if the node reports no hash.
    pub content_hash: Option<u128>,
    /// Index of the last entry in the latest snapshot, or 0 if there is no snapshot.
    pub snapshot_index: u64,
    /// Index of the last purged log entry, or 0 if nothing has been purged.
    pub purged_index: u64,
    /// Available disk space in bytes.
    pub disk_free: u64,
    /// Whether the disk is nearly full.
    pub disk_low: bool,
    /// Store version of the latest snapshot, or 0 if there is no snapshot.
    pub snapshot_version: u64,
    /// Size of the latest snapshot.
    pub snapshot_bytes: u64,
    /// The cluster versions that the member's binary supports.
    pub supported_versions: SupportedVersions,
    /// The configured secrets keys, starting with the one the member would encrypt with.
    pub secrets_keys: Vec<SecretsKeyId>,
    /// Whether the log or a snapshot contains secrets written before the active key took effect.
    pub stale_secrets_in_log: bool,
    pub stale_secrets_in_snapshots: bool,
    /// The time on the member's clock when it responded. Older releases do not report it.
    pub wall_time: Option<Timestamp>,
}

impl MemberState {
    /// Returns whether the member still stores secrets in plaintext or under a previous key.
    pub fn has_stale_secrets(&self) -> bool {
        self.stale_secrets_in_log || self.stale_secrets_in_snapshots
    }
}

/// Members with different content at the same version, which indicates a bug or faulty memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Divergence {
    pub version: u64,
    pub members: Vec<NodeId>,
}

impl From<&proto::StatusReply> for MemberState {
    fn from(status: &proto::StatusReply) -> Self {
        Self {
            term: status.term,
            last_index: status.last_index,
            applied_index: status.applied_index,
            version: status.version,
            epoch: status.epoch,
            resources: status.resources,
            content_hash: status.content.as_ref().try_into().ok().map(u128::from_be_bytes),
            snapshot_index: status.snapshot_index,
            purged_index: status.purged_index,
            disk_free: status.disk_free,
            disk_low: status.disk_low,
            snapshot_version: status.snapshot_version,
            snapshot_bytes: status.snapshot_bytes,
            secrets_keys: status.secrets_keys.iter().copied().map(SecretsKeyId).collect(),
            stale_secrets_in_log: status.former_secrets_in_log,
            stale_secrets_in_snapshots: status.former_secrets_in_snapshots,
            wall_time: status.wall_time.map(Timestamp),
            supported_versions: SupportedVersions::from_wire(
                status.oldest_supported,
                status.newest_supported,
            ),
        }
    }
}

impl Cluster {
    /// Returns the versions at which content hashes differ, with the members at each version.
    pub fn divergences(&self) -> Vec<Divergence> {
        let mut by_version: BTreeMap<u64, Vec<(NodeId, u128)>> = BTreeMap::new();
        for member in &self.members {
            if let Ok(MemberState { version, content_hash: Some(content_hash), .. }) = member.state
            {
                by_version.entry(version).or_default().push((member.id, content_hash));
            }
        }
        let differ = |hashes: &[(NodeId, u128)]| {
            hashes.iter().any(|(_, content_hash)| *content_hash != hashes[0].1)
        };
        by_version
            .into_iter()
            .filter(|(_, hashes)| differ(hashes))
            .map(|(version, hashes)| Divergence {
                version,
                members: hashes.into_iter().map(|(id, _)| id).collect(),
            })
            .collect()
    }

    /// Returns the time that each member reported.
    pub fn wall_times(&self) -> BTreeMap<NodeId, Timestamp> {
        let mut times = BTreeMap::new();
        for member in &self.members {
            if let Ok(MemberState { wall_time: Some(time), .. }) = member.state {
                times.insert(member.id, time);
            }
        }
        times
    }

    /// Returns the highest last log index of any member.
    pub fn last_index(&self) -> u64 {
        let states = self.members.iter().filter_map(|member| member.state.as_ref().ok());
        states.map(|state| state.last_index).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_divergence_only_at_same_version() {
        let member = |id, version, content_hash| Member {
            id,
            address: String::new(),
            is_voter: true,
            state: Ok(MemberState {
                term: 1,
                last_index: 9,
                applied_index: 9,
                version,
                epoch: 1,
                resources: 1,
                content_hash,
                ..MemberState::from(&proto::StatusReply::default())
            }),
        };
        let (address, state) = (String::new(), Err(MemberStateError::JustAdded));
        let unreachable = Member { id: 4, address, is_voter: true, state };
        for (members, expected) in [
            (vec![member(1, 7, Some(5)), member(2, 7, Some(5)), unreachable.clone()], vec![]),
            (vec![member(1, 7, Some(5)), member(2, 8, Some(6))], vec![]),
            (vec![member(1, 7, Some(5)), member(2, 7, None)], vec![]),
            (
                vec![
                    member(1, 7, Some(5)),
                    member(2, 7, Some(5)),
                    member(3, 7, Some(6)),
                    unreachable,
                ],
                vec![Divergence { version: 7, members: vec![1, 2, 3] }],
            ),
        ] {
            let cluster = Cluster {
                id: ClusterId(1),
                node: 1,
                leader: None,
                term: 1,
                members,
                health: ClusterHealth::default(),
            };
            assert_eq!(cluster.divergences(), expected, "{cluster:?}");
        }
    }
}
