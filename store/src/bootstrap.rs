//! One-time cluster bootstrap from a static list of empty nodes.
//!
//! A node with an empty data directory probes every peer. If a peer belongs to a bootstrapped
//! cluster, this node was wiped and refuses to start, because it could vote twice under its old ID.
//! If all nodes are empty, the one with the lowest ID (the founder) generates and persists the
//! cluster ID, sends it to its peers, and initializes the log once they have all persisted it.

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_model::ClusterId;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::codec::{cluster_bytes, cluster_id};
use crate::identity::{DataDir, DataDirError, Identity};
use crate::proto;
use crate::raft::network::Transport;
use crate::raft::types::NodeId;

/// Delay between rounds of requests to peers that have not responded yet.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for a bootstrap RPC: the handshakes, a round trip, and the peer's syncs of one small file.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of rounds between log lines that list the missing peers.
const ROUNDS_PER_LOG_LINE: u32 = 25;

/// An error bootstrapping or joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(
        "this node's data directory is empty, but node {peer} at {address} belongs to the \
         existing cluster {cluster}. A wiped node must not rejoin with its old ID (it could \
         vote twice). Restore its data directory, or start it with a new ID and --join \
         instead of --members, then run `higuma cluster replace OLD --with NEW --address \
         HOST:PORT`"
    )]
    Wiped { peer: NodeId, address: String, cluster: String },
    #[error(
        "node {peer} of cluster {cluster} considers this node ({node}) a member, but this \
         node's data directory is empty. A wiped node must not rejoin with its old ID (it \
         could vote twice). Start it with a new ID and --join, then run `higuma cluster \
         replace {node} --with NEW --address HOST:PORT`"
    )]
    AlreadyMember { node: NodeId, peer: NodeId, cluster: String },
    #[error(
        "this node ({node}) did not finish joining cluster {cluster} and cannot bootstrap a \
         new one. Start it with --join instead of --members, then run `higuma cluster add \
         {node} --address HOST:PORT`; or delete its data directory"
    )]
    NeverAdded { node: NodeId, cluster: ClusterId },
    #[error("{address} identifies as node {actual}, but the member list specifies node {expected}")]
    WrongNode { address: String, expected: NodeId, actual: NodeId },
    #[error("node {peer} at {address} rejected the cluster ID: {reason}")]
    Rejected { peer: NodeId, address: String, reason: String },
    #[error("invalid address {address} for node {peer}: {reason}")]
    Address { peer: NodeId, address: String, reason: String },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("stopped before the cluster was bootstrapped")]
    Stopped,
}

/// The node's cluster ID, once known. Only this type persists it.
pub(crate) struct BootstrapState {
    data_dir: DataDir,
    node: NodeId,
    cluster: Mutex<Option<ClusterId>>,
    adopted: watch::Sender<Option<ClusterId>>,
    /// The peer, and its cluster, that contacted this node as a member before it had joined.
    contacted_by: watch::Sender<Option<(NodeId, String)>>,
}

/// An error adopting a cluster ID.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdoptError {
    #[error(
        "the node already belongs to cluster {0}; delete its data directory only if that \
         cluster no longer exists"
    )]
    OtherCluster(ClusterId),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

impl BootstrapState {
    pub(crate) fn new(data_dir: DataDir, node: NodeId, cluster: Option<ClusterId>) -> Self {
        let (adopted, contacted_by) = (watch::Sender::new(cluster), watch::Sender::new(None));
        Self { data_dir, node, cluster: Mutex::new(cluster), adopted, contacted_by }
    }

    pub(crate) async fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.lock().await
    }

    /// Records an RPC from a cluster member if this node has no cluster yet.
    pub(crate) fn record_contact(&self, from: NodeId, cluster: &str) {
        if self.adopted.borrow().is_none() && !cluster.is_empty() {
            self.contacted_by.send_replace(Some((from, cluster.to_owned())));
        }
    }

    /// Adopts a cluster ID and persists it before returning. `added` is true if a running cluster
    /// is adding this node.
    pub(crate) async fn adopt(&self, cluster: ClusterId, added: bool) -> Result<(), AdoptError> {
        let mut current = self.cluster.lock().await;
        match *current {
            Some(existing) if existing == cluster => return Ok(()),
            Some(other) => return Err(AdoptError::OtherCluster(other)),
            None => {}
        }
        // The async mutex is held across one small synced write; the node is otherwise idle.
        let identity = Identity { cluster, node: self.node };
        match added {
            true => self.data_dir.claim_added(&identity)?,
            false => self.data_dir.claim(&identity)?,
        }
        *current = Some(cluster);
        self.adopted.send_replace(Some(cluster));
        Ok(())
    }
}

/// Agrees on a cluster ID with the peers and persists it.
pub(crate) async fn join(
    state: &BootstrapState,
    links: &Transport,
    stop: &CancellationToken,
) -> Result<ClusterId, BootstrapError> {
    if links.members.len() == 1 {
        return create_cluster(state).await;
    }
    let mut adopted = state.adopted.subscribe();
    let is_founder = links.members.keys().next() == Some(&links.node);
    for round in 0_u32.. {
        let probe_result = probe_peers(links, is_founder).await;
        // Check after probing: a founder that reports a bootstrapped cluster may have just sent the
        // ID to this node.
        if let Some(cluster) = *adopted.borrow_and_update() {
            return Ok(cluster);
        }
        let missing = probe_result?;
        if missing.is_empty() && is_founder {
            return create_cluster(state).await;
        }
        if round % ROUNDS_PER_LOG_LINE == 0 && !missing.is_empty() {
            tracing::info!(missing = ?missing, "waiting for peers to bootstrap the cluster");
        }
        tokio::select! {
            () = stop.cancelled() => return Err(BootstrapError::Stopped),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            adopted = adopted.wait_for(Option::is_some) => {
                if let Some(cluster) = adopted.ok().and_then(|adopted| *adopted) {
                    return Ok(cluster);
                }
            }
        }
    }
    Err(BootstrapError::Stopped)
}

/// Like [`join`], but lets a wiped node adopt its previous cluster ID. This violates Raft safety
/// and exists only for the mutant.
pub(crate) async fn rejoin(
    state: &BootstrapState,
    links: &Transport,
    stop: &CancellationToken,
) -> Result<ClusterId, BootstrapError> {
    let cluster = match join(state, links, stop).await {
        Err(BootstrapError::Wiped { cluster, .. }) => cluster,
        result => return result,
    };
    let id = hex::decode(cluster).ok().and_then(|bytes| cluster_id(&bytes.into()).ok());
    let id = id.ok_or(BootstrapError::Stopped)?;
    match state.adopt(id, false).await {
        Ok(()) => Ok(id),
        Err(AdoptError::OtherCluster(other)) => Ok(other),
        Err(AdoptError::DataDir(error)) => Err(error.into()),
    }
}

/// Waits until a running cluster adds this node and sends the cluster ID. If a cluster contacts it
/// as a member first, the node was wiped and is reusing its old ID.
pub(crate) async fn wait_until_added(
    state: &BootstrapState,
    stop: &CancellationToken,
) -> Result<ClusterId, BootstrapError> {
    let (mut adopted, mut contacted_by) =
        (state.adopted.subscribe(), state.contacted_by.subscribe());
    let node = state.node;
    tracing::info!("waiting to be added: `higuma cluster add {node} --address HOST:PORT`");
    tokio::select! {
        // Check adoption first: the leader that adds this node contacts it immediately afterwards.
        biased;
        adopted = adopted.wait_for(Option::is_some) => {
            adopted.ok().and_then(|adopted| *adopted).ok_or(BootstrapError::Stopped)
        }
        contacted_by = contacted_by.wait_for(Option::is_some) => {
            let contacted_by = contacted_by.ok().and_then(|contacted_by| contacted_by.clone());
            let (peer, cluster) = contacted_by.ok_or(BootstrapError::Stopped)?;
            Err(BootstrapError::AlreadyMember { node, peer, cluster })
        }
        () = stop.cancelled() => Err(BootstrapError::Stopped),
    }
}

/// Returns the unreachable peers and their errors. Fails if a peer already belongs to a cluster.
async fn probe_peers(
    links: &Transport,
    is_founder: bool,
) -> Result<BTreeMap<NodeId, (String, String)>, BootstrapError> {
    let mut missing = BTreeMap::new();
    for (peer, address) in peers(links) {
        if let Some(reason) = probe_peer(links, peer, &address, is_founder).await? {
            missing.insert(peer, (address, reason));
        }
    }
    Ok(missing)
}

fn peers(links: &Transport) -> BTreeMap<NodeId, String> {
    let peers = links.members.iter().filter(|(id, _)| **id != links.node);
    peers.map(|(id, address)| (*id, address.clone())).collect()
}

/// Generates a random cluster ID.
pub(crate) fn generate_cluster_id() -> ClusterId {
    let random = [(); 2].map(|()| getrandom::u64());
    let [high, low] = random.map(|r| r.expect("invariant: the OS random source is available"));
    ClusterId(u128::from(high) << 64 | u128::from(low))
}

async fn create_cluster(state: &BootstrapState) -> Result<ClusterId, BootstrapError> {
    let cluster = generate_cluster_id();
    match state.adopt(cluster, false).await {
        Ok(()) => Ok(cluster),
        // Another node sent its cluster ID first; use that one.
        Err(AdoptError::OtherCluster(other)) => Ok(other),
        Err(AdoptError::DataDir(error)) => Err(error.into()),
    }
}

/// Checks whether a peer belongs to a cluster. Returns `None` if the peer is empty or still
/// bootstrapping, or the error message if it did not respond.
async fn probe_peer(
    links: &Transport,
    peer: NodeId,
    address: &str,
    is_founder: bool,
) -> Result<Option<String>, BootstrapError> {
    let mut client = client(links, peer, address)?;
    let hello = client.hello(proto::HelloRequest { from: links.node });
    let reply = match tokio::time::timeout(RPC_TIMEOUT, hello).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => return Ok(Some(status.message().to_owned())),
        Err(_) => return Ok(Some("request timed out".to_owned())),
    };
    if reply.node != peer {
        let address = address.to_owned();
        return Err(BootstrapError::WrongNode { address, expected: peer, actual: reply.node });
    }
    // Only the founder distributes the ID, so if a peer has one and the founder does not, the
    // founder was wiped. (A starting peer knows its cluster ID before it has read its log.)
    if reply.formed || is_founder && !reply.cluster.is_empty() {
        let cluster = hex::encode(&reply.cluster);
        return Err(BootstrapError::Wiped { peer, address: address.to_owned(), cluster });
    }
    Ok(None)
}

fn client(
    links: &Transport,
    peer: NodeId,
    address: &str,
) -> Result<crate::raft::network::Client, BootstrapError> {
    links.client(peer, address, None).map_err(|error| BootstrapError::Address {
        peer,
        address: address.to_owned(),
        reason: error.to_string(),
    })
}

/// Ensures that every peer has persisted the cluster ID. The founder calls this before it
/// initializes the log or resumes from a restored state.
pub(crate) async fn distribute_cluster_id(
    cluster: ClusterId,
    links: &Transport,
    stop: &CancellationToken,
) -> Result<(), BootstrapError> {
    for (peer, address) in peers(links) {
        let mut client = client(links, peer, &address)?;
        loop {
            let request = proto::FormRequest { from: links.node, cluster: cluster_bytes(cluster) };
            let reason = match tokio::time::timeout(RPC_TIMEOUT, client.form(request)).await {
                Ok(Ok(_)) => break,
                Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {
                    let reason = status.message().to_owned();
                    return Err(BootstrapError::Rejected { peer, address, reason });
                }
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "request timed out".to_owned(),
            };
            tracing::info!(peer, address, reason, "waiting for a member");
            tokio::select! {
                () = stop.cancelled() => return Err(BootstrapError::Stopped),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
