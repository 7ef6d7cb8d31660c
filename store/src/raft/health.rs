//! The health of the members as the leader sees it, from the messages that commit writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::link::Observations;
use super::membership::is_quorum;
use super::network::REMOVED_KEY;
use super::node::RaftNode;
use super::types::{MembershipConfig, NodeId};
use crate::cluster::{ClusterHealth, MemberHealth};
use crate::store::lock;

/// Interval at which every node requests the status of its peers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// An entry that a member has not synced yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingEntry {
    index: u64,
    since: Instant,
}

impl RaftNode {
    /// Probes the peers, which also keeps their connections open. Stops this node if one reports it
    /// as removed, because a removed node receives no requests.
    pub(crate) async fn run_probes(&self) {
        let mut unreachable = BTreeSet::new();
        loop {
            for (id, result) in self.membership.probe_peers().await {
                match result {
                    Ok(_) => {
                        if unreachable.remove(&id) {
                            tracing::info!(node = id, "member is responding again");
                        }
                    }
                    Err(status) if status.metadata().contains_key(REMOVED_KEY) => {
                        tracing::error!(reason = status.message(), "this node must stop");
                        self.fatal.raise(status.message());
                    }
                    // At startup, the peers are expected to be starting too.
                    Err(_) if self.started.elapsed() < self.timers.status_timeout() => {}
                    Err(status) => {
                        if unreachable.insert(id) {
                            let error = status.message();
                            tracing::warn!(node = id, error, "member is not responding");
                        }
                    }
                }
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Notes for each member an entry that it lacks, and keeps it until the member has synced it.
    pub(super) fn track_replication(&self) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let newest = PendingEntry {
            index: metrics.last_log_index.unwrap_or_default(),
            since: Instant::now(),
        };

        let mut pending = lock(&self.pending_entries);
        let previous = std::mem::take(&mut *pending);
        for (id, matched) in metrics.replication.iter().flatten() {
            let matched = matched.map_or(0, |entry| entry.index);
            if matched < newest.index {
                let older = previous.get(id).filter(|entry| matched < entry.index);
                pending.insert(*id, older.copied().unwrap_or(newest));
            }
        }

        for (id, link) in self.membership.links() {
            let mut observed = lock(&link.observed);
            observed.is_replication_blocked =
                pending.get(&id).is_some_and(|entry| self.is_blocked(entry, &observed));
        }
    }

    /// Returns whether an entry is overdue because its connection failed while the peer answered
    /// heartbeats, as with a path MTU black hole. A slow link or disk breaks no connection.
    fn is_blocked(&self, entry: &PendingEntry, observed: &Observations) -> bool {
        let Some(failed) = observed.last_append_failure else {
            return false;
        };

        let was_reachable = observed.reachable_since.is_some_and(|since| since < failed);
        let is_overdue = entry.since.elapsed() > self.timers.leader_timeout();
        was_reachable && is_overdue && entry.since < failed
    }

    pub(super) fn reset_replication_tracking(&self) {
        lock(&self.pending_entries).clear();
        for link in self.membership.links().values() {
            lock(&link.observed).is_replication_blocked = false;
        }
    }

    /// Returns whether this node can serve as the leader. If not, it lets the others replace it.
    pub(super) fn can_lead(&self) -> bool {
        let config = self.raft.server_metrics().borrow_watched().membership_config.clone();
        self.membership.can_lead(config.membership())
    }

    /// Returns whether `leader` neither sends heartbeats nor responds. A node that wins no pre-vote
    /// keeps its last leader, however long that lasts.
    pub(crate) fn has_lost(&self, leader: NodeId) -> bool {
        self.elections.is_campaigning() && self.membership.unreachable_peers().contains_key(&leader)
    }

    /// Returns the health of the cluster, or `None` if this node is not the leader.
    pub(crate) fn health(&self) -> Option<ClusterHealth> {
        if self.leader() != Some(self.node()) {
            return None;
        }

        let low_disks = self.low_disks();
        let local = MemberHealth {
            sync_time: Some(self.log_counters.sync_time()),
            synced_index: self.synced_index(self.node()),
            problem: self.replication_problem(self.node()),
            ..MemberHealth::default()
        };
        let mut members = BTreeMap::from([(self.node(), local)]);

        // A peer that has just returned may not have been probed by the others yet.
        let mut settled = BTreeSet::from([self.node()]);
        for (id, link) in self.membership.links() {
            if let Some(reason) = link.unreachable_reason(self.timers.status_timeout()) {
                let problem = Some(format!("the leader cannot reach it: {reason}"));
                members.insert(id, MemberHealth { problem, ..MemberHealth::default() });
                continue;
            }

            let observed = lock(&link.observed).clone();
            let reachable_for = observed.reachable_since.map(|since| since.elapsed());
            if reachable_for > Some(self.timers.request_timeout()) {
                settled.insert(id);
            }
            let mut unreachable_peers = [observed.unreachable, observed.behind_black_hole].concat();
            unreachable_peers.sort_unstable();
            unreachable_peers.dedup();

            let member = MemberHealth {
                round_trip: observed.round_trip,
                sync_time: observed.sync_time,
                synced_index: self.synced_index(id),
                problem: self.replication_problem(id),
                unreachable_peers,
            };
            members.insert(id, member);
        }

        let behind_black_hole = self.peers_behind_black_hole();
        for (id, member) in &mut members {
            member.unreachable_peers.retain(|peer| settled.contains(id) && settled.contains(peer));
            if behind_black_hole.contains(id) {
                let problem = "new connections or large packets from the leader do not reach it: \
                               check the certificates, the firewall and the path MTU";
                member.problem = Some(problem.to_owned());
            }
            if low_disks.contains(id) {
                member.problem.get_or_insert_with(|| "its disk is nearly full".to_owned());
            }
            // A write waits for the sync in progress, and then for its own.
            if member.sync_time > Some(self.timers.request_timeout() / 2) {
                let problem = "its log syncs are so slow that writes which need it time out";
                member.problem.get_or_insert_with(|| problem.to_owned());
            }
        }

        let config = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let failure_tolerance = failure_tolerance(config.membership(), self.node(), &members);
        Some(ClusterHealth { members, failure_tolerance })
    }

    /// Returns the members whose disks were nearly full when they last reported.
    pub(super) fn low_disks(&self) -> BTreeSet<NodeId> {
        let mut low_disks = BTreeSet::new();
        if self.disk_status.borrow().local.is_low {
            low_disks.insert(self.node());
        }
        for (id, link) in self.membership.links() {
            if lock(&link.observed).is_disk_low {
                low_disks.insert(id);
            }
        }
        low_disks
    }

    /// Returns the last entry that a member has synced, if this node leads and knows it.
    pub(super) fn synced_index(&self, id: NodeId) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?.get(&id)?;
        matched.map(|entry| entry.index)
    }

    /// Describes a member that is too far behind to help commit a write in time.
    pub(super) fn replication_problem(&self, id: NodeId) -> Option<String> {
        let entry = *lock(&self.pending_entries).get(&id)?;
        let delay = entry.since.elapsed();
        if delay < self.timers.leader_timeout() {
            return None;
        }
        Some(format!("it has not synced log entry {} after {} s", entry.index, delay.as_secs()))
    }
}

/// Returns whether one of `nodes` and those that it exchanges requests with are a quorum.
pub(super) fn has_connected_quorum(
    nodes: &BTreeSet<NodeId>,
    reaches: impl Fn(NodeId, NodeId) -> bool,
    is_quorum: impl Fn(&BTreeSet<NodeId>) -> bool,
) -> bool {
    nodes.iter().any(|&candidate| {
        let mut connected = nodes.clone();
        connected.retain(|&peer| reaches(candidate, peer) && reaches(peer, candidate));
        is_quorum(&connected)
    })
}

/// Returns how many more voters can fail, whichever they are, or `None` if there is no quorum now.
pub(super) fn failure_tolerance(
    config: &MembershipConfig,
    leader: NodeId,
    members: &BTreeMap<NodeId, MemberHealth>,
) -> Option<u32> {
    let is_healthy = |id: &NodeId| members.get(id).is_some_and(|member| member.problem.is_none());
    let reaches = |from: NodeId, to: NodeId| {
        members.get(&from).is_some_and(|member| !member.unreachable_peers.contains(&to))
    };
    let can_commit = |survivors: &BTreeSet<NodeId>| {
        if survivors.contains(&leader) {
            return is_quorum(config, survivors);
        }
        has_connected_quorum(survivors, reaches, |nodes| is_quorum(config, nodes))
    };

    // A cluster has at most nine members, so all combinations of failures can be tried.
    let healthy: BTreeSet<NodeId> = config.voter_ids().filter(is_healthy).collect();
    let mut cases = BTreeSet::from([healthy]);
    let mut tolerance = None;
    for failures in 0.. {
        if cases.is_empty() || !cases.iter().all(can_commit) {
            break;
        }
        tolerance = Some(failures);

        for survivors in std::mem::take(&mut cases) {
            for failed in &survivors {
                let mut fewer = survivors.clone();
                fewer.remove(failed);
                cases.insert(fewer);
            }
        }
    }
    tolerance
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(voter_sets: &[&[NodeId]]) -> MembershipConfig {
        let sets = voter_sets.iter().map(|voters| voters.iter().copied().collect());
        MembershipConfig::new_with_defaults(sets.collect(), 1..=5)
    }

    fn members(failed: &[NodeId]) -> BTreeMap<NodeId, MemberHealth> {
        let mut members = BTreeMap::new();
        for id in 1..=5 {
            let problem = failed.contains(&id).then(|| "down".to_owned());
            members.insert(id, MemberHealth { problem, ..MemberHealth::default() });
        }
        members
    }

    #[test]
    fn tolerance_counts_only_healthy_voters() {
        let three = config(&[&[1, 2, 3]]);
        assert_eq!(failure_tolerance(&three, 1, &members(&[4])), Some(1));
        assert_eq!(failure_tolerance(&three, 1, &members(&[3])), Some(0));
        assert_eq!(failure_tolerance(&three, 1, &members(&[2, 3])), None);

        assert_eq!(failure_tolerance(&config(&[&[1]]), 1, &members(&[])), Some(0));
        assert_eq!(failure_tolerance(&config(&[&[1, 2, 3, 4]]), 1, &members(&[])), Some(1));
        assert_eq!(failure_tolerance(&config(&[&[1, 2, 3, 4, 5]]), 1, &members(&[])), Some(2));
    }

    #[test]
    fn tolerance_requires_both_majorities_during_membership_change() {
        let joint = config(&[&[1, 2, 3], &[1, 2, 4]]);
        assert_eq!(failure_tolerance(&joint, 1, &members(&[3])), Some(0));
        assert_eq!(failure_tolerance(&joint, 1, &members(&[2, 3])), None);
    }

    #[test]
    fn followers_that_cannot_reach_each_other_cannot_replace_leader() {
        let mut members = members(&[]);
        members.get_mut(&2).unwrap().unreachable_peers.push(3);
        assert_eq!(failure_tolerance(&config(&[&[1, 2, 3]]), 1, &members), Some(0));
    }
}
