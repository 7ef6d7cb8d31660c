//! The current cluster members and the clients for calling them.
//!
//! Membership comes from the log, or from the static list until the log is initialized. If both
//! contain a node, the list's address wins, because the member may have moved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::link::{Link, Links, with_timeout};
use super::network::Client;
use super::node::Raft;
use super::types::{MembershipConfig, NodeId};
use crate::bootstrap::BootstrapError;
use crate::options::Timers;
use crate::proto;
use crate::store::lock;

/// Timeout for querying a peer that is already known to be unreachable. It is short, so that a
/// failed member does not slow down every query. Probes detect its return with the full timeout.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(500);

/// This node's view of one member.
#[derive(Clone)]
pub(crate) struct MemberInfo {
    pub(crate) address: String,
    /// False for a learner, which receives the log but does not vote.
    pub(crate) is_voter: bool,
    /// `None` for this node, or if the address is invalid.
    link: Option<Arc<Link>>,
}

pub(crate) type Members = BTreeMap<NodeId, MemberInfo>;

/// A live view of the members. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Membership {
    node: NodeId,
    timers: Timers,
    members: watch::Receiver<Arc<Members>>,
}

impl Membership {
    pub(crate) fn members(&self) -> Arc<Members> {
        self.members.borrow().clone()
    }

    /// Returns a peer's client for requests that may be large.
    pub(crate) fn client(&self, id: NodeId) -> Option<Client> {
        Some(self.members.borrow().get(&id)?.link.as_ref()?.bulk.clone())
    }

    /// Returns a peer's client for small requests.
    pub(crate) fn control_client(&self, id: NodeId) -> Option<Client> {
        Some(self.members.borrow().get(&id)?.link.as_ref()?.control.clone())
    }

    /// Returns the link to each peer.
    pub(super) fn links(&self) -> BTreeMap<NodeId, Arc<Link>> {
        let members = self.members.borrow();
        members.iter().filter_map(|(id, member)| Some((*id, member.link.clone()?))).collect()
    }

    /// Returns the peers that do not answer heartbeats or probes, each with the reason.
    pub(crate) fn unreachable_peers(&self) -> BTreeMap<NodeId, String> {
        let mut unreachable = BTreeMap::new();
        for (id, member) in self.members.borrow().iter() {
            if let Some(link) = &member.link
                && let Some(reason) = link.unreachable_reason(self.timers.status_timeout())
            {
                unreachable.insert(*id, reason);
            }
        }
        unreachable
    }

    /// Returns the peers that have not responded yet, or not since their last failure.
    pub(super) fn unconfirmed_peers(&self) -> Vec<NodeId> {
        let mut links = self.links();
        links.retain(|_, link| lock(&link.observed).reachable_since.is_none());
        links.into_keys().collect()
    }

    /// Returns whether this node can serve as the leader of `config`: its entries reach a majority,
    /// and no majority is unable to forward requests to it.
    pub(super) fn can_lead(&self, config: &MembershipConfig) -> bool {
        let mut replicating = BTreeSet::from([self.node]);
        let mut cannot_connect = BTreeSet::new();
        for (id, member) in self.members.borrow().iter() {
            let Some(link) = &member.link else { continue };
            if link.unreachable_reason(self.timers.status_timeout()).is_some() {
                continue;
            }

            let observed = lock(&link.observed);
            if !observed.is_replication_blocked {
                replicating.insert(*id);
            }
            // After this node starts, the peer's next probe corrects its report.
            let reported_for = observed.cannot_connect_since.map(|since| since.elapsed());
            if reported_for > Some(self.timers.request_timeout()) {
                cannot_connect.insert(*id);
            }
        }
        is_quorum(config, &replicating) && !is_quorum(config, &cannot_connect)
    }

    /// Fetches the status of every peer.
    pub(crate) async fn peer_statuses(&self) -> PeerResponses<proto::StatusReply> {
        let timeout = self.timers.status_timeout();
        let call =
            |link: Arc<Link>| async move { self.query(&link, self.status(&link, timeout)).await };
        self.call_peers(call).await
    }

    /// Fetches the status of every peer, and opens both connections to it if they are closed.
    pub(super) async fn probe_peers(&self) -> PeerResponses<proto::StatusReply> {
        let timeout = self.timers.status_timeout();
        let call = |link: Arc<Link>| async move {
            let mut bulk = link.bulk.clone();
            let hello = with_timeout(timeout, bulk.hello(proto::HelloRequest { from: self.node }));
            let (reply, _) = tokio::join!(self.status(&link, timeout), hello);
            reply
        };
        self.call_peers(call).await
    }

    /// Sends an opaque query to the control plane of every peer.
    pub(crate) async fn query_peers(&self, query: Bytes) -> PeerResponses<proto::AskReply> {
        let timeout = self.timers.status_timeout();
        let call = |link: Arc<Link>| {
            let request = proto::AskRequest { query: query.clone() };
            let mut client = link.bulk.clone();
            async move { self.query(&link, with_timeout(timeout, client.ask(request))).await }
        };
        self.call_peers(call).await
    }

    /// Fetches a peer's status and records it on the link.
    async fn status(&self, link: &Link, timeout: Duration) -> Result<proto::StatusReply, Status> {
        let mut client = link.control.clone();
        let reply = link.measure(timeout, client.status(proto::StatusRequest::default())).await?;

        let mut observed = lock(&link.observed);
        observed.record_sync_time(reply.sync_micros);
        observed.term = reply.term;
        observed.is_disk_low = reply.disk_low;
        observed.unreachable.clone_from(&reply.unreachable);
        observed.behind_black_hole.clone_from(&reply.behind_black_hole);
        observed.reaches_this_node = !reply.unconfirmed.contains(&self.node);
        // If its probes do not reach other members either, another leader would be no better.
        if reply.unreachable.contains(&self.node) || reply.behind_black_hole == [self.node] {
            observed.cannot_connect_since.get_or_insert_with(Instant::now);
        } else {
            observed.cannot_connect_since = None;
        }
        Ok(reply)
    }

    /// Waits for a peer's `response`, but only briefly if the peer is known to be unreachable.
    async fn query<T>(
        &self,
        link: &Link,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let Some(reason) = link.unreachable_reason(self.timers.status_timeout()) else {
            return response.await;
        };

        // A distant peer can take longer to refuse a connection or a certificate, so the short
        // timeout must not replace the reason that a probe has found.
        match tokio::time::timeout(UNREACHABLE_TIMEOUT, response).await {
            Ok(result) => result,
            Err(_) => Err(Status::unavailable(reason)),
        }
    }

    async fn call_peers<T, F>(&self, call: impl Fn(Arc<Link>) -> F) -> PeerResponses<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut responses = PeerResponses::new();
        let mut calls = Vec::new();
        for (&id, member) in self.members().iter() {
            if let Some(link) = &member.link {
                let response = call(link.clone());
                calls.push(async move { (id, response.await) });
            } else if id != self.node {
                let error = Status::unavailable(format!("invalid address {}", member.address));
                responses.insert(id, Err(error));
            }
        }

        responses.extend(join_all(calls).await);
        responses
    }
}

/// The response or error from each peer.
pub(crate) type PeerResponses<T> = BTreeMap<NodeId, Result<T, Status>>;

/// Returns whether `nodes` include a majority of the voters, or of both sets of voters during a
/// membership change.
pub(super) fn is_quorum(config: &MembershipConfig, nodes: &BTreeSet<NodeId>) -> bool {
    let is_majority =
        |voters: &BTreeSet<NodeId>| voters.intersection(nodes).count() > voters.len() / 2;
    config.get_joint_config().iter().all(is_majority)
}

/// A task that keeps the member view in sync with the log.
pub(crate) struct MembershipWatcher {
    links: Arc<Links>,
    members: watch::Sender<Arc<Members>>,
}

impl MembershipWatcher {
    /// Creates a view that uses the static list until the log is initialized.
    pub(crate) fn new(
        links: Arc<Links>,
        timers: Timers,
    ) -> Result<(Self, Membership), BootstrapError> {
        let node = links.transport.node;
        let mut configured = Members::new();
        for (id, address) in &links.transport.members {
            let mut member = MemberInfo { address: address.clone(), is_voter: true, link: None };
            if *id != node {
                let link = links.get(*id, address).map_err(|error| BootstrapError::Address {
                    peer: *id,
                    address: address.clone(),
                    reason: error.to_string(),
                })?;
                member.link = Some(link);
            }
            configured.insert(*id, member);
        }

        let (sender, members) = watch::channel(Arc::new(configured));
        Ok((Self { links, members: sender }, Membership { node, timers, members }))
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
                let address = self.links.address(*id, &peer.address);
                let member = MemberInfo {
                    address: address.to_owned(),
                    is_voter: voters.contains(id),
                    link: self.link(*id, address),
                };
                (*id, member)
            })
            .collect();
        for removed in previous.keys().filter(|id| !members.contains_key(id)) {
            self.links.remove(*removed);
        }
        let same = |(a, b): ((&NodeId, &MemberInfo), (&NodeId, &MemberInfo))| {
            a.0 == b.0 && a.1.address == b.1.address && a.1.is_voter == b.1.is_voter
        };
        if previous.len() != members.len() || !previous.iter().zip(&members).all(same) {
            tracing::info!(%config, "membership changed");
            self.members.send_replace(Arc::new(members));
        }
    }

    fn link(&self, id: NodeId, address: &str) -> Option<Arc<Link>> {
        if id == self.links.transport.node {
            return None;
        }
        let link = self.links.get(id, address);
        link.inspect_err(|error| tracing::error!(id, address, %error, "invalid member address"))
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::ClusterId;

    use super::*;
    use crate::raft::network::Transport;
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
        let links = Arc::new(Links::new(transport, ClusterId(7)));
        let (watcher, membership) = MembershipWatcher::new(links, Timers::default()).unwrap();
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
