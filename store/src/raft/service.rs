//! Server side of peer RPCs.

use std::sync::{Arc, OnceLock};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::raft::{AppendError, TransferLeaderRequest, VoteRequest};
use prost::bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use super::forwarding::MAX_INFLIGHT_BATCHES;
use super::network::{CLUSTER_KEY, FROM_KEY, REMOVED_KEY, TO_KEY};
use super::node::RaftNode;
use super::read_index::ReadIndexError;
use super::types::NodeId;
use super::{replication, snapshot_receiver};
use crate::bootstrap::BootstrapState;
use crate::codec::{cluster_bytes, cluster_id};
use crate::history::MAX_BACKFILL_CHANGES;
use crate::latency::micros;
use crate::options::Mutant;
use crate::proto;
use crate::proto::raft_server;
use crate::upgrade::SupportedVersions;

/// The peer service of one node. Until the node joins a cluster, it serves only bootstrap RPCs.
pub(crate) struct Service {
    pub(crate) node: NodeId,
    pub(crate) bootstrap_state: Arc<BootstrapState>,
    /// Whether the node was started to wait for a running cluster to add it.
    pub(crate) joining: bool,
    pub(crate) supported_versions: SupportedVersions,
    pub(crate) raft_node: Arc<OnceLock<RaftNode>>,
    /// Closes open streams, which otherwise last until the leader changes.
    pub(crate) stop: CancellationToken,
}

impl Service {
    /// Rejects streams when emulating a release that does not support them.
    fn check_streams_supported(&self) -> Result<(), Status> {
        let unimplemented = || Status::unimplemented("this version does not support streams");
        self.supported_versions.supports_streams().then_some(()).ok_or_else(unimplemented)
    }

    /// Returns the Raft node if the request is addressed to this node and cluster.
    fn validate_request<T>(&self, request: &Request<T>) -> Result<&RaftNode, Status> {
        let metadata = request.metadata();
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or("");
        let from = text(FROM_KEY).parse::<NodeId>().unwrap_or_default();
        let raft_node = self.raft_node.get().ok_or_else(|| {
            // A request for another ID may be meant for the previous owner of this address.
            if text(TO_KEY) == self.node.to_string() {
                self.bootstrap_state.record_contact(from, text(CLUSTER_KEY));
            }
            Status::unavailable(format!("node {} has not joined a cluster yet", self.node))
        })?;
        let cluster = raft_node.cluster.to_string();
        if text(CLUSTER_KEY) != cluster {
            return Err(Status::failed_precondition(format!(
                "node {} belongs to cluster {cluster}, the caller (node {from}) to {}: check the \
                 members' addresses",
                self.node,
                text(CLUSTER_KEY),
            )));
        }
        if text(TO_KEY) != self.node.to_string() {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not node {}: check the members' addresses",
                self.node,
                text(TO_KEY)
            )));
        }
        let notify_removed = Mutant::active(raft_node.mutant) != Some(Mutant::KeepRemoved);
        if notify_removed && raft_node.applied.borrow().removed.contains(from) {
            return Err(removed_status(from, &cluster));
        }
        Ok(raft_node)
    }
}

/// Returns the error sent to a removed member.
fn removed_status(node: NodeId, cluster: &str) -> Status {
    let mut status = Status::failed_precondition(format!(
        "node {node} was removed from cluster {cluster}. Delete its data directory. To \
         rejoin, start it with a new node ID and `--join`, then run `higuma cluster add`"
    ));
    status.metadata_mut().insert(REMOVED_KEY, MetadataValue::from_static("true"));
    status
}

fn malformed(field: &str) -> Status {
    Status::invalid_argument(format!("malformed {field}"))
}

#[tonic::async_trait]
impl raft_server::Raft for Service {
    async fn hello(
        &self,
        _: Request<proto::HelloRequest>,
    ) -> Result<Response<proto::HelloReply>, Status> {
        let cluster = self.bootstrap_state.cluster().await;
        let formed = match self.raft_node.get() {
            Some(raft_node) => raft_node.is_initialized().await,
            None => Ok(false),
        };
        let formed = formed.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(proto::HelloReply {
            node: self.node,
            cluster: cluster.map_or_else(Bytes::new, cluster_bytes),
            formed,
            joining: self.joining && cluster.is_none(),
            newest_supported: self.supported_versions.newest_wire(),
            oldest_supported: self.supported_versions.oldest_wire(),
        }))
    }

    async fn form(
        &self,
        request: Request<proto::FormRequest>,
    ) -> Result<Response<proto::FormReply>, Status> {
        let request = request.into_inner();
        let cluster = cluster_id(&request.cluster).map_err(|_| malformed("cluster id"))?;
        self.bootstrap_state
            .adopt(cluster, self.joining)
            .await
            .map_err(|error| Status::failed_precondition(format!("node {}: {error}", self.node)))?;
        Ok(Response::new(proto::FormReply {}))
    }

    async fn append(
        &self,
        request: Request<proto::AppendRequest>,
    ) -> Result<Response<proto::AppendReply>, Status> {
        use proto::append_reply::Result as Wire;

        let raft_node = self.validate_request(&request)?;
        let result = if raft_node.accept_heartbeat(request.get_ref()) {
            Wire::Success(true)
        } else {
            let append = replication::decode_request(request.into_inner())?;
            let reply = raft_node.raft.append_entries(append).await;
            match reply.map_err(|error| Status::internal(error.to_string()))? {
                // A follower accepts all entries or none.
                Ok(_last) => Wire::Success(true),
                Err(AppendError::Conflict { .. }) => Wire::Conflict(true),
                Err(AppendError::HigherVote(vote)) => Wire::HigherVote(vote.into()),
            }
        };
        let sync_micros = micros(raft_node.log_counters.sync_time());
        Ok(Response::new(proto::AppendReply { result: Some(result), sync_micros }))
    }

    type AppendStreamStream = BoxStream<'static, Result<proto::AppendReply, Status>>;

    async fn append_stream(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        self.check_streams_supported()?;
        let raft_node = self.validate_request(&request)?;
        let appends = request.into_inner().take_until(self.stop.clone().cancelled_owned());
        Ok(Response::new(replication::serve_append_stream(&raft_node.raft, appends).boxed()))
    }

    async fn vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        let request = request.into_inner();
        let vote = request.vote.ok_or_else(|| malformed("vote"))?.into();
        let rpc = VoteRequest::new(vote, request.last.map(Into::into));
        let reply = if request.pre_vote {
            raft_node.elections.handle_pre_vote(rpc).await
        } else {
            raft_node.elections.handle_vote(rpc).await
        };
        let reply = reply.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(proto::VoteReply {
            vote: Some(reply.vote.into()),
            granted: reply.vote_granted,
            last: reply.last_log_id.map(Into::into),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        let request = request.into_inner();
        let from = request.from.ok_or_else(|| malformed("vote"))?.into();
        let rpc = TransferLeaderRequest::new(from, request.to, request.last.map(Into::into));
        let reply = raft_node.raft.handle_transfer_leader(rpc).await;
        let reply = reply.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(match reply {
            Ok(()) => proto::TransferLeaderReply { accepted: true, error: String::new() },
            Err(error) => proto::TransferLeaderReply { accepted: false, error: error.to_string() },
        }))
    }

    async fn offer_snapshot(
        &self,
        request: Request<proto::SnapshotOffer>,
    ) -> Result<Response<proto::SnapshotWanted>, Status> {
        let raft_node = self.validate_request(&request)?;
        snapshot_receiver::resume_offset(raft_node, request.into_inner()).await.map(Response::new)
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::SnapshotReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        snapshot_receiver::receive(raft_node, request.into_inner()).await.map(Response::new)
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        let command = request.into_inner().command;
        Ok(Response::new(
            raft_node.propose(command, raft_node.timers.request_timeout()).await.into(),
        ))
    }

    type ProposeStreamStream = BoxStream<'static, Result<proto::ProposedMany, Status>>;

    async fn propose_stream(
        &self,
        request: Request<Streaming<proto::ProposeMany>>,
    ) -> Result<Response<Self::ProposeStreamStream>, Status> {
        self.check_streams_supported()?;
        self.validate_request(&request)?;
        let raft_node = self.raft_node.clone();
        let handle_batch = move |batch: Result<proto::ProposeMany, Status>| {
            let raft_node = raft_node.clone();
            async move {
                let commands = batch?.commands;
                let raft_node =
                    raft_node.get().ok_or_else(|| Status::unavailable("not running"))?;
                let results =
                    raft_node.propose_many(commands, raft_node.timers.request_timeout()).await;
                let replies = results.into_iter().map(Into::into).collect();
                Ok(proto::ProposedMany { replies })
            }
        };
        // Accepted batches are completed before the stream closes.
        let batch = request.into_inner().take_until(self.stop.clone().cancelled_owned());
        Ok(Response::new(batch.map(handle_batch).buffered(MAX_INFLIGHT_BATCHES).boxed()))
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexReply>, Status> {
        use proto::read_index_reply::Result as Wire;
        let raft_node = self.validate_request(&request)?;
        let result = match raft_node.confirm_leadership(raft_node.timers.request_timeout()).await {
            Ok(index) => Wire::Index(index),
            Err(ReadIndexError::NotLeader(leader)) => Wire::Leader(leader.unwrap_or_default()),
            Err(ReadIndexError::Unavailable(error)) => Wire::Unavailable(error),
        };
        Ok(Response::new(proto::ReadIndexReply { result: Some(result) }))
    }

    async fn administer(
        &self,
        request: Request<proto::AdministerRequest>,
    ) -> Result<Response<proto::AdministerReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        let operation =
            request.into_inner().operation.ok_or_else(|| malformed("admin operation"))?;
        Ok(Response::new(raft_node.execute_admin(operation).await.into()))
    }

    async fn tell_past(
        &self,
        request: Request<proto::BackfillRequest>,
    ) -> Result<Response<proto::BackfillReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        let backfill =
            raft_node.history.read_backfill(request.into_inner().until, MAX_BACKFILL_CHANGES).await;
        let backfill = backfill.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new((&backfill).into()))
    }

    async fn status(
        &self,
        request: Request<proto::StatusRequest>,
    ) -> Result<Response<proto::StatusReply>, Status> {
        Ok(Response::new(self.validate_request(&request)?.status()))
    }

    async fn probe_peers(
        &self,
        request: Request<proto::ProbePeersRequest>,
    ) -> Result<Response<proto::ProbePeersReply>, Status> {
        let raft_node = self.validate_request(&request)?;
        let peers = request.into_inner().peers.into_iter().collect();
        let reached = raft_node.probe_connections(&peers).await;
        Ok(Response::new(proto::ProbePeersReply { reached: reached.into_iter().collect() }))
    }

    async fn ask(
        &self,
        request: Request<proto::AskRequest>,
    ) -> Result<Response<proto::AskReply>, Status> {
        let handler = self.validate_request(&request)?.query_handler.get();
        let response = handler.map(|handler| handler(&request.get_ref().query)).unwrap_or_default();
        Ok(Response::new(proto::AskReply { response }))
    }

    async fn call(
        &self,
        request: Request<proto::AskRequest>,
    ) -> Result<Response<proto::AskReply>, Status> {
        let handler = self.validate_request(&request)?.call_handler.get();
        let handler = handler.ok_or_else(|| Status::unavailable("the node is starting"))?;
        Ok(Response::new(proto::AskReply { response: handler(request.into_inner().query).await }))
    }
}
