//! The leader's heartbeats, which suppress elections, confirm reads and measure the peers.
//!
//! openraft sends one heartbeat at a time, and its reply waits for the follower's disk. These
//! heartbeats overlap and are answered from memory, so neither distance nor a slow disk spaces them
//! out. On the wire, each is an append without entries or log positions.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use openraft::ServerState;
use openraft::alias::StoredMembershipOf;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::link::Link;
use super::membership::{Membership, is_quorum};
use super::node::{Raft, RaftNode};
use super::read_index::{ReadIndexError, ReadIndexResult};
use super::types::{NodeId, Types, Vote};
use crate::options::Timers;
use crate::proto;
use crate::store::lock;

/// The number of heartbeats per openraft heartbeat. The latter tells a restarted follower the
/// commit index, and detects a higher term or a follower that has lost entries.
const HEARTBEATS_PER_LOG_CHECK: u64 = 4;

/// The leader's state at the start of a round of heartbeats.
struct Leadership {
    vote: Vote,
    membership: Arc<StoredMembershipOf<Types>>,
    /// The commit index, once an entry of this term is committed. Until then, it may be lower than
    /// what the previous leader acknowledged.
    commit_index: Option<u64>,
}

/// The sender of heartbeats.
pub(super) struct Heartbeats {
    raft: Raft,
    membership: Membership,
    timers: Timers,
    /// Requests in flight. They outlive their round, so that a late reply is still measured.
    requests: Mutex<JoinSet<()>>,
}

impl Heartbeats {
    pub(super) fn new(raft: Raft, membership: Membership, timers: Timers) -> Self {
        Self { raft, membership, timers, requests: Mutex::default() }
    }

    /// Returns the commit index after a quorum has confirmed that this node still leads (ReadIndex,
    /// section 6.4 of the Raft dissertation). Only replies to this call's own heartbeats count.
    pub(super) async fn confirm_leadership(&self) -> ReadIndexResult {
        let leadership = self.leadership().await?;
        let Some(commit_index) = leadership.commit_index else {
            let reason = "the new leader has not committed an entry yet";
            return Err(ReadIndexError::Unavailable(reason.to_owned()));
        };

        let mut replies = self.broadcast(&leadership);
        let mut confirmed = BTreeSet::from([*self.raft.node_id()]);
        while !is_quorum(leadership.membership.membership(), &confirmed) {
            let Some(peer) = replies.recv().await else {
                let reason = "the leader cannot reach a majority";
                return Err(ReadIndexError::Unavailable(reason.to_owned()));
            };
            confirmed.insert(peer);
        }
        Ok(commit_index)
    }

    /// Reads the state from the Raft core, because its metrics can lag behind an acknowledged write.
    async fn leadership(&self) -> Result<Leadership, ReadIndexError> {
        let read = self.raft.with_raft_state(|state| {
            if state.server_state != ServerState::Leader {
                return Err(ReadIndexError::NotLeader(None));
            }

            let vote = *state.vote_ref();
            let committed = state.local_committed().max(state.cluster_committed());
            let committed = committed.filter(|id| id.leader_id.term == vote.leader_id.term);
            Ok(Leadership {
                vote,
                membership: state.membership_state.effective().clone(),
                commit_index: committed.map(|id| id.index),
            })
        });
        read.await.map_err(|error| ReadIndexError::Unavailable(error.to_string()))?
    }

    /// Sends a heartbeat to every peer. The channel yields the peers that accept it, and closes
    /// once all requests have completed.
    ///
    /// If this node cannot lead, only the unreachable peers get one, to detect their return. The
    /// others must be free to elect another leader.
    fn broadcast(&self, leadership: &Leadership) -> mpsc::Receiver<NodeId> {
        let vote = leadership.vote;
        let mut links = self.membership.links();
        if !self.membership.can_lead(leadership.membership.membership()) {
            let unreachable = self.membership.unreachable_peers();
            links.retain(|id, _| unreachable.contains_key(id));
        }
        let (sender, receiver) = mpsc::channel(links.len().max(1));

        let mut requests = lock(&self.requests);
        while requests.try_join_next().is_some() {}
        for (id, link) in links {
            let Ok(permit) = link.heartbeat_permits.clone().try_acquire_owned() else {
                continue;
            };
            let sender = sender.clone();
            let timers = self.timers;
            requests.spawn(async move {
                if send_heartbeat(&link, vote, timers).await {
                    // The round may already have a quorum.
                    let _ = sender.try_send(id);
                }
                drop(permit);
            });
        }
        receiver
    }
}

/// Sends one heartbeat and returns whether the peer accepted it.
async fn send_heartbeat(link: &Link, vote: Vote, timers: Timers) -> bool {
    let request = proto::AppendRequest { vote: Some(vote.into()), ..Default::default() };
    let mut client = link.control.clone();
    let Ok(reply) = link.measure(timers.request_timeout(), client.append(request)).await else {
        return false;
    };

    lock(&link.observed).record_sync_time(reply.sync_micros);
    matches!(reply.result, Some(proto::append_reply::Result::Success(_)))
}

impl RaftNode {
    /// Sends heartbeats whenever this node is the leader.
    pub(crate) async fn run_heartbeats(&self) {
        let mut ticks = tokio::time::interval(self.timers.heartbeat);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.wait_until_leader().await;
            for count in 0_u64.. {
                ticks.tick().await;
                let Ok(leadership) = self.heartbeats.leadership().await else {
                    break;
                };

                self.heartbeats.broadcast(&leadership);
                let may_send = self.can_lead() || self.knows_later_term(&leadership);
                if may_send && count.is_multiple_of(HEARTBEATS_PER_LOG_CHECK) {
                    // This fails only once Raft has stopped, which the disk monitor reports.
                    let _ = self.raft.trigger().heartbeat().await;
                }
                self.track_replication();
            }
            self.reset_replication_tracking();
        }
    }

    /// Returns whether a peer has reported a later term. Its reply to openraft's heartbeat makes this
    /// node step down, even if the new leader cannot connect to it.
    fn knows_later_term(&self, leadership: &Leadership) -> bool {
        let term = leadership.vote.leader_id.term;
        self.membership.links().values().any(|link| lock(&link.observed).term > term)
    }

    /// Returns whether `request` is a heartbeat from the leader that this node already follows, and
    /// if so, resets the election timer.
    ///
    /// The log's vote changes before a vote is granted or a later leader's entries are acknowledged.
    /// A match therefore proves that this node has not helped to replace the sender.
    pub(super) fn accept_heartbeat(&self, request: &proto::AppendRequest) -> bool {
        let has_log_positions = request.previous.is_some() || request.committed.is_some();
        if has_log_positions || !request.entries.is_empty() {
            return false;
        }

        let vote = request.vote.map(Vote::from);
        if vote.is_none() || vote != self.log.vote() {
            return false;
        }

        self.elections.record_heartbeat();
        true
    }
}
