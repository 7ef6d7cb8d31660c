//! Pipelined log replication over one stream per follower. openraft defines the responses and their
//! order; this module adds flow control.
//!
//! An append has no deadline, because sending it again would not make a slow link or disk faster.
//! Keepalive pings detect a dead connection.
//!
//! With pipelining, openraft can credit a response to a later append than the one it answers. Its
//! acknowledgment times must therefore never confirm a read; the `heartbeat` module does that.

use std::collections::VecDeque;

use futures::{Stream, StreamExt as _, future, stream};
use openraft::base::BoxStream;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::network::{PeerConnection, malformed, rpc_error};
use super::node::Raft;
use super::pipeline::Pacer;
use super::types::Types;
use super::wire::{self, MalformedMessage};
use crate::proto;
use crate::proto::append_reply::{Partial, Result as Wire};

/// Maximum unanswered appends per follower, enough to keep sending throughout a round trip of
/// 300 ms. HTTP/2 flow control bounds their size.
const MAX_INFLIGHT_APPENDS: usize = 128;

pub(super) type AppendResult = Result<openraft::raft::AppendResult<Types>, RPCError<Types>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AppendKind {
    Entries,
    /// Only advances the commit index. The next entries do not wait for its response.
    CommitIndex,
}

/// Both halves of a stream to a follower.
struct AppendStream<S> {
    input: S,
    /// `None` once the input has ended.
    requests: Option<mpsc::Sender<proto::AppendRequest>>,
    replies: Streaming<proto::AppendReply>,
    in_flight: VecDeque<AppendKind>,
    pacer: Pacer,
}

impl PeerConnection {
    /// Opens a stream to the follower. Returns `Ok(None)` if it does not support streaming.
    /// Otherwise, the result has one item per append and ends after the first failure.
    pub(super) async fn open_append_stream(
        &self,
        first: AppendEntriesRequest<Types>,
        input: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    ) -> Result<Option<BoxStream<'static, AppendResult>>, RPCError<Types>> {
        let link = self.link.clone().map_err(Unreachable::from_string)?;
        let mut client = link.bulk.clone();

        let (sender, receiver) = mpsc::channel(1);
        let requests = stream::iter([encode_request(first)]).chain(ReceiverStream::new(receiver));
        let replies = match client.append_stream(requests).await {
            Ok(replies) => replies.into_inner(),
            Err(status) if status.code() == tonic::Code::Unimplemented => return Ok(None),
            Err(status) => return Err(rpc_error(&status)),
        };

        let appends = AppendStream {
            input,
            requests: Some(sender),
            replies,
            in_flight: VecDeque::from([AppendKind::Entries]),
            pacer: Pacer::new(MAX_INFLIGHT_APPENDS),
        };
        let responses = stream::unfold(Some(appends), |appends| async move {
            let mut appends = appends?;
            let response = appends.next_response().await?;
            let next = matches!(response, Ok(Ok(_))).then_some(appends);
            Some((response, next))
        });
        Ok(Some(responses.boxed()))
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> AppendStream<S> {
    /// Sends appends until a response arrives. Returns `None` once all input is acknowledged.
    async fn next_response(&mut self) -> Option<AppendResult> {
        let reply = loop {
            if self.requests.is_none() && self.in_flight.is_empty() {
                return None;
            }

            let has_capacity =
                self.requests.is_some() && self.in_flight.len() < MAX_INFLIGHT_APPENDS;
            let batches =
                self.in_flight.iter().filter(|kind| **kind == AppendKind::Entries).count();
            let send = async {
                self.pacer.ready(batches).await;
                send_next(&mut self.input, self.requests.as_ref()?).await
            };
            let sent = tokio::select! {
                biased;
                reply = self.replies.message() => break reply,
                sent = send, if has_capacity => sent,
            };

            match sent {
                Some(kind) => self.in_flight.push_back(kind),
                None => self.requests = None,
            }
            if sent == Some(AppendKind::Entries) {
                self.pacer.record_sent();
            }
        };

        self.in_flight.pop_front();
        Some(match reply {
            Ok(Some(reply)) => decode_reply(reply),
            Ok(None) => Err(NetworkError::from_string("the follower closed the stream").into()),
            Err(status) => Err(rpc_error(&status)),
        })
    }
}

/// Moves one append from `input` to `requests`, or returns `None` if either is closed. Cancel safe.
async fn send_next(
    input: &mut (impl Stream<Item = AppendEntriesRequest<Types>> + Unpin),
    requests: &mpsc::Sender<proto::AppendRequest>,
) -> Option<AppendKind> {
    let permit = requests.reserve().await.ok()?;
    let append = input.next().await?;
    let kind =
        if append.entries.is_empty() { AppendKind::CommitIndex } else { AppendKind::Entries };
    permit.send(encode_request(append));
    Some(kind)
}

pub(super) fn encode_request(append: AppendEntriesRequest<Types>) -> proto::AppendRequest {
    proto::AppendRequest {
        vote: Some(append.vote.into()),
        previous: append.prev_log_id.map(Into::into),
        entries: append.entries.iter().map(Into::into).collect(),
        committed: append.leader_commit.map(Into::into),
    }
}

fn decode_reply(reply: proto::AppendReply) -> AppendResult {
    Ok(match reply.result {
        Some(Wire::Partial(partial)) => Ok(partial.last.map(Into::into)),
        Some(Wire::ConflictAt(id)) => Err(AppendError::Conflict { log_id: id.into(), hint: None }),
        Some(Wire::HigherVote(vote)) => Err(AppendError::HigherVote(vote.into())),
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
            Err(AppendError::Conflict { log_id, hint: _ }) => Wire::ConflictAt(log_id.into()),
            Err(AppendError::HigherVote(vote)) => Wire::HigherVote(vote.into()),
        };
        Ok(proto::AppendReply { result: Some(result), sync_micros: 0 })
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
