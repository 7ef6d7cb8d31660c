//! Client side of peer RPCs: openraft's network layer over tonic, and the store's own RPCs.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, future, stream};
use higuma_model::ClusterId;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status};

use super::link::{Link, Links};
use super::log_storage::LogReader;
use super::replication::{self, AppendResult};
use super::revocation::Revocations;
use super::state_machine::SnapshotData;
use super::tls::PeerConnector;
use super::types::{LogId, NodeId, Peer, Types};
use crate::host;
use crate::options::{MemberNames, Tls};
use crate::proto;
use crate::proto::raft_client::RaftClient;
use crate::store::lock;

/// Maximum peer message size. Appends are limited to about 2 MiB or one entry when read from the
/// log, so this leaves ample headroom while bounding memory.
pub(crate) const MAX_MESSAGE_BYTES: usize = 72 << 20;

/// Timeout for name resolution and the TCP and TLS handshakes. It allows for a lost SYN on a WAN.
/// Each peer has its own connections, so a failed member delays no other.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Keepalive interval. A connection that misses a ping is reestablished. After a partition, TCP
/// alone could wait up to two minutes before retransmitting.
pub const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Keepalive timeout. Even a busy member responds sooner, since connection tasks do no disk I/O.
pub const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Keepalive timeout during a snapshot transfer, whose data can delay a ping on a slow link.
const SNAPSHOT_PING_TIMEOUT: Duration = Duration::from_secs(15);

/// Retry delay for an unreachable member, kept short so that it catches up promptly.
const BACKOFF: Duration = Duration::from_millis(100);

pub(crate) const CLUSTER_KEY: &str = "higuma-cluster";
pub(crate) const FROM_KEY: &str = "higuma-from";
pub(crate) const TO_KEY: &str = "higuma-to";
/// Metadata key on a rejection, indicating that the caller was removed from the cluster.
pub(crate) const REMOVED_KEY: &str = "higuma-removed";

pub(crate) type Client = RaftClient<InterceptedService<Channel, PeerMetadata>>;

/// An interceptor that adds the sender, recipient and cluster ID to every request.
#[derive(Debug, Clone)]
pub(crate) struct PeerMetadata {
    cluster: Option<ClusterId>,
    from: NodeId,
    to: NodeId,
}

impl Interceptor for PeerMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(FROM_KEY, MetadataValue::from(self.from));
        metadata.insert(TO_KEY, MetadataValue::from(self.to));
        if let Some(cluster) = self.cluster {
            let text = cluster.to_string();
            let value = text.parse().map_err(|_| Status::internal("cluster ID is not ASCII"))?;
            metadata.insert(CLUSTER_KEY, value);
        }
        Ok(request)
    }
}

/// Addresses and TLS settings for connecting to peers.
#[derive(Debug, Clone)]
pub(crate) struct Transport {
    pub(crate) node: NodeId,
    pub(crate) members: BTreeMap<NodeId, String>,
    /// Whether this node accepts peer connections.
    pub(crate) has_listener: bool,
    pub(crate) tls: Option<TransportTls>,
}

/// Client TLS settings for peer connections.
#[derive(Debug, Clone)]
pub(crate) struct TransportTls {
    pub(crate) config: Arc<rustls::ClientConfig>,
    pub(crate) names: Option<MemberNames>,
    revocations: Revocations,
}

impl TransportTls {
    pub(crate) fn new(tls: &Tls) -> Self {
        Self {
            config: tls.client.clone(),
            names: tls.names.clone(),
            revocations: Revocations::default(),
        }
    }
}

impl Transport {
    /// Returns the revocations that apply to all of this member's connections.
    pub(crate) fn revocations(&self) -> Revocations {
        self.tls.as_ref().map(|tls| tls.revocations.clone()).unwrap_or_default()
    }

    /// Returns a client for one member. It connects on first use and reconnects after a failure.
    pub(crate) fn client(
        &self,
        to: NodeId,
        address: &str,
        cluster: Option<ClusterId>,
    ) -> Result<Client, tonic::transport::Error> {
        self.client_with_ping_timeout(to, address, cluster, PING_TIMEOUT)
    }

    fn client_with_ping_timeout(
        &self,
        to: NodeId,
        address: &str,
        cluster: Option<ClusterId>,
        ping_timeout: Duration,
    ) -> Result<Client, tonic::transport::Error> {
        // tonic rejects `https` with a custom TLS connector, so only the origin uses that scheme.
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(ping_timeout)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        let channel = match self.tls.clone() {
            None => host::connect_lazily(&endpoint),
            Some(TransportTls { config, names, revocations }) => {
                let connector = PeerConnector { config, to, revocations, names };
                let connect = tower::service_fn(move |uri| connector.clone().connect(uri));
                let origin: Result<Uri, _> = format!("https://{address}").parse();
                // An address that `from_shared` accepted also parses here.
                let endpoint = match origin {
                    Ok(origin) => endpoint.origin(origin),
                    Err(_) => endpoint,
                };
                endpoint.connect_with_connector_lazy(connect)
            }
        };
        let metadata = PeerMetadata { cluster, from: self.node, to };
        let channel = InterceptedService::new(channel, metadata);
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }
}

/// The connection factory for a bootstrapped cluster.
pub(crate) struct Network {
    pub(crate) links: Arc<Links>,
    pub(crate) log: LogReader,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: NodeId, peer: &Peer) -> PeerConnection {
        let address = self.links.address(target, &peer.address);
        let link = self.links.get(target, address);
        let link = link.map_err(|error| format!("{address}: {error}"));
        PeerConnection {
            from: self.links.transport.node,
            to: target,
            client: link.clone().map(|link| link.control.clone()),
            link,
            log: self.log.clone(),
            use_streaming: true,
        }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, peer: &Peer) -> PeerConnection {
        PeerConnection { use_streaming: false, ..self.new_client(target, peer).await }
    }

    /// Opens a separate connection, so that nothing queues behind a file transfer.
    async fn new_snapshot_client(&mut self, target: NodeId, peer: &Peer) -> PeerConnection {
        let address = self.links.address(target, &peer.address);
        let client = self.links.transport.client_with_ping_timeout(
            target,
            address,
            Some(self.links.cluster),
            SNAPSHOT_PING_TIMEOUT,
        );
        let client = client.map_err(|error| format!("{address}: {error}"));
        PeerConnection { client, ..self.new_client(target, peer).await }
    }
}

/// openraft's handle to one member.
pub(crate) struct PeerConnection {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    /// The client for everything except append streams.
    pub(super) client: Result<Client, String>,
    pub(super) link: Result<Arc<Link>, String>,
    log: LogReader,
    /// Whether appends use a stream. False if the member does not support streaming.
    use_streaming: bool,
}

impl PeerConnection {
    /// Makes one RPC with the timeout that openraft specifies.
    pub(super) async fn call<T, F>(
        &self,
        action: RPCTypes,
        option: &RPCOption,
        call: impl FnOnce(Client) -> F,
    ) -> Result<T, RPCError<Types>>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let client = self.client.clone().map_err(Unreachable::from_string)?;
        let timeout = option.hard_ttl();
        match tokio::time::timeout(timeout, call(client)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => Err(Timeout { action, id: self.from, target: self.to, timeout }.into()),
        }
    }

    /// Returns the last entry of `append` if the member's vote showed that it already has it.
    ///
    /// A new leader finds the end of each follower's log by binary search, which would add about ten
    /// round trips to a failover. The skipped entries are from earlier terms, so they commit only
    /// with a later entry that the member does acknowledge.
    fn already_replicated(&self, append: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let last = append.entries.last()?.log_id;
        let mut observed = lock(&self.link.as_ref().ok()?.observed);

        // Once the search has passed this entry, only the member's responses count.
        let known = observed.last_entry_at_vote.take()?;
        let is_earlier_term = known.leader_id.term < append.vote.leader_id.term;
        if last.index > known.index || !is_earlier_term || !self.log.contains(known) {
            return None;
        }

        observed.last_entry_at_vote = Some(known);
        Some(last)
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<Types>,
        pre_vote: bool,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = proto::VoteRequest {
            vote: Some(rpc.vote.into()),
            last: rpc.last_log_id.map(Into::into),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
        };
        let reply = self
            .call(RPCTypes::Vote, option, |mut client| async move { client.vote(request).await })
            .await?;
        let vote = reply.vote.ok_or_else(|| malformed("vote reply"))?;
        if let Ok(link) = &self.link {
            // Granting a vote syncs the log.
            let durable = reply.last.filter(|_| reply.granted && !pre_vote);
            lock(&link.observed).last_entry_at_vote = durable.map(Into::into);
        }
        Ok(VoteResponse {
            vote: vote.into(),
            vote_granted: reply.granted,
            last_log_id: reply.last.map(Into::into),
        })
    }
}

pub(super) fn rpc_error(status: &Status) -> RPCError<Types> {
    match status.code() {
        tonic::Code::Unavailable => Unreachable::from_string(status.message()).into(),
        _ => NetworkError::from_string(status.message()).into(),
    }
}

pub(super) fn malformed(field: &str) -> RPCError<Types> {
    NetworkError::from_string(format!("malformed {field}")).into()
}

impl RaftNetworkV2<Types> for PeerConnection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> AppendResult {
        use proto::append_reply::Result as Wire;

        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(previous);
        let request = replication::encode_request(rpc);
        let reply = self
            .call(RPCTypes::AppendEntries, &option, |mut client| async move {
                client.append(request).await
            })
            .await?;
        Ok(match reply.result.ok_or_else(|| malformed("append reply"))? {
            Wire::Success(_) => Ok(last),
            Wire::Partial(partial) => Ok(partial.last.map(Into::into)),
            Wire::Conflict(_) | Wire::ConflictAt(_) => {
                // An append at the start of the log cannot conflict.
                let log_id = previous.ok_or_else(|| malformed("append reply"))?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Wire::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        if !self.use_streaming {
            return stream_append_sequential(self, input, option);
        }
        let link = self.link.clone().ok();
        let record_failure = move |response: &AppendResult| {
            if let Some(link) = &link
                && response.is_err()
            {
                lock(&link.observed).last_append_failure = Some(Instant::now());
            }
        };

        // After a failure openraft delays the first append, so do not connect until it arrives.
        let responses = stream::once(async move {
            let Some(first) = input.next().await else {
                return stream::empty().boxed();
            };
            if let Some(last) = self.already_replicated(&first) {
                return stream::iter([Ok(Ok(Some(last)))]).boxed();
            }

            let opened = self.open_append_stream(first, input).await.and_then(|opened| {
                self.use_streaming = opened.is_some();
                let reason = || format!("node {} does not support append streams", self.to);
                opened.ok_or_else(|| NetworkError::from_string(reason()).into())
            });
            opened.unwrap_or_else(|error| stream::once(future::ready(Err(error))).boxed())
        });
        Box::pin(future::ready(Ok(responses.flatten().inspect(record_failure).boxed())))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(rpc, false, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(rpc, true, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot.snapshot, &option) => Ok(sent?),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let wire = proto::TransferLeaderRequest {
            from: Some((*request.from_leader()).into()),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(Into::into),
        };
        let reply = self
            .call(RPCTypes::TransferLeader, &option, |mut client| async move {
                client.transfer_leader(wire).await
            })
            .await?;
        if reply.accepted {
            return Ok(Ok(()));
        }
        Err(NetworkError::from_string(reply.error).into())
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

#[cfg(test)]
mod tests;
