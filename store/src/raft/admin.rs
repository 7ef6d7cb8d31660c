//! Admin operations on the leader. This module handles dispatch and leadership transfer; `reconfig`
//! handles membership changes.

use std::collections::BTreeSet;

use openraft::async_runtime::watch::WatchReceiver as _;

use super::node::{ProposalResult, RaftNode};
use super::types::NodeId;
use crate::proto::administer_request::Operation;
use crate::{codec, proto};

/// The outcome of an admin operation.
#[derive(Debug)]
pub(crate) enum AdminOutcome {
    /// The operation succeeded. Contains the new leader or the affected node.
    Done(NodeId),
    /// A promotion or removal of `node` succeeded, and left these `voters`.
    Reconfigured {
        node: NodeId,
        voters: BTreeSet<NodeId>,
    },
    /// This node is not the leader. Nothing was changed.
    NotLeader(Option<NodeId>),
    /// The operation was rejected. Nothing was changed.
    Rejected(String),
    /// The operation is not possible now, but may be soon. Nothing was changed.
    Unavailable(String),
    Unknown(String),
}

impl RaftNode {
    pub(crate) async fn execute_admin(&self, request: Operation) -> AdminOutcome {
        match request {
            Operation::TransferLeader(to) => self.transfer(Some(to).filter(|to| *to != 0)).await,
            Operation::AddLearner(request) => self.add_learner(request).await,
            Operation::Promote(request) => self.promote(request).await,
            Operation::Remove(id) => self.remove(id).await,
        }
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter, and waits for the new leader.
    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> AdminOutcome {
        let local = self.node();
        let leader = self.leader();
        if leader != Some(local) {
            return AdminOutcome::NotLeader(leader);
        }
        if to == Some(local) {
            return self.transfer_to_self().await;
        }

        let candidates = match self.transfer_candidates(to).await {
            Ok(candidates) => candidates,
            Err(reason) => return AdminOutcome::Rejected(reason),
        };
        let target = match self.first_to_sync(&candidates).await {
            Ok(target) => target,
            Err(outcome) => return outcome,
        };

        tracing::info!(target, "transferring leadership");
        if let Err(error) = self.elections.transfer_leadership(target).await {
            return AdminOutcome::Unknown(error.to_string());
        }
        let timeout = self.timers.leader_timeout();
        match tokio::time::timeout(timeout, self.wait_for_other_leader()).await {
            Ok(Some(leader)) if to.is_none_or(|to| to == leader) => AdminOutcome::Done(leader),
            Ok(Some(leader)) => AdminOutcome::Unavailable(format!(
                "node {leader} was elected instead of node {target}; retry to transfer to \
                 node {target}"
            )),
            Ok(None) => AdminOutcome::Unknown("this node is shutting down".to_owned()),
            Err(_) => AdminOutcome::Unknown(format!(
                "node {target} did not become leader within {} ms",
                timeout.as_millis()
            )),
        }
    }

    /// Commits a test write, because a leader that is partitioned does not learn of its successor.
    async fn transfer_to_self(&self) -> AdminOutcome {
        let command = codec::encode_compact(0).expect("invariant: a number can be encoded");
        let result = self.propose(command, self.timers.leader_timeout()).await;

        let leader = self.leader();
        if leader != Some(self.node()) {
            return AdminOutcome::NotLeader(leader);
        }
        match result {
            ProposalResult::Applied { .. } => AdminOutcome::Done(self.node()),
            _ => AdminOutcome::Unavailable(format!(
                "node {} could not confirm its leadership with a test write",
                self.node()
            )),
        }
    }

    /// Returns the requested target if it is eligible, or else the voters that respond, preferring
    /// those that have enough disk space and can reach this node.
    async fn transfer_candidates(&self, to: Option<NodeId>) -> Result<Vec<NodeId>, String> {
        let members = self.membership.members();
        if let Some(to) = to {
            match members.get(&to) {
                None => return Err(not_a_member(to, members.keys())),
                Some(member) if !member.is_voter => {
                    return Err(format!("node {to} is not a voter yet"));
                }
                Some(_) => {}
            }
        }

        let mut healthy = Vec::new();
        let mut impaired = Vec::new();
        let mut reasons = Vec::new();
        for (id, status) in self.membership.peer_statuses().await {
            let is_voter = members.get(&id).is_some_and(|member| member.is_voter);
            if !is_voter || to.is_some_and(|to| to != id) {
                continue;
            }
            match status {
                Ok(status) if status.disk_low => {
                    impaired.push(id);
                    reasons
                        .push(format!("the disk of node {id} is nearly full: free up space first"));
                }
                Ok(status) if to.is_none() && status.unreachable.contains(&self.node()) => {
                    impaired.push(id);
                }
                Ok(_) => healthy.push(id),
                Err(status) => {
                    reasons.push(format!("node {id} is unreachable ({})", status.message()));
                }
            }
        }

        if !healthy.is_empty() {
            return Ok(healthy);
        }
        if to.is_none() && !impaired.is_empty() {
            return Ok(impaired);
        }
        if reasons.is_empty() {
            return Err("there is no other voter".to_owned());
        }
        Err(reasons.join("; "))
    }

    /// Returns the first candidate to sync a new entry. Writes stop during a transfer, so it must
    /// not wait for a node that is far behind or whose disk hangs.
    async fn first_to_sync(&self, candidates: &[NodeId]) -> Result<NodeId, AdminOutcome> {
        let timeout = self.timers.leader_timeout();
        let command = codec::encode_compact(0).expect("invariant: a number can be encoded");
        let mut metrics = self.raft.metrics();

        let wait = async {
            // A busy leader rejects the entry, but then its latest one is recent too.
            let index = match self.propose(command, timeout).await {
                ProposalResult::Applied { index, .. } => Some(index),
                _ => metrics.borrow_watched().last_log_index,
            };
            loop {
                let leader = self.leader();
                if leader != Some(self.node()) {
                    return Err(AdminOutcome::NotLeader(leader));
                }
                if let Some(id) = candidates.iter().find(|id| self.synced_index(**id) >= index) {
                    return Ok(*id);
                }
                metrics.changed().await.map_err(|_| AdminOutcome::NotLeader(None))?;
            }
        };

        let Ok(result) = tokio::time::timeout(timeout, wait).await else {
            let mut reasons = Vec::new();
            for id in candidates {
                reasons.push(format!("node {id} did not sync a test write"));
            }
            return Err(AdminOutcome::Unavailable(reasons.join("; ")));
        };
        result
    }

    /// Waits until another node is the leader. Returns `None` if Raft has stopped.
    async fn wait_for_other_leader(&self) -> Option<NodeId> {
        let mut metrics = self.raft.server_metrics();
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if let Some(leader) = leader.filter(|leader| *leader != self.node()) {
                return Some(leader);
            }
            metrics.changed().await.ok()?;
        }
    }
}

/// `higuma cluster remove` recognizes this message after a lost response.
pub(super) fn not_a_member<'a>(id: NodeId, members: impl Iterator<Item = &'a NodeId>) -> String {
    let members: Vec<String> = members.map(ToString::to_string).collect();
    format!("node {id} is not a member; members are {}", members.join(", "))
}

impl AdminOutcome {
    /// Describes the outcome for an error message.
    pub(super) fn into_message(self) -> String {
        match self {
            Self::Done(node) | Self::Reconfigured { node, .. } => {
                format!("completed by node {node}")
            }
            Self::NotLeader(_) => "this node is no longer the leader".to_owned(),
            Self::Rejected(reason) | Self::Unavailable(reason) | Self::Unknown(reason) => reason,
        }
    }
}

impl From<AdminOutcome> for proto::AdministerReply {
    fn from(outcome: AdminOutcome) -> Self {
        use proto::administer_reply::Result as Wire;
        let mut new_voters = Vec::new();
        let result = match outcome {
            AdminOutcome::Done(node) => Wire::Done(node),
            AdminOutcome::Reconfigured { node, voters } => {
                new_voters.extend(voters);
                Wire::Done(node)
            }
            AdminOutcome::NotLeader(leader) => Wire::Leader(leader.unwrap_or_default()),
            AdminOutcome::Rejected(reason) => Wire::Rejected(reason),
            AdminOutcome::Unavailable(reason) => Wire::Unavailable(reason),
            AdminOutcome::Unknown(reason) => Wire::Unknown(reason),
        };
        Self { result: Some(result), voters: new_voters }
    }
}
