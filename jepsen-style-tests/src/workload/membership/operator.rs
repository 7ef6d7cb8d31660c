//! A simulated operator that makes one membership change at a time, with retries.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::finish::record_exit;
use super::hosts::{HostState, Hosts, LostNode};
use super::{Call, NodeId, Response};
use crate::client::{self, Client};
use crate::history::Outcome;
use crate::rng::Rng;
use crate::workload::register::SharedState;
use crate::workload::{Context, globals, requests};

/// Long enough to outlast a few seconds without a quorum.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

const CHANGE_INTERVAL_MS: (u64, u64) = (200, 1500);
const RETRY_INTERVAL_MS: (u64, u64) = (100, 400);

/// No voter is added beyond this number.
const MAX_VOTERS: usize = 4;

pub(super) type SharedHosts = Arc<Mutex<Hosts>>;

pub(super) struct Operator {
    context: Context,
    rng: Rng,
    hosts: SharedHosts,
    pub(super) shared: Arc<Mutex<SharedState>>,
    tried_id_reuse: bool,
}

pub(super) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The final result of a retried request.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RetryResult {
    Done,
    /// Holds the last error.
    Failed(String),
}

impl Operator {
    pub(super) fn new(context: &Context, hosts: SharedHosts) -> Self {
        *lock(&hosts) = Hosts::new(&globals(&*context.cluster));
        let free = lock(&hosts).free();
        let this = Self::resume(context, hosts);
        lock(&this.shared).non_members = free.into_iter().map(|(host, _)| host).collect();
        this
    }

    /// Creates an operator that continues from the given host states.
    pub(super) fn resume(context: &Context, hosts: SharedHosts) -> Self {
        let (context, rng) = (context.clone(), Rng::new(context.seed, "operator"));
        Self { context, rng, hosts, shared: Arc::default(), tried_id_reuse: false }
    }

    /// Completes or aborts a pending change. Returns whether none remains.
    pub(super) async fn settle(&mut self, stop: &CancellationToken) -> anyhow::Result<bool> {
        self.replace_lost(stop).await?;
        let (is_lost, joining) = {
            let hosts = lock(&self.hosts);
            (hosts.lost.is_some(), hosts.joining())
        };
        if let (false, Some((host, id))) = (is_lost, joining.first()) {
            self.abort_join(host, *id, stop).await?;
        }
        let hosts = lock(&self.hosts);
        Ok(hosts.lost.is_none() && hosts.joining().is_empty())
    }

    /// Returns whether any removed node is still running.
    pub(super) async fn has_pending_exits(&mut self) -> anyhow::Result<bool> {
        self.reap_removed().await?;
        Ok(!lock(&self.hosts).leaving().is_empty())
    }

    pub(super) async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            self.reap_removed().await?;
            self.change(&stop).await?;
            requests::sleep_or_stop(
                self.rng.between(CHANGE_INTERVAL_MS.0, CHANGE_INTERVAL_MS.1),
                &stop,
            )
            .await;
        }
        Ok(())
    }

    async fn change(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        let (voters, free, joining) = {
            let hosts = lock(&self.hosts);
            (hosts.voters(), hosts.free(), hosts.joining())
        };
        if lock(&self.hosts).lost.is_some() {
            return self.replace_lost(stop).await;
        }
        if let Some((host, id)) = joining.first() {
            return self.abort_join(host, *id, stop).await;
        }
        let target = self.rng.choose(&voters).cloned();
        let Some((voter, id)) = target else { return Ok(()) };
        let used =
            free.iter().find_map(|(host, previous_id)| Some((host.clone(), (*previous_id)?)));
        let roll = self.rng.below(100);
        match (used, free.first()) {
            (Some((host, previous_id)), _) if !self.tried_id_reuse || roll < 10 => {
                self.try_reuse_id(&host, previous_id, stop).await
            }
            (_, Some((host, _))) if roll < 45 => {
                let host = host.clone();
                self.add_node(&host, Some(id), stop).await
            }
            (_, Some((host, _))) if roll < 65 && voters.len() < MAX_VOTERS => {
                let host = host.clone();
                self.add_node(&host, None, stop).await
            }
            _ if roll < 80 && voters.len() == 3 => self.lose_disk(&voter, id, stop).await,
            _ if voters.len() >= MAX_VOTERS => self.remove_node(&voter, id, stop).await,
            _ => self.submit(Call::Transfer { to: id }).await.map(drop),
        }
    }

    /// Adds a node on a free host, optionally replacing a member.
    async fn add_node(
        &mut self,
        host: &str,
        replaces: Option<NodeId>,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let id = lock(&self.hosts).next_id();
        lock(&self.hosts).set(host, HostState::Joining(id));
        self.context.cluster.enlist(host, id).await?;
        let add = Call::Add { id, host: host.to_owned(), replaces };
        if self.retry(add, stop).await? != RetryResult::Done {
            return Ok(());
        }
        lock(&self.shared).non_members.remove(host);
        if self.retry(Call::Promote { id, replaces }, stop).await? != RetryResult::Done {
            return Ok(());
        }
        let mut hosts = lock(&self.hosts);
        if let Some((old, old_id)) = replaces.and_then(|id| Some((hosts.voter_host(id)?, id))) {
            hosts.set(&old, HostState::Leaving(old_id));
        }
        hosts.set(host, HostState::Voter(id));
        Ok(())
    }

    /// Destroys a member's data and replaces it with a new node on the same host.
    async fn lose_disk(
        &mut self,
        host: &str,
        old: NodeId,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        lock(&self.shared).non_members.insert(host.to_owned());
        let pending =
            self.context.recorder.begin("operator", host, "lose", Call::LoseDisk { id: old });
        let new = lock(&self.hosts).next_id();
        lock(&self.hosts).set(host, HostState::Joining(new));
        lock(&self.hosts).lost = Some(LostNode { host: host.to_owned(), old, new });
        self.context.cluster.enlist(host, new).await?;
        self.context.recorder.end(pending, Outcome::Done { response: Response::Applied })?;
        self.replace_lost(stop).await
    }

    /// Replaces the lost node, if any. No other member may be removed until this succeeds.
    async fn replace_lost(&mut self, stop: &CancellationToken) -> anyhow::Result<()> {
        let Some(LostNode { host, old, new }) = lock(&self.hosts).lost.clone() else {
            return Ok(());
        };
        let replaces = Some(old);
        let add = Call::Add { id: new, host: host.clone(), replaces };
        if self.retry(add, stop).await? == RetryResult::Done
            && self.retry(Call::Promote { id: new, replaces }, stop).await? == RetryResult::Done
        {
            lock(&self.shared).non_members.remove(&host);
            lock(&self.hosts).set(&host, HostState::Voter(new));
            lock(&self.hosts).lost = None;
        }
        Ok(())
    }

    async fn remove_node(
        &mut self,
        host: &str,
        id: NodeId,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        if self.ensure_removed(id, stop).await? {
            lock(&self.hosts).set(host, HostState::Leaving(id));
        }
        Ok(())
    }

    /// Removes a node that did not join in time, whatever the outcome of earlier requests, and
    /// frees its host.
    async fn abort_join(
        &mut self,
        host: &str,
        id: NodeId,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        if !self.ensure_removed(id, stop).await? {
            return Ok(());
        }
        self.context.cluster.leave(host).await?;
        lock(&self.shared).non_members.insert(host.to_owned());
        lock(&self.hosts).set(host, HostState::Free { previous_id: None });
        // The member that it was meant to replace may already be removed.
        let voters = lock(&self.hosts).voters();
        for (host, id) in voters {
            match self.retry(Call::Promote { id, replaces: None }, stop).await? {
                RetryResult::Failed(reason) if is_not_member_error(&reason, id) => {
                    lock(&self.hosts).set(&host, HostState::Leaving(id));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Tries to add an empty node with the ID of a removed one.
    async fn try_reuse_id(
        &mut self,
        host: &str,
        previous_id: NodeId,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        self.context.cluster.enlist(host, previous_id).await?;
        let add = Call::Add { id: previous_id, host: host.to_owned(), replaces: None };
        let result = self.retry(add, stop).await?;
        self.tried_id_reuse = true;
        if result == RetryResult::Done {
            // This is a violation. Clean up as for any other failed join.
            lock(&self.hosts).set(host, HostState::Joining(previous_id));
            return Ok(());
        }
        self.context.cluster.leave(host).await?;
        lock(&self.hosts).set(host, HostState::Free { previous_id: None });
        Ok(())
    }

    /// Frees the hosts of removed nodes that have exited.
    async fn reap_removed(&mut self) -> anyhow::Result<()> {
        let leaving = lock(&self.hosts).leaving();
        if leaving.is_empty() {
            return Ok(());
        }
        let alive = self.context.cluster.alive().await?;
        for (host, id) in leaving {
            let exited = alive
                .iter()
                .find(|status| status.node == host)
                .and_then(|status| status.dead.first());
            let Some((_, log_tail)) = exited else { continue };
            record_exit(&self.context, &host, id, Some(log_tail.clone()))?;
            lock(&self.shared).non_members.insert(host.clone());
            lock(&self.hosts).set(&host, HostState::Free { previous_id: Some(id) });
        }
        Ok(())
    }

    /// Removes a node and returns whether it is definitely not a member.
    async fn ensure_removed(
        &mut self,
        id: NodeId,
        stop: &CancellationToken,
    ) -> anyhow::Result<bool> {
        Ok(match self.retry(Call::Remove { id }, stop).await? {
            RetryResult::Done => true,
            RetryResult::Failed(reason) => is_not_member_error(&reason, id),
        })
    }

    /// Retries a request on random voters until it succeeds, fails permanently or times out.
    async fn retry(&mut self, call: Call, stop: &CancellationToken) -> anyhow::Result<RetryResult> {
        let started = Instant::now();
        loop {
            let reason = match self.submit(call.clone()).await? {
                Outcome::Done { .. } => return Ok(RetryResult::Done),
                Outcome::Rejected { reason } | Outcome::Unknown { reason } => reason,
            };
            let permanent = reason.contains("is not a member") || reason.contains("never reused");
            if permanent || stop.is_cancelled() || started.elapsed() > RETRY_TIMEOUT {
                return Ok(RetryResult::Failed(reason));
            }
            requests::sleep_or_stop(
                self.rng.between(RETRY_INTERVAL_MS.0, RETRY_INTERVAL_MS.1),
                stop,
            )
            .await;
        }
    }

    async fn submit(&mut self, call: Call) -> anyhow::Result<Outcome<Response>> {
        let voters = lock(&self.hosts).voters();
        let node = self.rng.choose(&voters).map_or("global-1", |(host, _)| host).to_owned();
        submit(&self.context, &node, call).await
    }
}

fn is_not_member_error(reason: &str, id: NodeId) -> bool {
    reason.contains(&format!("node {id} is not a member"))
}

/// Sends an admin request to `node` and records it.
pub(super) async fn submit(
    context: &Context,
    node: &str,
    call: Call,
) -> anyhow::Result<Outcome<Response>> {
    let mut client = Client::new(context.cluster.clone(), node);
    let pending = context.recorder.begin("operator", node, call.class(), call.clone());
    let outcome = match client::write_outcome(client.call(to_request(context, &call)?).await) {
        Outcome::Done { .. } => Outcome::Done { response: Response::Applied },
        Outcome::Rejected { reason } => Outcome::Rejected { reason },
        Outcome::Unknown { reason } => Outcome::Unknown { reason },
    };
    Ok(context.recorder.end(pending, outcome)?.outcome)
}

/// Builds the request as documented in `docs/operations/membership.md`.
fn to_request(context: &Context, call: &Call) -> anyhow::Result<client::Call> {
    const RAFT_PORT: u16 = 5684;
    Ok(match call {
        Call::Add { id, host, replaces } => {
            let node = context.cluster.nodes().iter().find(|node| node.name == *host);
            let address = node.with_context(|| format!("host {host} not found"))?.address;
            let address = format!("{address}:{RAFT_PORT}");
            let body = json!({"id": id, "address": address, "replaces": replaces});
            client::Call::post("/_cluster/members", body)
        }
        Call::Promote { id, replaces } => client::Call::post(
            format!("/_cluster/members/{id}/vote"),
            json!({"replaces": replaces}),
        ),
        Call::Remove { id } => client::Call::delete(format!("/_cluster/members/{id}")),
        Call::Transfer { to } => client::Call::post("/_cluster/leader", json!({"to": to})),
        Call::LoseDisk { .. } | Call::Exit { .. } | Call::Members => {
            bail!("{call:?} is not an admin request")
        }
    })
}
