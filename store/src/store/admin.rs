//! Admin operations, which any member forwards to the leader.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::{AdminError, Store};
use crate::options::NodeId;
use crate::proto;
use crate::proto::administer_request::{Learner, Operation, Promotion};
use crate::raft::admin::AdminOutcome;
use crate::raft::forwarding::is_connect_error;

/// The result of an operation that succeeded.
struct Completed {
    /// The new leader or the affected node.
    node: NodeId,
    /// The voters after a promotion or removal.
    voters: Option<BTreeSet<NodeId>>,
}

impl Store {
    /// Transfers leadership to `to`, or to the most up-to-date voter, and returns the new leader.
    ///
    /// # Errors
    /// Fails if the node cannot become leader or the outcome is unknown.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, AdminError> {
        let completed = self.administer(Operation::TransferLeader(to.unwrap_or_default())).await?;
        Ok(completed.node)
    }

    /// Adds the node waiting at `address` as a non-voting learner. It may reuse the address of the
    /// member that it replaces.
    ///
    /// # Errors
    /// Fails if the ID or address is in use, or no node is waiting to join at the address.
    pub async fn add_learner(
        &self,
        id: NodeId,
        address: &str,
        replaces: Option<NodeId>,
    ) -> Result<(), AdminError> {
        let (address, replaces) = (address.to_owned(), replaces.unwrap_or_default());
        self.administer(Operation::AddLearner(Learner { id, address, replaces })).await.map(drop)
    }

    /// Promotes a learner that has caught up to voter, and removes `replaces` in the same
    /// membership change. Returns the voters after the change, unless the leader runs an older
    /// release.
    ///
    /// # Errors
    /// Fails if the learner has not caught up or the cluster would lose quorum.
    pub async fn promote(
        &self,
        id: NodeId,
        replaces: Option<NodeId>,
    ) -> Result<Option<BTreeSet<NodeId>>, AdminError> {
        let replaces = replaces.unwrap_or_default();
        let completed = self.administer(Operation::Promote(Promotion { id, replaces })).await?;
        Ok(completed.voters)
    }

    /// Returns the ID of the node that waits to be added at the address of `member`, if there is one.
    pub async fn successor_of(&self, member: NodeId) -> Option<NodeId> {
        let address = self.members().remove(&member)?;
        let mut client = self.raft_node().transport.client(member, &address, None).ok()?;
        let hello = client.hello(proto::HelloRequest { from: self.node() });
        let hello = tokio::time::timeout(self.timers().request_timeout(), hello)
            .await
            .ok()?
            .ok()?
            .into_inner();
        (hello.node != member && !hello.formed).then_some(hello.node)
    }

    /// Permanently removes a member; its ID is never reused. A leader transfers leadership first.
    /// Returns the remaining voters, unless the leader runs an older release.
    ///
    /// # Errors
    /// Fails if the node is not a member or the cluster would lose quorum.
    pub async fn remove(&self, id: NodeId) -> Result<Option<BTreeSet<NodeId>>, AdminError> {
        let completed = self.administer(Operation::Remove(id)).await?;
        Ok(completed.voters)
    }

    /// Transfers leadership, if this node has it, in preparation for shutdown. The node keeps
    /// accepting and forwarding writes.
    pub async fn step_down(&self) {
        match self.raft_node().transfer(None).await {
            AdminOutcome::Done(leader) => tracing::info!(leader, "leadership transferred"),
            AdminOutcome::NotLeader(_) | AdminOutcome::Reconfigured { .. } => {}
            AdminOutcome::Rejected(reason)
            | AdminOutcome::Unavailable(reason)
            | AdminOutcome::Unknown(reason) => {
                tracing::warn!(reason, "failed to transfer leadership");
            }
        }
    }

    async fn administer(&self, operation: Operation) -> Result<Completed, AdminError> {
        let started = Instant::now();
        let mut timeout = self.timers().leader_timeout();
        loop {
            let error = match self.administer_once(operation.clone()).await {
                AdminOutcome::Done(node) => return Ok(Completed { node, voters: None }),
                AdminOutcome::Reconfigured { node, voters } => {
                    return Ok(Completed { node, voters: Some(voters) });
                }
                AdminOutcome::Rejected(reason) => return Err(AdminError::Rejected(reason)),
                AdminOutcome::Unknown(reason) => return Err(AdminError::Unknown(reason)),
                AdminOutcome::Unavailable(reason) => AdminError::Unavailable(reason),
                AdminOutcome::NotLeader(leader) => {
                    if leader.is_some() {
                        // The operation may have started with a leadership transfer, and the new
                        // leader is unavailable until it has committed an entry.
                        timeout = self.timers().request_timeout();
                    }
                    AdminError::NoLeader(self.describe_unreachable())
                }
            };

            if started.elapsed() >= timeout {
                return Err(error);
            }
            self.wait_before_retry(timeout.saturating_sub(started.elapsed())).await;
        }
    }

    async fn administer_once(&self, operation: Operation) -> AdminOutcome {
        use proto::administer_reply::Result as Wire;
        let leader = match self.raft_node().leader() {
            None => return AdminOutcome::NotLeader(None),
            Some(leader) if leader == self.node() => {
                return self.raft_node().execute_admin(operation).await;
            }
            Some(leader) => leader,
        };
        let Some(mut client) = self.raft_node().membership.control_client(leader) else {
            return AdminOutcome::NotLeader(None);
        };
        let request = client.administer(proto::AdministerRequest { operation: Some(operation) });
        // The leader first checks the members, and then commits the change.
        let timeout = self.timers().request_timeout() * 2;
        let reply = match tokio::time::timeout(timeout, request).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                let reason = "is the leader and does not support this operation: upgrade it first";
                return AdminOutcome::Rejected(format!("node {leader} {reason}"));
            }
            Ok(Err(status)) if is_connect_error(&status) => {
                return AdminOutcome::NotLeader(None);
            }
            Ok(Err(status)) => return AdminOutcome::Unknown(status.message().to_owned()),
            Err(_) => return AdminOutcome::Unknown(format!("node {leader} did not respond")),
        };
        match reply.result {
            Some(Wire::Done(node)) if reply.voters.is_empty() => AdminOutcome::Done(node),
            Some(Wire::Done(node)) => {
                AdminOutcome::Reconfigured { node, voters: BTreeSet::from_iter(reply.voters) }
            }
            Some(Wire::Leader(leader)) => {
                AdminOutcome::NotLeader(Some(leader).filter(|leader| *leader != 0))
            }
            Some(Wire::Rejected(reason)) => AdminOutcome::Rejected(reason),
            Some(Wire::Unavailable(reason)) => AdminOutcome::Unavailable(reason),
            Some(Wire::Unknown(reason)) => AdminOutcome::Unknown(reason),
            None => AdminOutcome::Unknown(format!("unrecognized response from node {leader}")),
        }
    }
}
