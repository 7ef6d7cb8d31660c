//! Tests the links between all members on request.
//!
//! The leader's view of a link is a few seconds old, and knows nothing of a member that has just
//! started. A command that confirms the cluster's health, or relies on it, tests the links instead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tonic::Code;

use super::health::{failure_tolerance, has_connected_quorum};
use super::link::with_timeout;
use super::node::RaftNode;
use super::types::{MembershipConfig, NodeId};
use crate::cluster::{Cluster, ClusterHealth};
use crate::proto;

/// The result of testing the links between some members.
#[derive(Debug, Clone)]
pub(crate) struct LinkProbes {
    config: Arc<MembershipConfig>,
    /// The peers that each member has reached. A member that did not report has no entry.
    reached: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl LinkProbes {
    /// Returns whether a large request on a new connection got from one member to the other.
    pub(super) fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        from == to || self.reached.get(&from).is_some_and(|peers| peers.contains(&to))
    }

    /// Returns whether one of `voters` and those that it exchanges requests with are a majority.
    pub(super) fn can_elect_leader(&self, voters: &BTreeSet<NodeId>) -> bool {
        let is_majority = |nodes: &BTreeSet<NodeId>| nodes.len() > voters.len() / 2;
        has_connected_quorum(voters, |from, to| self.reaches(from, to), is_majority)
    }

    /// Returns whether a member that responded could not reach another one.
    pub(crate) fn has_broken_link(&self) -> bool {
        let members = || self.reached.keys().copied();
        members().any(|from| members().any(|to| !self.reaches(from, to)))
    }

    /// Corrects the health of `cluster`, so that only the confirmed links between voters count.
    pub(crate) fn apply_to(&self, cluster: &mut Cluster) {
        let Some(leader) = cluster.leader else { return };

        let mut voters = BTreeSet::new();
        for member in cluster.members.iter().filter(|member| member.is_voter) {
            voters.insert(member.id);
        }
        self.apply_to_health(&mut cluster.health, leader, &voters);
    }

    fn apply_to_health(
        &self,
        health: &mut ClusterHealth,
        leader: NodeId,
        voters: &BTreeSet<NodeId>,
    ) {
        // A leader of an older release reports no members.
        if health.members.is_empty() {
            return;
        }

        let mut healthy = BTreeSet::new();
        for (id, member) in &mut health.members {
            if !voters.contains(id) || member.problem.is_some() {
                continue;
            }
            if self.reached.contains_key(id) {
                healthy.insert(*id);
            } else {
                let problem = "it did not respond to a test of its connections";
                member.problem = Some(problem.to_owned());
            }
        }

        for (id, member) in health.members.iter_mut().filter(|(id, _)| healthy.contains(id)) {
            let unreached = healthy.iter().filter(|peer| !self.reaches(*id, **peer));
            member.unreachable_peers.extend(unreached);
            member.unreachable_peers.sort_unstable();
            member.unreachable_peers.dedup();
        }

        let confirmed = failure_tolerance(&self.config, leader, &health.members);
        health.failure_tolerance = health.failure_tolerance.min(confirmed);
    }
}

impl RaftNode {
    /// Tests the links between the members that respond to this node.
    pub(crate) async fn probe_all_links(&self) -> LinkProbes {
        let mut nodes = BTreeSet::from([self.node()]);
        for (id, status) in self.membership.peer_statuses().await {
            if status.is_ok() {
                nodes.insert(id);
            }
        }
        self.probe_links_between(&nodes).await
    }

    /// Has each of `nodes` send a connection probe to each of the others.
    pub(super) async fn probe_links_between(&self, nodes: &BTreeSet<NodeId>) -> LinkProbes {
        let requests =
            nodes.iter().map(async |id| Some((*id, self.request_probes(*id, nodes).await?)));
        let reached = join_all(requests).await.into_iter().flatten().collect();

        let stored = self.raft.server_metrics().borrow_watched().membership_config.clone();
        LinkProbes { config: Arc::new(stored.membership().clone()), reached }
    }

    /// Returns the `peers` that a member reaches, or `None` if it does not report.
    async fn request_probes(
        &self,
        member: NodeId,
        peers: &BTreeSet<NodeId>,
    ) -> Option<BTreeSet<NodeId>> {
        if member == self.node() {
            return Some(self.probe_connections(peers).await);
        }

        let mut client = self.membership.control_client(member)?;
        let request = proto::ProbePeersRequest { peers: peers.iter().copied().collect() };
        let timeout = self.timers.request_timeout() + self.timers.status_timeout() / 2;
        match with_timeout(timeout, client.probe_peers(request)).await {
            Ok(reply) => Some(reply.reached.into_iter().collect()),
            // Only the other members' probes cover the links of an older release.
            Err(status) if status.code() == Code::Unimplemented => Some(peers.clone()),
            Err(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::MemberHealth;

    /// Returns the health of three voters that the leader, node 1, considers healthy.
    fn corrected_health(reached: BTreeMap<NodeId, BTreeSet<NodeId>>) -> ClusterHealth {
        let voters = BTreeSet::from([1, 2, 3]);
        let config = MembershipConfig::new_with_defaults(vec![voters.clone()], 1..=4);
        let members = (1..=4).map(|id| (id, MemberHealth::default())).collect();
        let mut health = ClusterHealth { members, failure_tolerance: Some(1) };

        LinkProbes { config: Arc::new(config), reached }.apply_to_health(&mut health, 1, &voters);
        health
    }

    #[test]
    fn only_confirmed_links_between_voters_count() {
        let mut reached: BTreeMap<_, _> = (1..=3).map(|id| (id, [1, 2, 3].into())).collect();
        assert_eq!(corrected_health(reached.clone()).failure_tolerance, Some(1));

        reached.insert(3, BTreeSet::from([1]));
        let health = corrected_health(reached.clone());
        assert_eq!(health.failure_tolerance, Some(0));
        assert_eq!(health.members[&3].unreachable_peers, [2]);

        reached.remove(&3);
        let health = corrected_health(reached);
        assert_eq!(health.failure_tolerance, Some(0));
        assert!(health.members[&3].problem.is_some(), "{health:?}");
        assert_eq!(health.members[&2], MemberHealth::default());
    }
}
