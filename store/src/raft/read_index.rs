//! Batched ReadIndex requests for linearizable reads. A quorum check costs the same for any number
//! of readers, so each round serves all readers that arrived before it started.

use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::sync::{mpsc, oneshot};

use super::forwarding::while_leading;
use super::membership::Membership;
use super::node::Raft;
use super::types::NodeId;
use crate::proto;

/// Capacity of the queue for the next round. Further readers wait for space.
const MAX_QUEUED_READS: usize = 1024;

/// Timeout for confirming leadership with a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The confirmation timeout plus a round trip to the leader.
const RPC_TIMEOUT: Duration = Duration::from_millis(1250);

/// An error obtaining a read index.
#[derive(Debug, Clone)]
pub(crate) enum ReadIndexError {
    NotLeader(Option<NodeId>),
    Unavailable(String),
}

/// The index that a linearizable read waits for.
pub(crate) type ReadIndexResult = Result<u64, ReadIndexError>;

/// A handle for requesting a read index. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadBatcher(mpsc::Sender<oneshot::Sender<ReadIndexResult>>);

impl ReadBatcher {
    /// Returns a handle and the task that calls `fetch` once per batch of readers.
    pub(super) fn new<F: Future<Output = ReadIndexResult>>(
        fetch: impl Fn() -> F,
    ) -> (Self, impl Future<Output = ()>) {
        let (sender, mut receiver) =
            mpsc::channel::<oneshot::Sender<ReadIndexResult>>(MAX_QUEUED_READS);
        let task = async move {
            let mut readers = Vec::new();
            while receiver.recv_many(&mut readers, MAX_QUEUED_READS).await > 0 {
                let index = fetch().await;
                for reader in readers.drain(..) {
                    // The reader may have been cancelled.
                    let _ = reader.send(index.clone());
                }
            }
        };
        (Self(sender), task)
    }

    /// Returns the result of a round that starts after this call.
    pub(crate) async fn read_index(&self, timeout: Duration) -> ReadIndexResult {
        let reply = async {
            let (reply_tx, reply) = oneshot::channel();
            self.0.send(reply_tx).await.ok()?;
            reply.await.ok()
        };
        let reason = match tokio::time::timeout(timeout, reply).await {
            Ok(Some(index)) => return index,
            Ok(None) => "this node is shutting down".to_owned(),
            Err(_) => format!("no response within {} ms", timeout.as_millis()),
        };
        Err(ReadIndexError::Unavailable(reason))
    }
}

/// Confirms this node's leadership with a quorum and returns the read index.
pub(crate) async fn confirm_leadership(raft: Raft) -> ReadIndexResult {
    let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(CONFIRM_TIMEOUT);
    match raft.get_read_linearizer(option).await {
        Ok(linearizer) => Ok(linearizer.read_log_id().index()),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
            Err(ReadIndexError::NotLeader(forward.leader_id))
        }
        Err(error) => Err(ReadIndexError::Unavailable(error.to_string())),
    }
}

/// Requests a read index from the current leader.
pub(crate) async fn fetch_from_leader(raft: Raft, membership: Membership) -> ReadIndexResult {
    use proto::read_index_reply::Result as Wire;
    let leader = raft.server_metrics().borrow_watched().current_leader;
    let target = leader.and_then(|leader| Some((leader, membership.client(leader)?)));
    let Some((leader, mut client)) = target else { return Err(ReadIndexError::NotLeader(None)) };
    let request = client.read_index(proto::ReadIndexRequest {});
    let request = tokio::time::timeout(RPC_TIMEOUT, while_leading(&raft, leader, request));
    match request.await.unwrap_or_else(|_| Err(format!("node {leader} did not respond"))) {
        Ok(Ok(reply)) => match reply.into_inner().result {
            Some(Wire::Index(index)) => Ok(index),
            Some(Wire::Leader(leader)) => {
                Err(ReadIndexError::NotLeader(Some(leader).filter(|id| *id != 0)))
            }
            Some(Wire::Unavailable(reason)) => Err(ReadIndexError::Unavailable(reason)),
            None => Err(ReadIndexError::Unavailable("unrecognized response".to_owned())),
        },
        Ok(Err(status)) => Err(ReadIndexError::Unavailable(status.message().to_owned())),
        Err(reason) => Err(ReadIndexError::Unavailable(reason)),
    }
}
