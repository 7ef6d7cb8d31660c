//! Batched ReadIndex requests for linearizable reads. A quorum check costs the same for any number
//! of readers, so each round serves all readers that arrived before it started. Rounds overlap,
//! so a reader waits for one round trip even while another round is in flight.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::{mpsc, oneshot};

use super::forwarding::while_leading;
use super::membership::Membership;
use super::node::Raft;
use super::pipeline::Pacer;
use super::types::NodeId;
use crate::proto;

/// Capacity of the queue for the next round. Further readers wait for space.
const MAX_QUEUED_READS: usize = 1024;

/// Maximum concurrent rounds, enough to keep starting them throughout a round trip of 300 ms.
const MAX_INFLIGHT_ROUNDS: usize = 64;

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
            let mut pacer = Pacer::new(MAX_INFLIGHT_ROUNDS);
            let mut rounds = FuturesUnordered::new();
            loop {
                let in_flight = rounds.len();
                let mut readers = Vec::new();
                let receive = async {
                    pacer.ready(in_flight).await;
                    receiver.recv_many(&mut readers, MAX_QUEUED_READS).await
                };
                tokio::select! {
                    biased;
                    Some(()) = rounds.next() => continue,
                    count = receive => if count == 0 { return },
                }

                pacer.record_sent();
                let round = fetch();
                rounds.push(async move {
                    let index = round.await;
                    for reader in readers {
                        // The reader may have been cancelled.
                        let _ = reader.send(index.clone());
                    }
                });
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

/// Requests a read index from the current leader.
pub(crate) async fn fetch_from_leader(
    raft: Raft,
    membership: Membership,
    timeout: Duration,
) -> ReadIndexResult {
    use proto::read_index_reply::Result as Wire;
    let leader = raft.server_metrics().borrow_watched().current_leader;
    let target = leader.and_then(|leader| Some((leader, membership.control_client(leader)?)));
    let Some((leader, mut client)) = target else { return Err(ReadIndexError::NotLeader(None)) };
    let request = client.read_index(proto::ReadIndexRequest {});
    let request = tokio::time::timeout(timeout, while_leading(&raft, leader, request));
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
