//! Forwarding of writes to the leader. Queued writes are batched on one stream, because under high
//! load the per-message overhead exceeds the cost of the writes.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::inflight::InflightPermit;
use super::membership::Membership;
use super::network::Client;
use super::node::{ProposalResult, Raft};
use super::pipeline::Pacer;
use super::types::NodeId;
use crate::proto;

/// Queue capacity. It exceeds the number of writes that the in-flight limit admits.
const MAX_QUEUED_WRITES: usize = 2048;

/// Size at which a batch stops accepting more writes.
const BATCH_BYTES: usize = 1 << 20;

/// Maximum batches in flight, enough to keep sending throughout two round trips of 300 ms.
pub(super) const MAX_INFLIGHT_BATCHES: usize = 128;

/// Batches that are sent without pacing. With fewer, the leader would wait for work.
const UNPACED_BATCHES: usize = 2;

/// Batches that wait for the connection. It bounds memory if the link is slow.
const MAX_UNSENT_BATCHES: usize = 8;

/// The result of forwarding a write.
#[derive(Debug, Clone)]
pub(crate) enum ForwardResult {
    Completed(ProposalResult),
    /// The leader does not support streaming. Nothing was proposed.
    UnaryOnly,
}

impl From<ProposalResult> for ForwardResult {
    fn from(result: ProposalResult) -> Self {
        Self::Completed(result)
    }
}

struct Write {
    command: Bytes,
    waiter: Waiter,
}

/// The caller of a write. The write counts as in flight until the leader replies, even if the caller
/// has stopped waiting.
struct Waiter {
    reply_tx: oneshot::Sender<ForwardResult>,
    _permit: InflightPermit,
}

impl Waiter {
    fn reply(self, result: ForwardResult) {
        // The caller may have been cancelled.
        let _ = self.reply_tx.send(result);
    }
}

/// A handle for submitting writes to the forwarder. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ForwarderHandle(mpsc::Sender<Write>);

impl ForwarderHandle {
    /// Forwards a write to the current leader.
    pub(crate) async fn propose(
        &self,
        command: Bytes,
        permit: InflightPermit,
        timeout: Duration,
    ) -> ForwardResult {
        let (reply_tx, reply_rx) = oneshot::channel();
        let waiter = Waiter { reply_tx, _permit: permit };
        if self.0.try_send(Write { command, waiter }).is_err() {
            let reason = format!("{MAX_QUEUED_WRITES} writes are queued for the leader");
            return ForwardResult::Completed(ProposalResult::Busy(reason));
        }
        ForwardResult::Completed(ProposalResult::Unknown(
            match tokio::time::timeout(timeout, reply_rx).await {
                Ok(Ok(result)) => return result,
                Ok(Err(_)) => "this node is shutting down".to_owned(),
                Err(_) => "the leader did not respond".to_owned(),
            },
        ))
    }
}

/// The task that forwards writes.
pub(crate) struct Forwarder {
    raft: Raft,
    membership: Membership,
    writes: mpsc::Receiver<Write>,
    /// The current leader, if it does not support streaming.
    unary_leader: Option<NodeId>,
}

/// The callers of the writes in one batch.
type Waiters = Vec<Waiter>;

impl Forwarder {
    pub(super) fn new(raft: Raft, membership: Membership) -> (ForwarderHandle, Self) {
        let (sender, writes) = mpsc::channel(MAX_QUEUED_WRITES);
        (ForwarderHandle(sender), Self { raft, membership, writes, unary_leader: None })
    }

    pub(super) async fn run(mut self) {
        while let Some(first) = next_awaited(&mut self.writes).await {
            self.forward(first).await;
        }
    }

    /// Forwards writes until the leader changes or the stream fails.
    async fn forward(&mut self, first: Write) {
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        let target = leader.and_then(|leader| Some((leader, self.membership.client(leader)?)));
        let Some((leader, client)) = target else {
            return first.waiter.reply(ProposalResult::NotLeader(None).into());
        };
        if self.unary_leader == Some(leader) {
            return first.waiter.reply(ForwardResult::UnaryOnly);
        }
        let mut in_flight = VecDeque::new();
        let raft = self.raft.clone();
        let session = self.stream(first, client, &mut in_flight);
        let result = while_leading(&raft, leader, session).await;
        let result = result.unwrap_or_else(|reason| ProposalResult::Unknown(reason).into());
        self.unary_leader = matches!(result, ForwardResult::UnaryOnly).then_some(leader);
        for waiter in in_flight.into_iter().flatten() {
            waiter.reply(result.clone());
        }
    }

    /// Relays writes and replies until the stream closes. Returns the result for pending writes.
    async fn stream(
        &mut self,
        first: Write,
        mut client: Client,
        in_flight: &mut VecDeque<Waiters>,
    ) -> ForwardResult {
        let (messages, receiver) = mpsc::channel(MAX_UNSENT_BATCHES);
        let first = self.next_batch(first, in_flight);
        let requests = stream::iter([first]).chain(ReceiverStream::new(receiver));
        let mut replies = match client.propose_stream(requests).await {
            Ok(replies) => replies.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => return ForwardResult::UnaryOnly,
            Err(status) => return status_to_result(&status).into(),
        };

        let mut pacer = Pacer::new(MAX_INFLIGHT_BATCHES - UNPACED_BATCHES);
        loop {
            let paced = (in_flight.len() + 1).saturating_sub(UNPACED_BATCHES);
            let next_write = async {
                pacer.ready(paced).await;
                let permit = messages.reserve().await.ok()?;
                let write = next_awaited(&mut self.writes).await?;
                Some((permit, write))
            };
            tokio::select! {
                reply = replies.message() => match reply {
                    Ok(Some(proto::ProposedMany { replies })) => {
                        let waiters = in_flight.pop_front().unwrap_or_default();
                        for (waiter, reply) in waiters.into_iter().zip(replies) {
                            waiter.reply(ProposalResult::from(reply).into());
                        }
                    }
                    Ok(None) => {
                        return ProposalResult::Unknown("the leader closed the stream".to_owned()).into();
                    }
                    Err(status) => return ProposalResult::Unknown(status.message().to_owned()).into(),
                },
                Some((permit, write)) = next_write => {
                    permit.send(self.next_batch(write, in_flight));
                    pacer.record_sent();
                }
            }
        }
    }

    /// Combines a write with any other queued writes, and adds their waiters to `in_flight`.
    fn next_batch(
        &mut self,
        first: Write,
        in_flight: &mut VecDeque<Waiters>,
    ) -> proto::ProposeMany {
        let mut bytes = first.command.len();
        let mut commands = vec![first.command];
        let mut waiters = vec![first.waiter];
        while bytes < BATCH_BYTES {
            let Ok(Write { command, waiter }) = self.writes.try_recv() else { break };
            bytes += command.len();
            commands.push(command);
            waiters.push(waiter);
        }

        in_flight.push_back(waiters);
        proto::ProposeMany { commands }
    }
}

/// Receives the next write whose caller has not timed out.
async fn next_awaited(writes: &mut mpsc::Receiver<Write>) -> Option<Write> {
    loop {
        let write = writes.recv().await?;
        if !write.waiter.reply_tx.is_closed() {
            return Some(write);
        }
    }
}

/// Awaits a response from `leader`, or fails as soon as it loses leadership. A paused or
/// partitioned leader never responds, and a new one is elected long before the request times out.
pub(crate) async fn while_leading<T>(
    raft: &Raft,
    leader: NodeId,
    response: impl Future<Output = T>,
) -> Result<T, String> {
    let mut metrics = raft.server_metrics();
    let leader_changed = async {
        while metrics.borrow_watched().current_leader == Some(leader)
            && metrics.changed().await.is_ok()
        {}
    };
    tokio::select! {
        response = response => Ok(response),
        () = leader_changed => Err(format!("node {leader} lost leadership before responding")),
    }
}

/// Maps a failed RPC to the result of the forwarded write.
pub(crate) fn status_to_result(status: &Status) -> ProposalResult {
    let reason = status.message().to_owned();
    match status.code() {
        // Rejected without being read: wrong cluster, or not a member yet.
        Code::FailedPrecondition => ProposalResult::Busy(reason),
        // Never sent: the last known leader is down.
        _ if is_connect_error(status) => ProposalResult::NotLeader(None),
        _ => ProposalResult::Unknown(reason),
    }
}

/// Returns whether an RPC failed while connecting, which means that nothing was sent.
pub(crate) fn is_connect_error(status: &Status) -> bool {
    let first = std::error::Error::source(status);
    std::iter::successors(first, |error| error.source())
        .any(|error| error.is::<tonic::ConnectError>())
}
