//! Membership changes on the leader. A new node joins as a learner and is promoted once it has
//! caught up. A removal must leave a reachable majority.
//!
//! Changing the voters uses joint consensus: one entry with both configurations, then one with the
//! new configuration. If the leader fails in between, the next leader finishes the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::admin::{AdminOutcome, MAX_LAG, not_a_member};
use super::network::Transport;
use super::node::{Raft, RaftNode};
use super::read_index::ReadIndexError;
use super::types::{LogId, MembershipConfig, NodeId, Peer};
use crate::codec::cluster_bytes;
use crate::options::Mutant;
use crate::proto;
use crate::proto::administer_request::{Learner, Promotion};
use crate::upgrade::SupportedVersions;

/// Maximum cluster size, including learners. The leader replicates every entry to each member, and
/// more than seven voters only slow down writes.
const MAX_MEMBERS: usize = 9;

/// Timeout for confirming leadership.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for committing a change, which takes two entries.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for an RPC to a joining node, which syncs at most one small file.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// A DNS name of at most 253 bytes, plus a port.
const MAX_ADDRESS_BYTES: usize = 260;

type Change = ChangeMembers<NodeId, Peer>;

impl RaftNode {
    /// Adds a node that is waiting to join as a non-voting learner.
    pub(super) async fn add_learner(&self, request: Learner) -> AdminOutcome {
        self.try_add_learner(request).await.unwrap_or_else(|outcome| outcome)
    }

    async fn try_add_learner(&self, request: Learner) -> Result<AdminOutcome, AdminOutcome> {
        let Learner { id, ref address, replaces } = request;
        if id == 0 || !is_valid_address(address) {
            return Err(AdminOutcome::Rejected(format!(
                "invalid node {id} at {address:?}: expected an ID of at least 1 and an \
                 address HOST:PORT"
            )));
        }
        if !self.transport.has_listener {
            return Err(AdminOutcome::Rejected(format!(
                "this single node does not listen for peers: restart it with `--node-id {} \
                 --members {0}=HOST:PORT`, using its own address, then try again",
                self.node()
            )));
        }
        let _guard = self.reconfig_lock.lock().await;
        let membership = self.confirmed_membership().await?;
        match membership.get_node(&id) {
            Some(peer) if peer.address == *address => return Ok(AdminOutcome::Done(id)),
            Some(peer) => {
                return Err(AdminOutcome::Rejected(format!(
                    "node {id} is already a member, at {}",
                    peer.address
                )));
            }
            None => {}
        }
        let highest = self.applied.borrow().removed.highest();
        if id <= highest && Mutant::active(self.mutant) != Some(Mutant::ReuseNodeIds) {
            return Err(AdminOutcome::Rejected(format!(
                "cannot add node {id}: node IDs are never reused, and {highest} has been \
                 used. Use {} or higher, also in the new node's --node-id",
                highest + 1
            )));
        }
        let members = self.membership.members();
        let has_address =
            |member: &&NodeId| members[*member].address == *address && **member != replaces;
        if let Some(holder) = members.keys().find(has_address) {
            return Err(AdminOutcome::Rejected(format!(
                "{address} is the address of node {holder}"
            )));
        }
        if members.len() >= MAX_MEMBERS {
            return Err(AdminOutcome::Rejected(format!(
                "a cluster has at most {MAX_MEMBERS} nodes: remove one first"
            )));
        }
        self.prepare_learner(id, address).await.map_err(AdminOutcome::Rejected)?;
        let peer = Peer { address: address.clone() };
        self.change_membership(Change::AddNodes(BTreeMap::from([(id, peer)])), true).await?;
        tracing::info!(id, address, "learner added");
        Ok(AdminOutcome::Done(id))
    }

    /// Verifies that the node is reachable and waiting to join, and has it persist the cluster ID
    /// before it becomes a member.
    async fn prepare_learner(&self, id: NodeId, address: &str) -> Result<(), String> {
        let hint =
            format!("start it there with an empty data directory, `--node-id {id}` and `--join`");
        let links: &Transport = &self.transport;
        let client = links.client(id, address, None);
        let mut client = client.map_err(|error| format!("invalid address {address}: {error}"))?;
        let hello = client.hello(proto::HelloRequest { from: self.node() });
        let hello = match tokio::time::timeout(RPC_TIMEOUT, hello).await {
            Ok(Ok(hello)) => hello.into_inner(),
            Ok(Err(status)) => {
                let reason = status.message();
                return Err(format!("node {id} is unreachable at {address} ({reason}): {hint}"));
            }
            Err(_) => return Err(format!("node {id} is unreachable at {address}: {hint}")),
        };
        if hello.node != id {
            return Err(format!("{address} is node {}, not node {id}", hello.node));
        }
        let cluster_id = cluster_bytes(self.cluster);
        if !hello.cluster.is_empty() && hello.cluster != cluster_id {
            let other = hex::encode(&hello.cluster);
            return Err(format!("node {id} at {address} belongs to cluster {other}: {hint}"));
        }
        if hello.formed || (hello.cluster.is_empty() && !hello.joining) {
            return Err(format!("node {id} at {address} is not waiting to be added: {hint}"));
        }
        let supported =
            SupportedVersions::from_wire(hello.oldest_supported, hello.newest_supported);
        supported.check(self.cluster_version()).map_err(|reason| format!("node {id}: {reason}"))?;
        let request = client.form(proto::FormRequest { from: self.node(), cluster: cluster_id });
        match tokio::time::timeout(RPC_TIMEOUT, request).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => {
                Err(format!("node {id} rejected the cluster ID: {}", status.message()))
            }
            Err(_) => Err(format!("timed out sending the cluster ID to node {id}: try again")),
        }
    }

    /// Promotes a learner that has caught up to voter, optionally replacing another node.
    pub(super) async fn promote(&self, request: Promotion) -> AdminOutcome {
        self.try_promote(request).await.unwrap_or_else(|outcome| outcome)
    }

    async fn try_promote(
        &self,
        Promotion { id, replaces }: Promotion,
    ) -> Result<AdminOutcome, AdminOutcome> {
        let membership = self.confirmed_membership().await?;
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let outgoing = membership.get_node(&replaces).map(|_| replaces);
        if membership.get_node(&id).is_none() {
            let member_ids = membership.nodes().map(|(id, _)| id);
            return Err(AdminOutcome::Rejected(not_a_member(id, member_ids)));
        }
        if voters.contains(&id) && outgoing.is_none() {
            return Ok(AdminOutcome::Done(id));
        }
        if outgoing == Some(self.node()) {
            return Err(self.transfer(None).await.into_redirect());
        }
        let unreachable = self.unreachable_members().await;
        if let Some(reason) = unreachable.get(&id) {
            return Err(AdminOutcome::Rejected(format!("node {id} is unreachable ({reason})")));
        }
        let lag = self.replication_lag(id);
        if lag > MAX_LAG {
            return Err(AdminOutcome::Rejected(format!(
                "node {id} is {lag} entries behind: it can be promoted once it has caught up"
            )));
        }
        let mut new_voters = voters.clone();
        new_voters.insert(id);
        if let Some(outgoing) = outgoing {
            new_voters.remove(&outgoing);
        }
        if let Some(reason) = quorum_error(&new_voters, &unreachable) {
            return Err(AdminOutcome::Rejected(reason));
        }
        let mut changes = vec![Change::AddVoterIds(BTreeSet::from([id]))];
        changes.extend(outgoing.map(|outgoing| removal(outgoing, &voters)));
        self.change_membership(Change::Batch(changes), false).await?;
        tracing::info!(id, replaces, "learner promoted");
        Ok(AdminOutcome::Done(id))
    }

    /// Removes a node from the cluster.
    pub(super) async fn remove(&self, id: NodeId) -> AdminOutcome {
        self.try_remove(id).await.unwrap_or_else(|outcome| outcome)
    }

    async fn try_remove(&self, id: NodeId) -> Result<AdminOutcome, AdminOutcome> {
        let membership = self.confirmed_membership().await?;
        if membership.get_node(&id).is_none() {
            let member_ids = membership.nodes().map(|(id, _)| id);
            return Err(AdminOutcome::Rejected(not_a_member(id, member_ids)));
        }
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let mut new_voters = voters.clone();
        if new_voters.remove(&id) {
            if new_voters.is_empty() {
                return Err(AdminOutcome::Rejected(format!(
                    "cannot remove node {id}: it is the last voter"
                )));
            }
            if let Some(reason) = quorum_error(&new_voters, &self.unreachable_members().await) {
                return Err(AdminOutcome::Rejected(reason));
            }
        }
        if id == self.node() {
            return Err(self.transfer(None).await.into_redirect());
        }
        self.change_membership(removal(id, &voters), false).await?;
        tracing::info!(id, "member removed");
        Ok(AdminOutcome::Done(id))
    }

    /// Returns the membership once it is confirmed by a quorum, applied locally and not changing.
    pub(super) async fn confirmed_membership(&self) -> Result<MembershipConfig, AdminOutcome> {
        let index =
            self.confirm_leadership(CONFIRM_TIMEOUT).await.map_err(|error| match error {
                ReadIndexError::NotLeader(leader) => AdminOutcome::NotLeader(leader),
                ReadIndexError::Unavailable(reason) => {
                    AdminOutcome::Rejected(format!("no quorum: {reason}"))
                }
            })?;
        if !self.wait_applied(index, CONFIRM_TIMEOUT).await {
            return Err(AdminOutcome::Rejected(format!(
                "entry {index} is not applied yet: try again"
            )));
        }
        self.wait_for_stable_membership().await.ok_or_else(|| {
            AdminOutcome::Rejected("another membership change is in progress: try again".into())
        })
    }

    /// Waits until no membership change, such as a leader's address update, is in progress.
    async fn wait_for_stable_membership(&self) -> Option<MembershipConfig> {
        let mut metrics = self.raft.server_metrics();
        let stable = async {
            loop {
                let current = metrics.borrow_watched().clone();
                let committed = current.committed_membership_config;
                if current.membership_config == committed
                    && committed.membership().get_joint_config().len() < 2
                {
                    return Some(committed.membership().clone());
                }
                metrics.changed().await.ok()?;
            }
        };
        tokio::time::timeout(CONFIRM_TIMEOUT, stable).await.ok()?
    }

    /// Returns the unreachable members and their errors.
    async fn unreachable_members(&self) -> BTreeMap<NodeId, String> {
        let statuses = self.membership.peer_statuses().await.into_iter();
        statuses.filter_map(|(id, status)| Some((id, status.err()?.message().to_owned()))).collect()
    }

    /// Returns the number of entries not yet replicated to a member.
    fn replication_lag(&self, id: NodeId) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or_default();
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref());
        matched.map_or(last, |matched: &LogId| last.saturating_sub(matched.index))
    }

    async fn change_membership(&self, change: Change, retain: bool) -> Result<(), AdminOutcome> {
        let attempt = async {
            let first = self.raft.change_membership(change.clone(), retain).await;
            let Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            ))) = first
            else {
                return first;
            };
            self.wait_for_stable_membership().await;
            self.raft.change_membership(change, retain).await
        };
        match tokio::time::timeout(CHANGE_TIMEOUT, attempt).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(AdminOutcome::NotLeader(forward.leader_id))
            }
            Ok(Err(RaftError::APIError(error))) => Err(AdminOutcome::Rejected(error.to_string())),
            Ok(Err(error)) => Err(AdminOutcome::Unknown(error.to_string())),
            Err(_) => Err(AdminOutcome::Unknown(format!(
                "not committed within {} s",
                CHANGE_TIMEOUT.as_secs()
            ))),
        }
    }
}

impl AdminOutcome {
    /// Converts the outcome of a departing leader's transfer into a redirect to the new leader.
    fn into_redirect(self) -> Self {
        match self {
            Self::Done(leader) => Self::NotLeader(Some(leader)),
            Self::Rejected(reason) => {
                Self::Rejected(format!("failed to transfer leadership first: {reason}"))
            }
            other => other,
        }
    }
}

fn is_valid_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    !host.is_empty() && text.len() <= MAX_ADDRESS_BYTES && port.parse::<u16>().is_ok()
}

/// Returns the change that removes a voter or learner.
fn removal(id: NodeId, voters: &BTreeSet<NodeId>) -> Change {
    match voters.contains(&id) {
        true => Change::RemoveVoters(BTreeSet::from([id])),
        false => Change::RemoveNodes(BTreeSet::from([id])),
    }
}

/// Returns an error message unless a majority of `voters` is reachable.
fn quorum_error(
    voters: &BTreeSet<NodeId>,
    unreachable: &BTreeMap<NodeId, String>,
) -> Option<String> {
    let missing: Vec<String> = unreachable
        .iter()
        .filter(|(id, _)| voters.contains(id))
        .map(|(id, reason)| format!("node {id} ({reason})"))
        .collect();
    let live = voters.len() - missing.len();
    (live <= voters.len() / 2).then(|| {
        format!(
            "the cluster would lose quorum: {live} of {} voters would be reachable, and {} \
             are needed. Restart or replace {}",
            voters.len(),
            voters.len() / 2 + 1,
            missing.join(", ")
        )
    })
}

/// Finishes a joint consensus left by an earlier leader. Acts only if the same change was pending
/// at the `previous` check, so its initiator had time to finish it.
pub(super) async fn finish_joint_consensus(raft: &Raft, previous: Option<LogId>) -> Option<LogId> {
    let pending = {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let is_joint = committed.membership().get_joint_config().len() > 1;
        let stable = metrics.membership_config == *committed;
        (*committed.log_id()).filter(|_| is_joint && stable)
    };
    if pending.is_some() && pending == previous {
        tracing::warn!("finishing interrupted membership change");
        let noop: Change = ChangeMembers::AddVoterIds(BTreeSet::new());
        if let Err(error) = raft.change_membership(noop, false).await {
            tracing::warn!(%error, "failed to finish membership change");
        }
    }
    pending
}

/// Records the leader's changed address in the log, where nodes added later learn it.
pub(super) async fn publish_address(raft: &Raft, leader: NodeId, address: &str) {
    let moved = {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let recorded = committed.membership().get_node(&leader).map(|peer| &*peer.address);
        *committed == metrics.membership_config
            && recorded.is_some_and(|recorded| recorded != address)
    };
    if moved {
        let peer = Peer { address: address.to_owned() };
        let change: Change = ChangeMembers::SetNodes(BTreeMap::from([(leader, peer)]));
        if let Err(error) = raft.change_membership(change, true).await {
            tracing::debug!(%error, "failed to publish this node's new address");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_voters_must_have_quorum() {
        let voters = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<_>>();
        let unreachable = |ids: &[NodeId]| {
            ids.iter().map(|id| (*id, "down".to_owned())).collect::<BTreeMap<_, _>>()
        };
        assert_eq!(quorum_error(&voters(&[1, 2, 3]), &unreachable(&[3, 4])), None);
        assert_eq!(quorum_error(&voters(&[1]), &unreachable(&[3])), None);
        let reason = quorum_error(&voters(&[1, 3]), &unreachable(&[3])).unwrap();
        assert!(reason.contains("1 of 2 voters would be reachable, and 2 are needed"), "{reason}");
        assert!(reason.ends_with("node 3 (down)"), "{reason}");
        assert!(quorum_error(&voters(&[1, 2, 3, 4]), &unreachable(&[3, 4])).is_some());
    }
}
