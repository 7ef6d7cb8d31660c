//! Log replication over one stream per follower. openraft defines the responses and their order;
//! this module adds timeouts and flow control.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt as _, future, stream};
use openraft::base::BoxStream;
use openraft::errors::{RPCError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use tokio::sync::Semaphore;
use tonic::{Status, Streaming};

use super::network::{PeerConnection, malformed, rpc_error};
use super::node::Raft;
use super::types::{NodeId, Types};
use super::wire::{self, MalformedMessage};
use crate::proto;
use crate::proto::append_reply::{Partial, Result as Wire};

/// Timeout for opening a stream, including the connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for one append, many times the sync latency of a degraded disk. Keepalive pings detect a
/// dead host sooner.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type AppendResult = Result<StreamAppendResult<Types>, RPCError<Types>>;

/// Flow control that allows one in-flight append per follower, until openraft has seen its
/// response. openraft treats a response as acknowledging every in-flight append whose entries it
/// covers. With pipelining, a deposed leader could therefore believe it still leads and serve stale
/// reads.
#[derive(Debug)]
struct InFlight {
    permit: Semaphore,
    sent: AtomicBool,
}

/// The response half of a stream. Dropping it also closes the request half.
struct Replies {
    messages: Streaming<proto::AppendReply>,
    in_flight: Arc<InFlight>,
    /// Whether the previous response was passed to openraft.
    delivered: bool,
}

impl Drop for Replies {
    fn drop(&mut self) {
        self.in_flight.permit.close();
    }
}

impl PeerConnection {
    /// Opens a stream to the follower. Returns `Ok(None)` if it does not support streaming.
    pub(super) async fn open_append_stream(
        &self,
        input: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> Result<Option<BoxStream<'static, AppendResult>>, RPCError<Types>> {
        let mut client = self.client.clone().map_err(Unreachable::from_string)?;
        let in_flight = InFlight { permit: Semaphore::new(1), sent: AtomicBool::new(false) };
        let in_flight = Arc::new(in_flight);
        let requests = requests(input, Arc::clone(&in_flight));
        let (id, target) = (self.from, self.to);
        match tokio::time::timeout(OPEN_TIMEOUT, client.append_stream(requests)).await {
            Ok(Ok(replies)) => {
                let messages = replies.into_inner();
                let replies = Replies { messages, in_flight, delivered: false };
                Ok(Some(responses(replies, (id, target)).boxed()))
            }
            Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => Ok(None),
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => {
                let action = RPCTypes::AppendEntries;
                Err(Timeout { action, id, target, timeout: OPEN_TIMEOUT }.into())
            }
        }
    }
}

/// Returns the request stream, which yields each append after the previous response.
fn requests(
    input: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    in_flight: Arc<InFlight>,
) -> impl Stream<Item = proto::AppendRequest> + Send + 'static {
    stream::unfold((input, in_flight), |(mut input, in_flight)| async move {
        // The response returns the permit. Dropping the response half closes the semaphore.
        in_flight.permit.acquire().await.ok()?.forget();
        let append = input.next().await?;
        in_flight.sent.store(true, Ordering::Relaxed);
        Some((encode_request(append), (input, in_flight)))
    })
}

pub(super) fn encode_request(append: AppendEntriesRequest<Types>) -> proto::AppendRequest {
    proto::AppendRequest {
        vote: Some(append.vote.into()),
        previous: append.prev_log_id.map(Into::into),
        entries: append.entries.iter().map(Into::into).collect(),
        committed: append.leader_commit.map(Into::into),
    }
}

/// Returns the response stream: one item per append, ending after the first failure.
fn responses(
    replies: Replies,
    (id, target): (NodeId, NodeId),
) -> impl Stream<Item = AppendResult> + Send + 'static {
    stream::unfold(Some(replies), move |replies| async move {
        let mut replies = replies?;
        if replies.delivered {
            replies.in_flight.sent.store(false, Ordering::Relaxed);
            replies.in_flight.permit.add_permits(1);
        }
        let response = loop {
            let is_pending = replies.in_flight.sent.load(Ordering::Relaxed);
            match tokio::time::timeout(APPEND_TIMEOUT, replies.messages.message()).await {
                Ok(reply) => break reply.transpose()?,
                // The stream is idle, so no response is expected.
                Err(_) if !is_pending => {}
                Err(_) => {
                    let action = RPCTypes::AppendEntries;
                    let error = Timeout { action, id, target, timeout: APPEND_TIMEOUT };
                    return Some((Err(error.into()), None));
                }
            }
        };
        let response = response.map_err(|status| rpc_error(&status)).and_then(decode_reply);
        replies.delivered = true;
        let next = matches!(response, Ok(Ok(_))).then_some(replies);
        Some((response, next))
    })
}

fn decode_reply(reply: proto::AppendReply) -> AppendResult {
    Ok(match reply.result {
        Some(Wire::Partial(partial)) => Ok(partial.last.map(Into::into)),
        Some(Wire::ConflictAt(id)) => Err(StreamAppendError::Conflict(id.into())),
        Some(Wire::HigherVote(vote)) => Err(StreamAppendError::HigherVote(vote.into())),
        Some(Wire::Success(_) | Wire::Conflict(_)) | None => {
            return Err(malformed("append stream response"));
        }
    })
}

/// Handles an append stream on a follower, responding to each append once it is durable.
pub(super) fn serve_append_stream(
    raft: &Raft,
    requests: impl Stream<Item = Result<proto::AppendRequest, Status>> + Send + 'static,
) -> impl Stream<Item = Result<proto::AppendReply, Status>> + Send + 'static {
    let appends = requests.scan((), |(), request| {
        // The leader sees the stream close without a response and retries.
        let log_error = |status: &Status| tracing::debug!(%status, "append stream failed");
        future::ready(request.and_then(decode_request).inspect_err(log_error).ok())
    });
    raft.stream_append(appends).map(|response| {
        let response = response.map_err(|fatal| Status::internal(fatal.to_string()))?;
        let result = match response {
            Ok(last) => Wire::Partial(Partial { last: last.map(Into::into) }),
            Err(StreamAppendError::Conflict(id)) => Wire::ConflictAt(id.into()),
            Err(StreamAppendError::HigherVote(vote)) => Wire::HigherVote(vote.into()),
        };
        Ok(proto::AppendReply { result: Some(result) })
    })
}

pub(super) fn decode_request(
    request: proto::AppendRequest,
) -> Result<AppendEntriesRequest<Types>, Status> {
    let entries: Result<_, MalformedMessage> =
        request.entries.into_iter().map(wire::decode_entry).collect();
    let entries = entries.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let vote = request.vote.ok_or_else(|| Status::invalid_argument("malformed vote"))?;
    Ok(AppendEntriesRequest {
        vote: vote.into(),
        prev_log_id: request.previous.map(Into::into),
        entries,
        leader_commit: request.committed.map(Into::into),
    })
}
