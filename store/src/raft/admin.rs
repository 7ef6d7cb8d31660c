//! Admin operations on the leader. This module handles dispatch and leadership transfer; `reconfig`
//! handles membership changes.

use openraft::async_runtime::watch::WatchReceiver as _;

use super::node::RaftNode;
use super::types::NodeId;
use crate::proto;
use crate::proto::administer_request::Operation;

/// Maximum replication lag, in entries, for promotion or transfer. A transfer target has about one
/// election timeout to catch up.
pub(crate) const MAX_LAG: u64 = 1000;

/// The outcome of an admin operation.
#[derive(Debug)]
pub(crate) enum AdminOutcome {
    /// The operation succeeded. Contains the new leader or the affected node.
    Done(NodeId),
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
            return AdminOutcome::Done(local);
        }
        let target = match self.pick_transfer_target(to).await {
            Ok(target) => target,
            Err(reason) => return AdminOutcome::Rejected(reason),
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

    /// Validates the requested target, or picks the most up-to-date voter, preferring those with
    /// enough disk space.
    async fn pick_transfer_target(&self, to: Option<NodeId>) -> Result<NodeId, String> {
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
        let last = self.raft.metrics().borrow_watched().last_log_index.unwrap_or_default();
        let (mut best, mut ineligible) = (None, Vec::new());
        for (id, status) in self.membership.peer_statuses().await {
            if !members.get(&id).is_some_and(|member| member.is_voter) {
                continue;
            }
            match status {
                Err(status) => {
                    ineligible
                        .push((id, format!("node {id} is unreachable ({})", status.message())));
                }
                Ok(status) => {
                    best = best.max(Some((!status.disk_low, status.last_index, id)));
                    ineligible.extend(ineligible_reason(&status, last).map(|reason| (id, reason)));
                }
            }
        }
        match (to, best) {
            (Some(to), _) => match ineligible.into_iter().find(|(id, _)| *id == to) {
                None => Ok(to),
                Some((_, reason)) => Err(reason),
            },
            (None, Some((_, _, target))) => Ok(target),
            (None, None) if ineligible.is_empty() => Err("there is no other voter".to_owned()),
            (None, None) => {
                Err(ineligible.into_iter().map(|(_, reason)| reason).collect::<Vec<_>>().join("; "))
            }
        }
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

/// Returns the reason a reachable node should not become leader, if any.
fn ineligible_reason(status: &proto::StatusReply, last: u64) -> Option<String> {
    let (id, lag) = (status.node, last.saturating_sub(status.last_index));
    if status.disk_low {
        return Some(format!("the disk of node {id} is nearly full: free up space first"));
    }
    (lag > MAX_LAG).then(|| format!("node {id} is {lag} entries behind: wait for it to catch up"))
}

pub(super) fn not_a_member<'a>(id: NodeId, members: impl Iterator<Item = &'a NodeId>) -> String {
    let members: Vec<String> = members.map(ToString::to_string).collect();
    format!("node {id} is not a member; members are {}", members.join(", "))
}

impl AdminOutcome {
    /// Describes the outcome for an error message.
    pub(super) fn into_message(self) -> String {
        match self {
            Self::Done(node) => format!("completed by node {node}"),
            Self::NotLeader(_) => "this node is no longer the leader".to_owned(),
            Self::Rejected(reason) | Self::Unavailable(reason) | Self::Unknown(reason) => reason,
        }
    }
}

impl From<AdminOutcome> for proto::AdministerReply {
    fn from(outcome: AdminOutcome) -> Self {
        use proto::administer_reply::Result as Wire;
        let result = match outcome {
            AdminOutcome::Done(node) => Wire::Done(node),
            AdminOutcome::NotLeader(leader) => Wire::Leader(leader.unwrap_or_default()),
            AdminOutcome::Rejected(reason) => Wire::Rejected(reason),
            AdminOutcome::Unavailable(reason) => Wire::Unavailable(reason),
            AdminOutcome::Unknown(reason) => Wire::Unknown(reason),
        };
        Self { result: Some(result) }
    }
}
