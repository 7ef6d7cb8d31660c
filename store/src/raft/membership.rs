//! The current cluster members and the clients for calling them.
//!
//! Membership comes from the log, or from the static list until the log is initialized. If both
//! contain a node, the list's address wins, because the member may have moved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use higuma_model::ClusterId;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use super::network::{Client, Transport};
use super::node::Raft;
use super::types::{MembershipConfig, NodeId};
use crate::bootstrap::BootstrapError;
use crate::proto;

/// Timeout for a status or query RPC.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// This node's view of one member.
#[derive(Clone)]
pub(crate) struct MemberInfo {
    pub(crate) address: String,
    /// False for a learner, which receives the log but does not vote.
    pub(crate) is_voter: bool,
    /// `None` for this node, or if the address is invalid.
    client: Option<Client>,
}

pub(crate) type Members = BTreeMap<NodeId, MemberInfo>;

/// A live view of the members. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Membership {
    node: NodeId,
    members: watch::Receiver<Arc<Members>>,
}

impl Membership {
    pub(crate) fn members(&self) -> Arc<Members> {
        self.members.borrow().clone()
    }

    pub(crate) fn client(&self, id: NodeId) -> Option<Client> {
        self.members.borrow().get(&id)?.client.clone()
    }

    /// Fetches one member's status.
    pub(crate) async fn peer_status(&self, id: NodeId) -> Result<proto::StatusReply, Status> {
        match self.members().get(&id).cloned() {
            Some(member) => call_peer(member, status).await,
            None => Err(Status::not_found("not a member")),
        }
    }

    /// Fetches the status of every peer.
    pub(crate) async fn peer_statuses(&self) -> PeerResponses<proto::StatusReply> {
        self.call_peers(status).await
    }

    /// Sends an opaque query to the control plane of every peer.
    pub(crate) async fn query_peers(&self, query: Bytes) -> PeerResponses<proto::AskReply> {
        let call = |mut client: Client| {
            let query = query.clone();
            async move { client.ask(proto::AskRequest { query }).await }
        };
        self.call_peers(call).await
    }

    async fn call_peers<T, F>(&self, call: impl Fn(Client) -> F) -> PeerResponses<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let members = self.members();
        let peers = members.iter().filter(|(id, _)| **id != self.node);
        let calls = peers.map(|(id, member)| {
            let response = call_peer(member.clone(), &call);
            async { (*id, response.await) }
        });
        join_all(calls).await.into_iter().collect()
    }
}

/// The response or error from each peer.
pub(crate) type PeerResponses<T> = BTreeMap<NodeId, Result<T, Status>>;

async fn status(mut client: Client) -> Result<Response<proto::StatusReply>, Status> {
    client.status(proto::StatusRequest {}).await
}

async fn call_peer<T, F>(member: MemberInfo, call: impl FnOnce(Client) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let Some(client) = member.client else {
        return Err(Status::unavailable(format!("invalid address {}", member.address)));
    };
    match tokio::time::timeout(STATUS_TIMEOUT, call(client)).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => {
            let message = format!("no response within {} ms", STATUS_TIMEOUT.as_millis());
            Err(Status::deadline_exceeded(message))
        }
    }
}

/// A task that keeps the member view in sync with the log.
pub(crate) struct MembershipWatcher {
    transport: Transport,
    cluster: ClusterId,
    members: watch::Sender<Arc<Members>>,
}

impl MembershipWatcher {
    /// Creates a view that uses the static list until the log is initialized.
    pub(crate) fn new(
        transport: Transport,
        cluster: ClusterId,
    ) -> Result<(Self, Membership), BootstrapError> {
        let mut configured = Members::new();
        for (id, address) in &transport.members {
            let client = match *id == transport.node {
                true => None,
                false => Some(transport.client(*id, address, Some(cluster)).map_err(|error| {
                    let (peer, address, message) = (*id, address.clone(), error.to_string());
                    BootstrapError::Address { peer, address, reason: message }
                })?),
            };
            configured.insert(*id, MemberInfo { address: address.clone(), is_voter: true, client });
        }
        let node = transport.node;
        let (sender, members) = watch::channel(Arc::new(configured));
        Ok((Self { transport, cluster, members: sender }, Membership { node, members }))
    }

    /// Runs until the store or Raft stops.
    pub(crate) async fn run(self, raft: Raft, stop: CancellationToken) {
        let mut metrics = raft.server_metrics();
        loop {
            let stored = metrics.borrow_watched().membership_config.clone();
            self.update(stored.membership());
            tokio::select! {
                () = stop.cancelled() => return,
                changed = metrics.changed() => if changed.is_err() { return },
            }
        }
    }

    fn update(&self, config: &MembershipConfig) {
        let voters: BTreeSet<NodeId> = config.voter_ids().collect();
        if voters.is_empty() {
            return;
        }
        let previous = self.members.borrow().clone();
        let members: Members = config
            .nodes()
            .map(|(id, peer)| {
                let address = self.transport.members.get(id).unwrap_or(&peer.address);
                (*id, self.member_info(*id, address, voters.contains(id), previous.get(id)))
            })
            .collect();
        let same = |(a, b): ((&NodeId, &MemberInfo), (&NodeId, &MemberInfo))| {
            a.0 == b.0 && a.1.address == b.1.address && a.1.is_voter == b.1.is_voter
        };
        if previous.len() != members.len() || !previous.iter().zip(&members).all(same) {
            tracing::info!(%config, "membership changed");
            self.members.send_replace(Arc::new(members));
        }
    }

    /// Builds a member entry, reusing the existing client if the address is unchanged.
    fn member_info(
        &self,
        id: NodeId,
        address: &str,
        is_voter: bool,
        previous: Option<&MemberInfo>,
    ) -> MemberInfo {
        let existing = previous.filter(|previous| previous.address == address);
        let client = match existing {
            Some(existing) => existing.client.clone(),
            None if id == self.transport.node => None,
            None => match self.transport.client(id, address, Some(self.cluster)) {
                Ok(client) => Some(client),
                Err(error) => {
                    tracing::error!(id, address, %error, "invalid member address");
                    None
                }
            },
        };
        MemberInfo { address: address.to_owned(), is_voter, client }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Peer;

    fn config(voters: &[u64], members: &[(u64, &str)]) -> MembershipConfig {
        let members: BTreeMap<u64, Peer> = members
            .iter()
            .map(|(id, address)| (*id, Peer { address: (*address).to_owned() }))
            .collect();
        MembershipConfig::new(vec![voters.iter().copied().collect()], members).unwrap()
    }

    #[tokio::test]
    async fn takes_members_from_log_and_addresses_from_list() {
        let configured = [(1, "127.0.0.1:1"), (2, "127.0.0.1:22")];
        let members = configured.map(|(id, address)| (id, address.to_owned())).into();
        let transport = Transport { node: 1, members, has_listener: true, tls: None };
        let (watcher, membership) = MembershipWatcher::new(transport, ClusterId(7)).unwrap();
        watcher.update(&MembershipConfig::default());
        assert!(
            membership.client(2).is_some() && membership.client(1).is_none(),
            "the static list applies at first"
        );

        let logged = [(1, "127.0.0.1:1"), (2, "127.0.0.1:2"), (4, "127.0.0.1:4")];
        watcher.update(&config(&[1, 2], &logged));
        let current = membership.members();
        let actual: Vec<_> = current.iter().map(|(id, k)| (*id, &*k.address, k.is_voter)).collect();
        let moved = [(1, "127.0.0.1:1", true), (2, "127.0.0.1:22", true)];
        assert_eq!(actual, [&moved[..], &[(4, "127.0.0.1:4", false)]].concat());
        assert!(membership.client(4).is_some());

        watcher.update(&config(&[1, 4], &[(1, "127.0.0.1:1"), (4, "127.0.0.1:4")]));
        assert!(membership.members()[&4].is_voter);
        assert!(membership.client(2).is_none(), "node 2 is listed but was removed");
    }
}
