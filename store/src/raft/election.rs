//! The election timer, and the rules for granting pre-votes.
//!
//! openraft uses its election timeout both to detect a failed leader and as the deadline for votes.
//! The first must be short and the second long, so openraft gets the long one and this module
//! decides when to campaign. These decisions affect only availability: openraft still checks the
//! term and the log of every vote.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{Instant as _, ServerState};
use tokio::time::Instant;

use super::log_counters::LogCounters;
use super::membership::Membership;
use super::node::Raft;
use super::types::{LogId, NodeId, Types, Vote};
use crate::options::Timers;
use crate::store::lock;

/// Node IDs start at 1.
const NO_NODE: NodeId = 0;

pub(crate) struct Elections {
    raft: Raft,
    membership: Membership,
    log_counters: Arc<LogCounters>,
    timers: Timers,
    events: Mutex<Events>,
}

#[derive(Default)]
struct Events {
    last_heartbeat: Option<Instant>,
    last_progress: Option<Progress>,
    /// The start of the first campaign since the last heartbeat.
    first_campaign: Option<Instant>,
    transfer: Option<Transfer>,
}

/// The arrival of a part of an append.
struct Progress {
    sender: NodeId,
    time: Instant,
}

/// A leadership transfer that this node has started.
struct Transfer {
    term: u64,
    target: NodeId,
    started: Instant,
}

/// This node's first campaign since it last heard from a leader. Later ones break no tie, so a node
/// that cannot win blocks no other.
struct FirstCampaign {
    node: NodeId,
    age: Duration,
    last_entry: Option<LogId>,
}

impl FirstCampaign {
    /// Returns whether this campaign wins against a pre-vote that crossed it in flight. Granting both
    /// would split the vote, which is likely if a round trip is as long as the spread of the timeouts.
    fn takes_precedence_over(&self, request: &VoteRequest<Types>, timers: Timers) -> bool {
        self.age < timers.election_min / 2
            && self.last_entry == request.last_log_id
            && self.node < request.vote.leader_id.voted_for
    }
}

/// The part of the Raft core's state that elections depend on.
struct VoterState {
    vote: Vote,
    role: ServerState,
    last_entry: Option<LogId>,
    is_only_voter: bool,
    /// The time since this node last heard from its leader, or voted.
    silence: Duration,
}

impl Elections {
    pub(crate) fn new(
        raft: Raft,
        membership: Membership,
        log_counters: Arc<LogCounters>,
        timers: Timers,
    ) -> Self {
        Self { raft, membership, log_counters, timers, events: Mutex::default() }
    }

    pub(super) fn record_heartbeat(&self) {
        let mut events = lock(&self.events);
        events.last_heartbeat = Some(Instant::now());
        events.first_campaign = None;
    }

    pub(super) fn record_progress(&self, sender: NodeId) {
        lock(&self.events).last_progress = Some(Progress { sender, time: Instant::now() });
    }

    /// Returns whether this node has campaigned since the last heartbeat.
    pub(super) fn is_campaigning(&self) -> bool {
        lock(&self.events).first_campaign.is_some()
    }

    /// Campaigns whenever the leader is silent for an election timeout. Returns when Raft stops.
    pub(crate) async fn run(&self) {
        let mut timeout = self.random_timeout();
        while let Ok(delay) = self.step(&mut timeout).await {
            let deadline = Instant::now() + delay;
            tokio::time::sleep_until(deadline).await;

            // This process was paused or starved, so heartbeats may be waiting in its sockets.
            if deadline.elapsed() > self.timers.heartbeat {
                tokio::time::sleep(self.timers.heartbeat).await;
            }
        }
    }

    /// Campaigns if `timeout` has passed, and then draws a new one. Returns the time until the next
    /// step.
    async fn step(&self, timeout: &mut Duration) -> Result<Duration, RaftError<Types>> {
        let state = self.state().await?;
        if state.role == ServerState::Leader {
            self.abandon_stalled_transfer(&state).await?;
            return Ok(self.timers.election_min / 2);
        }

        let mut limit = *timeout;
        if !state.vote.committed {
            limit += self.vote_duration();
        }
        let wins_alone = state.is_only_voter && state.role != ServerState::Candidate;
        if state.silence < limit && !wins_alone {
            return Ok((limit - state.silence).min(*timeout));
        }

        let is_first = lock(&self.events).first_campaign.is_none();
        if is_first {
            lock(&self.events).first_campaign = Some(Instant::now());
        }
        if is_first && state.role != ServerState::Learner && !wins_alone {
            let silence_ms = state.silence.as_millis();
            tracing::info!(silence_ms, "no heartbeat from a leader; requesting votes");
        }

        self.expire_lease(state.vote).await?;
        let pre_vote = true;
        self.raft.trigger().elect(pre_vote).await?;

        *timeout = self.random_timeout();
        Ok(*timeout)
    }

    /// Answers a pre-vote. It is denied while this node hears from a leader, so that a member with a
    /// bad link cannot depose it.
    pub(super) async fn handle_pre_vote(
        &self,
        request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RaftError<Types>> {
        let state = self.state().await?;

        // The margin allows for the last heartbeat reaching this node later than the candidate.
        let has_leader = state.vote.committed && state.silence < self.timers.election_min * 3 / 4;
        if has_leader || self.wins_tie(&request, &state) {
            return Ok(VoteResponse {
                vote: state.vote,
                vote_granted: false,
                last_log_id: state.last_entry,
            });
        }

        self.expire_lease(state.vote).await?;
        self.raft.pre_vote(request).await
    }

    /// Answers a vote request. Its sender has won a pre-vote or was chosen by the leader, so
    /// openraft's lease must not delay it.
    pub(super) async fn handle_vote(
        &self,
        mut request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RaftError<Types>> {
        // The lease does not apply to an election that its holder has authorized.
        request.leadership_transfer_from = Some(self.state().await?.vote);
        self.raft.vote(request).await
    }

    fn wins_tie(&self, request: &VoteRequest<Types>, state: &VoterState) -> bool {
        let Some(started) = lock(&self.events).first_campaign else {
            return false;
        };

        let campaign = FirstCampaign {
            node: *self.raft.node_id(),
            age: started.elapsed(),
            last_entry: state.last_entry,
        };
        campaign.takes_precedence_over(request, self.timers)
    }

    /// Asks `target` to take over. This node accepts no more writes in its term.
    pub(super) async fn transfer_leadership(&self, target: NodeId) -> Result<(), Fatal<Types>> {
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        {
            let mut events = lock(&self.events);
            let earlier = events.transfer.take().filter(|transfer| transfer.term == term);
            let started = earlier.map_or_else(Instant::now, |transfer| transfer.started);
            events.transfer = Some(Transfer { term, target, started });
        }
        self.raft.trigger().transfer_leader(target).await
    }

    /// Ends this node's term if a transfer's target has not taken over, because openraft cannot
    /// cancel a transfer. It votes for the target, which can therefore still win if it is only slow.
    async fn abandon_stalled_transfer(&self, state: &VoterState) -> Result<(), RaftError<Types>> {
        let term = state.vote.leader_id.term;
        let timeout = self.timers.election_max + self.vote_duration();
        let is_stalled =
            |transfer: &mut Transfer| transfer.term == term && transfer.started.elapsed() > timeout;
        let Some(transfer) = lock(&self.events).transfer.take_if(is_stalled) else {
            return Ok(());
        };

        tracing::warn!(node = transfer.target, "leadership transfer timed out; stepping down");
        let vote = Vote::new(term + 1, transfer.target);
        self.handle_vote(VoteRequest::new(vote, state.last_entry)).await?;
        Ok(())
    }

    /// Ends openraft's lease on `vote`, during which it neither sends nor grants pre-votes. That is
    /// the only effect of a transfer to another node.
    async fn expire_lease(&self, vote: Vote) -> Result<(), Fatal<Types>> {
        let request = TransferLeaderRequest::new(vote, NO_NODE, None);
        self.raft.handle_transfer_leader(request).await.map(drop)
    }

    /// Estimates the duration of a round of votes: a round trip, and a sync on each side. It is
    /// capped, so that one stall does not delay the next election as well.
    fn vote_duration(&self) -> Duration {
        let mut slowest_peer = Duration::ZERO;
        for link in self.membership.links().values() {
            let observed = lock(&link.observed);
            let round_trip = observed.round_trip.unwrap_or_default();
            slowest_peer = slowest_peer.max(round_trip + observed.sync_time.unwrap_or_default());
        }

        let duration = self.log_counters.sync_time() + slowest_peer;
        duration.min(self.timers.status_timeout())
    }

    fn random_timeout(&self) -> Duration {
        let random = getrandom::u32().expect("invariant: the OS random source is available");
        let spread = self.timers.election_max.saturating_sub(self.timers.election_min);
        self.timers.election_min + spread.mul_f64(f64::from(random) / f64::from(u32::MAX))
    }

    async fn state(&self) -> Result<VoterState, Fatal<Types>> {
        let node = *self.raft.node_id();
        let read = self.raft.with_raft_state(move |state| VoterState {
            vote: *state.vote_ref(),
            role: state.server_state,
            last_entry: state.log_ids.last().copied(),
            is_only_voter: state.membership_state.effective().voter_ids().eq([node]),
            silence: state.vote_last_modified().map_or(Duration::MAX, |time| time.elapsed()),
        });
        let mut state = read.await?;

        let events = lock(&self.events);
        if let Some(heartbeat) = events.last_heartbeat {
            state.silence = state.silence.min(heartbeat.elapsed());
        }
        if let Some(progress) = &events.last_progress
            && state.vote.committed
            && state.vote.leader_id.voted_for == progress.sender
        {
            state.silence = state.silence.min(progress.time.elapsed());
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;

    const CROSSED: Duration = Duration::from_millis(150);

    fn campaign(node: NodeId, age: Duration, last_index: u64) -> FirstCampaign {
        FirstCampaign { node, age, last_entry: Some(log_id::<Types>(1, 3, last_index)) }
    }

    fn denies(own: &FirstCampaign, other: &FirstCampaign) -> bool {
        let request = VoteRequest::new(Vote::new(2, other.node), other.last_entry);
        own.takes_precedence_over(&request, Timers::default())
    }

    #[test]
    fn lower_node_id_wins_crossed_pre_votes() {
        let first = campaign(1, CROSSED, 10);
        let second = campaign(2, CROSSED, 10);

        assert!(denies(&first, &second));
        assert!(!denies(&second, &first));
    }

    #[test]
    fn campaign_that_cannot_win_blocks_no_other() {
        let other = campaign(2, CROSSED, 10);

        let behind = campaign(1, CROSSED, 9);
        assert!(!denies(&behind, &other));

        let unanswered = campaign(1, Timers::default().election_min, 10);
        assert!(!denies(&unanswered, &other));
    }
}
