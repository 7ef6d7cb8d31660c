//! Routing of proposals and linearizable reads to the leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use higuma_model::Snapshot;
use tokio::time::Instant;

use super::{ReadError, Store};
use crate::options::NodeId;
use crate::proto;
use crate::raft::forwarding::{ForwardResult, status_to_result, while_leading};
use crate::raft::node::ProposalResult;
use crate::raft::read_index::ReadIndexError;

impl Store {
    pub(super) async fn propose(&self, command: Bytes, timeout: Duration) -> ProposalResult {
        match self.raft_node().propose(command.clone(), timeout).await {
            ProposalResult::NotLeader(Some(leader)) => self.forward(leader, command, timeout).await,
            result => result,
        }
    }

    /// Forwards a proposal to the leader, without retrying.
    async fn forward(&self, leader: NodeId, command: Bytes, timeout: Duration) -> ProposalResult {
        // The caller waits as it would for an election, and can report that nothing was changed.
        if self.raft_node().has_lost(leader) {
            return ProposalResult::NotLeader(None);
        }

        // The link to the leader can be as narrow as the leader's links.
        let started = Instant::now();
        let permit = match self.raft_node().inflight.acquire(&[command.len()], timeout).await {
            Ok(permit) => permit,
            Err(reason) => return ProposalResult::Busy(reason),
        };
        let timeout = timeout.saturating_sub(started.elapsed());

        match self.raft_node().forwarder.propose(command.clone(), permit, timeout).await {
            ForwardResult::Completed(result) => result,
            ForwardResult::UnaryOnly => self.forward_unary(leader, command, timeout).await,
        }
    }

    async fn forward_unary(
        &self,
        leader: NodeId,
        command: Bytes,
        timeout: Duration,
    ) -> ProposalResult {
        let Some(mut client) = self.raft_node().membership.client(leader) else {
            return ProposalResult::NotLeader(None);
        };
        let request = client.propose(proto::ProposeRequest { command });
        let request = while_leading(&self.raft_node().raft, leader, request);
        match tokio::time::timeout(timeout, request).await {
            Ok(Ok(Ok(reply))) => reply.into_inner().into(),
            Ok(Ok(Err(status))) => status_to_result(&status),
            Ok(Err(reason)) => ProposalResult::Unknown(reason),
            Err(_) => ProposalResult::Unknown(format!("node {leader} did not respond")),
        }
    }

    pub(super) async fn read_linearizable(&self) -> Result<Arc<Snapshot>, ReadError> {
        let started = Instant::now();
        let timeout = self.timers().leader_timeout();
        loop {
            let remaining = timeout.saturating_sub(started.elapsed());
            let reason = match self.raft_node().read_index(remaining).await {
                Ok(index) => {
                    let remaining =
                        self.timers().request_timeout().saturating_sub(started.elapsed());
                    if self.raft_node().wait_applied(index, remaining).await {
                        return Ok(self.applied_state());
                    }
                    format!("entry {index} has not been applied on this node yet")
                }
                Err(ReadIndexError::NotLeader(None)) => "no leader is known".to_owned(),
                Err(ReadIndexError::NotLeader(Some(leader))) => {
                    format!("node {leader} just became leader")
                }
                Err(ReadIndexError::Unavailable(reason)) => reason,
            };
            self.wait_before_retry(timeout.saturating_sub(started.elapsed())).await;
            if started.elapsed() >= timeout {
                let unreachable = self.describe_unreachable();
                return Err(ReadError::Unavailable(format!("{reason}; {unreachable}")));
            }
        }
    }

    /// Waits until the leader changes or a short delay passes, since the same leader may recover.
    pub(super) async fn wait_before_retry(&self, timeout: Duration) {
        let delay = timeout.min(Duration::from_millis(50));
        let changed = async {
            if self.leader_changed(self.leader()).await.is_err() {
                // This fails immediately once Raft has stopped; wait out the delay to avoid a busy
                // loop.
                std::future::pending::<()>().await;
            }
        };
        // A timeout is expected: the caller retries and enforces its own deadline.
        let _ = tokio::time::timeout(delay, changed).await;
    }
}
