//! Membership changes on the leader. A new node joins as a learner and is promoted once it has
//! caught up. A removal must leave a majority that can commit writes.
//!
//! Changing the voters uses joint consensus: one entry with both configurations, then one with the
//! new configuration. If the leader fails in between, the next leader finishes the change.
//!
//! Changes run one at a time, and each is appended only if the membership that it was checked
//! against is still the latest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::alias::StoredMembershipOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::sync::MutexGuard;
use tokio::time::Instant;
use tonic::Code;

use super::admin::{AdminOutcome, not_a_member};
use super::network::Client;
use super::node::{ProposalResult, Raft, RaftNode};
use super::read_index::ReadIndexError;
use super::types::{LogId, MembershipConfig, NodeId, Peer, Types};
use crate::codec::{self, cluster_bytes};
use crate::options::Mutant;
use crate::proto;
use crate::proto::administer_request::{Learner, Promotion};
use crate::store::lock;
use crate::upgrade::SupportedVersions;

/// Maximum replication lag, in entries, at which a learner can be promoted.
const MAX_LAG: u64 = 1000;

/// Maximum cluster size, including learners. The leader replicates every entry to each member, and
/// more than seven voters only slow down writes.
const MAX_MEMBERS: usize = 9;

/// A DNS name of at most 253 bytes, plus a port.
const MAX_ADDRESS_BYTES: usize = 260;

type Change = ChangeMembers<NodeId, Peer>;

/// A membership and the ID of its log entry.
type StoredMembership = Arc<StoredMembershipOf<Types>>;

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
        let _guard = self.lock_membership().await?;
        let checked = self.confirmed_membership().await?;
        let membership = checked.membership();
        self.check_replacement(membership, id, replaces)?;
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
        let prepare = self.prepare_learner(id, address);
        let Ok(prepared) = tokio::time::timeout(self.timers.request_timeout(), prepare).await
        else {
            return Err(AdminOutcome::Unavailable(format!(
                "node {id} did not respond at {address}"
            )));
        };
        prepared?;

        let peer = Peer { address: address.clone() };
        self.change_membership(Change::AddNodes(BTreeMap::from([(id, peer)])), &checked).await?;
        tracing::info!(id, address, "learner added");
        Ok(AdminOutcome::Done(id))
    }

    /// Verifies that the node is reachable and waiting to join, and has it persist the cluster ID
    /// before it becomes a member.
    async fn prepare_learner(&self, id: NodeId, address: &str) -> Result<(), AdminOutcome> {
        let mut client = self.verify_learner(id, address).await.map_err(AdminOutcome::Rejected)?;

        let request =
            proto::FormRequest { from: self.node(), cluster: cluster_bytes(self.cluster) };
        let Err(status) = client.form(request).await else { return Ok(()) };
        let error = status.message();
        if status.code() == Code::FailedPrecondition {
            return Err(AdminOutcome::Rejected(format!(
                "node {id} rejected the cluster ID: {error}"
            )));
        }
        Err(AdminOutcome::Unavailable(format!("node {id} did not confirm the cluster ID: {error}")))
    }

    /// Returns a client for the node, if it is waiting to be added to this cluster.
    async fn verify_learner(&self, id: NodeId, address: &str) -> Result<Client, String> {
        let hint =
            format!("start it there with an empty data directory, `--node-id {id}` and `--join`");
        let client = self.transport.client(id, address, None);
        let mut client = client.map_err(|error| format!("invalid address {address}: {error}"))?;
        let hello = client.hello(proto::HelloRequest { from: self.node() });
        let hello = hello.await.map_err(|status| {
            format!("node {id} is unreachable at {address} ({}): {hint}", status.message())
        })?;
        let hello = hello.into_inner();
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
        Ok(client)
    }

    /// Promotes a learner that has caught up to voter, optionally replacing another node.
    pub(super) async fn promote(&self, request: Promotion) -> AdminOutcome {
        self.try_promote(request).await.unwrap_or_else(|outcome| outcome)
    }

    async fn try_promote(
        &self,
        Promotion { id, replaces }: Promotion,
    ) -> Result<AdminOutcome, AdminOutcome> {
        let guard = self.lock_membership().await?;
        let checked = self.confirmed_membership().await?;
        let membership = checked.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let outgoing = membership.get_node(&replaces).map(|_| replaces);
        if membership.get_node(&id).is_none() {
            let member_ids = membership.nodes().map(|(id, _)| id);
            return Err(AdminOutcome::Rejected(not_a_member(id, member_ids)));
        }
        self.check_replacement(membership, id, replaces)?;
        if voters.contains(&id) {
            return Ok(AdminOutcome::Reconfigured { node: id, voters });
        }
        if outgoing == Some(self.node()) {
            return Err(self.transfer(None).await.into_redirect());
        }
        let unreachable = self.unreachable_members().await;
        if let Some(reason) = unreachable.get(&id) {
            return Err(AdminOutcome::Unavailable(format!("node {id} cannot vote yet ({reason})")));
        }
        let Some(lag) = self.replication_lag(id) else {
            return Err(AdminOutcome::Unavailable(format!(
                "node {id} has not received the log yet"
            )));
        };
        if lag > MAX_LAG {
            return Err(AdminOutcome::Unavailable(format!(
                "node {id} is {lag} entries behind: it can be promoted once it has caught up"
            )));
        }
        let link = self.membership.links().remove(&id);
        if !link.is_some_and(|link| lock(&link.observed).reaches_this_node) {
            return Err(AdminOutcome::Unavailable(format!(
                "node {id} has not connected to node {} yet",
                self.node()
            )));
        }
        let mut new_voters = voters.clone();
        new_voters.insert(id);
        if let Some(outgoing) = outgoing {
            new_voters.remove(&outgoing);
        }

        // A broken link takes seconds to time out, and must not hold up the learner's removal. The
        // precondition of the change detects any other change in between.
        drop(guard);
        let mut responding = new_voters.clone();
        responding.retain(|voter| !unreachable.contains_key(voter));
        self.check_links(id, &responding).await?;
        let _guard = self.lock_membership().await?;

        self.check_new_voters(&voters, &new_voters, &unreachable).await?;
        let mut changes = vec![Change::AddVoterIds(BTreeSet::from([id]))];
        changes.extend(outgoing.map(|outgoing| removal(outgoing, &voters)));
        self.change_membership(Change::Batch(changes), &checked).await?;
        tracing::info!(id, replaces, "learner promoted");
        Ok(AdminOutcome::Reconfigured { node: id, voters: new_voters })
    }

    /// Checks that a learner and each of `voters` can connect to each other. Otherwise, its vote
    /// would not help to replace the leader.
    async fn check_links(
        &self,
        learner: NodeId,
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), AdminOutcome> {
        let probes = self.probe_links_between(voters).await;

        let mut broken = Vec::new();
        for &voter in voters {
            if !probes.reaches(learner, voter) {
                broken.push(format!("node {learner} cannot reach node {voter}"));
            }
            if !probes.reaches(voter, learner) {
                broken.push(format!("node {voter} cannot reach node {learner}"));
            }
        }
        if broken.is_empty() {
            return Ok(());
        }
        Err(AdminOutcome::Unavailable(format!(
            "{}: check the firewalls, the certificates and the path MTU",
            broken.join(", ")
        )))
    }

    /// Rejects a replacement that would only remove a member, or only add one.
    fn check_replacement(
        &self,
        membership: &MembershipConfig,
        id: NodeId,
        replaces: NodeId,
    ) -> Result<(), AdminOutcome> {
        if id == replaces {
            return Err(AdminOutcome::Rejected(format!(
                "node {id} cannot replace itself: node IDs are never reused, so give the new node \
                 another --node-id"
            )));
        }

        let is_voter = membership.voter_ids().any(|voter| voter == id);
        let replaces_member = membership.get_node(&replaces).is_some();
        if is_voter && replaces_member {
            return Err(AdminOutcome::Rejected(format!(
                "node {id} is already a voter, so it cannot replace node {replaces}: start a new \
                 node, or shrink the cluster with `higuma cluster remove`"
            )));
        }

        if membership.voter_ids().eq([replaces]) {
            return Err(AdminOutcome::Rejected(format!(
                "node {replaces} is the only voter: add node {id} with `higuma cluster add`, and \
                 then run `higuma cluster remove {replaces}`"
            )));
        }
        if replaces == 0 || replaces_member {
            return Ok(());
        }

        if !self.applied.borrow().removed.contains(replaces) {
            let member_ids = membership.nodes().map(|(id, _)| id);
            return Err(AdminOutcome::Rejected(not_a_member(replaces, member_ids)));
        }
        // A replacement that has completed can be repeated.
        if !is_voter {
            return Err(AdminOutcome::Rejected(format!(
                "node {replaces} has already been removed or replaced: to add node {id} as another \
                 voter, use `higuma cluster add`"
            )));
        }
        Ok(())
    }

    /// Removes a node from the cluster.
    pub(super) async fn remove(&self, id: NodeId) -> AdminOutcome {
        self.try_remove(id).await.unwrap_or_else(|outcome| outcome)
    }

    async fn try_remove(&self, id: NodeId) -> Result<AdminOutcome, AdminOutcome> {
        let _guard = self.lock_membership().await?;
        let checked = self.confirmed_membership().await?;
        let membership = checked.membership();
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
            let unreachable = self.unreachable_members().await;
            self.check_new_voters(&voters, &new_voters, &unreachable).await?;
        }
        if id == self.node() {
            if !self.probe_all_links().await.can_elect_leader(&new_voters) {
                let reason = "the remaining voters cannot reach each other".to_owned();
                return Err(AdminOutcome::Rejected(reason));
            }
            return Err(self.transfer(None).await.into_redirect());
        }
        self.change_membership(removal(id, &voters), &checked).await?;
        tracing::info!(id, "member removed");
        Ok(AdminOutcome::Reconfigured { node: id, voters: new_voters })
    }

    /// Waits for other changes to finish.
    async fn lock_membership(&self) -> Result<MutexGuard<'_, ()>, AdminOutcome> {
        let guard = tokio::time::timeout(self.timers.leader_timeout(), self.reconfig_lock.lock());
        guard.await.map_err(|_| change_in_progress())
    }

    /// Returns the membership once it is confirmed by a quorum, applied locally and not changing.
    pub(super) async fn confirmed_membership(&self) -> Result<StoredMembership, AdminOutcome> {
        let timeout = self.timers.leader_timeout();
        let index = self.confirm_leadership(timeout).await.map_err(|error| match error {
            ReadIndexError::NotLeader(leader) => AdminOutcome::NotLeader(leader),
            ReadIndexError::Unavailable(reason) => {
                AdminOutcome::Unavailable(format!("no quorum: {reason}"))
            }
        })?;
        if !self.wait_applied(index, timeout).await {
            return Err(AdminOutcome::Unavailable(format!("entry {index} is not applied yet")));
        }
        self.wait_for_stable_membership().await.ok_or_else(change_in_progress)
    }

    /// Waits until no membership change, such as a leader's address update, is in progress.
    async fn wait_for_stable_membership(&self) -> Option<StoredMembership> {
        let mut metrics = self.raft.server_metrics();
        let stable = async {
            loop {
                let current = metrics.borrow_watched().clone();
                let committed = current.committed_membership_config;
                if current.membership_config == committed
                    && committed.membership().get_joint_config().len() < 2
                {
                    return Some(committed);
                }
                metrics.changed().await.ok()?;
            }
        };
        tokio::time::timeout(self.timers.leader_timeout(), stable).await.ok()?
    }

    /// Returns the members that do not respond or do not sync entries, each with the reason.
    async fn unreachable_members(&self) -> BTreeMap<NodeId, String> {
        let mut unreachable = BTreeMap::new();
        for (id, status) in self.membership.probe_peers().await {
            if let Err(status) = status {
                unreachable.insert(id, status.message().to_owned());
            }
        }
        for id in self.membership.members().keys() {
            if let Some(problem) = self.replication_problem(*id) {
                unreachable.entry(*id).or_insert(problem);
            }
        }
        unreachable
    }

    /// Checks that `new_voters` could commit writes without the `unreachable` members.
    async fn check_new_voters(
        &self,
        voters: &BTreeSet<NodeId>,
        new_voters: &BTreeSet<NodeId>,
        unreachable: &BTreeMap<NodeId, String>,
    ) -> Result<(), AdminOutcome> {
        if let Some(reason) = quorum_error(new_voters, unreachable) {
            return Err(AdminOutcome::Rejected(reason));
        }

        let mut unusable = unreachable.clone();
        for id in self.low_disks() {
            unusable.entry(id).or_insert_with(|| "its disk is nearly full".to_owned());
        }
        // If full disks already stop writes, replacing those nodes is the remedy.
        if quorum_error(voters, &unusable).is_none()
            && let Some(reason) = quorum_error(new_voters, &unusable)
        {
            return Err(AdminOutcome::Rejected(reason));
        }

        self.check_test_entry_is_synced(new_voters).await
    }

    /// Checks that a majority of `voters` syncs a new entry. Nothing else reveals a disk that hangs
    /// in an idle cluster.
    async fn check_test_entry_is_synced(
        &self,
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), AdminOutcome> {
        let timeout = self.timers.leader_timeout();
        let command = codec::encode_compact(0).expect("invariant: a number can be encoded");
        let index = match self.propose(command, timeout).await {
            ProposalResult::Applied { index, .. } => index,
            ProposalResult::NotLeader(leader) => return Err(AdminOutcome::NotLeader(leader)),
            ProposalResult::Busy(reason) | ProposalResult::Unknown(reason) => {
                return Err(AdminOutcome::Unavailable(format!("a test write failed: {reason}")));
            }
        };

        let deadline = Instant::now() + timeout;
        let mut metrics = self.raft.metrics();
        loop {
            let mut unsynced = BTreeMap::new();
            for id in voters.iter().filter(|id| self.synced_index(**id) < Some(index)) {
                unsynced.insert(*id, "it did not sync a test write".to_owned());
            }
            let Some(reason) = quorum_error(voters, &unsynced) else {
                return Ok(());
            };

            let leader = self.leader();
            if leader != Some(self.node()) {
                return Err(AdminOutcome::NotLeader(leader));
            }
            let changed = tokio::time::timeout_at(deadline, metrics.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return Err(AdminOutcome::Rejected(reason));
            }
        }
    }

    /// Returns the number of entries not yet replicated to a member, or `None` if it has none.
    fn replication_lag(&self, id: NodeId) -> Option<u64> {
        let last = self.raft.metrics().borrow_watched().last_log_index.unwrap_or_default();
        Some(last.saturating_sub(self.synced_index(id)?))
    }

    /// Commits a change, unless the membership is no longer the one that was `checked`.
    async fn change_membership(
        &self,
        change: Change,
        checked: &StoredMembership,
    ) -> Result<(), AdminOutcome> {
        let timeout = self.timers.request_timeout();
        let commit = commit_change(&self.raft, change, *checked.log_id());
        let Ok(result) = tokio::time::timeout(timeout, commit).await else {
            let reason = format!("not committed within {} s", timeout.as_secs());
            return Err(AdminOutcome::Unknown(reason));
        };
        let Err(error) = result else { return Ok(()) };

        // If only the second entry failed, the next leader finishes the change.
        let current = self.raft.server_metrics().borrow_watched().membership_config.clone();
        if current.membership().get_joint_config() != checked.membership().get_joint_config() {
            return Err(AdminOutcome::Unknown(error.to_string()));
        }

        Err(match error.api_error() {
            Some(ClientWriteError::ForwardToLeader(forward)) => {
                AdminOutcome::NotLeader(forward.leader_id)
            }
            Some(
                ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
            ) => change_in_progress(),
            Some(ClientWriteError::ChangeMembershipError(error)) => {
                AdminOutcome::Rejected(error.to_string())
            }
            Some(ClientWriteError::LogEntryDiscarded(_)) | None => {
                AdminOutcome::Unknown(error.to_string())
            }
        })
    }
}

/// Commits a change if the latest membership is still the one in the entry `based_on`.
async fn commit_change(
    raft: &Raft,
    change: Change,
    based_on: Option<LogId>,
) -> Result<(), RaftError<Types, ClientWriteError<Types>>> {
    let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: based_on };
    let keep_removed_as_learners = false;
    raft.change_membership_if(change, keep_removed_as_learners, [unchanged]).await?;
    Ok(())
}

fn change_in_progress() -> AdminOutcome {
    AdminOutcome::Unavailable("another membership change is in progress".to_owned())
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
            "the cluster would lose quorum: {live} of {} voters would be healthy, and {} \
             are needed. Repair or replace {}",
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
        if let Err(error) = commit_change(raft, noop, pending).await {
            tracing::warn!(%error, "failed to finish membership change");
        }
    }
    pending
}

/// Records the leader's changed address in the log, where nodes added later learn it.
pub(super) async fn publish_address(raft: &Raft, leader: NodeId, address: &str) {
    let committed = raft.server_metrics().borrow_watched().committed_membership_config.clone();
    let recorded = committed.membership().get_node(&leader);
    if recorded.is_some_and(|recorded| recorded.address != address) {
        let peer = Peer { address: address.to_owned() };
        let change: Change = ChangeMembers::SetNodes(BTreeMap::from([(leader, peer)]));
        if let Err(error) = commit_change(raft, change, *committed.log_id()).await {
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
        assert!(reason.contains("1 of 2 voters would be healthy, and 2 are needed"), "{reason}");
        assert!(reason.ends_with("node 3 (down)"), "{reason}");
        assert!(quorum_error(&voters(&[1, 2, 3, 4]), &unreachable(&[3, 4])).is_some());
    }
}
