//! Cluster version upgrades. The leader raises the version once every member supports the next one.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use higuma_model::ClusterVersion;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio_util::sync::CancellationToken;

use super::admin::AdminOutcome;
use super::log_storage::LogReader;
use super::node::{ProposalResult, RaftNode};
use super::types::{NodeId, Payload};
use crate::snapshot::State;
use crate::upgrade::SupportedVersions;
use crate::{codec, proto};

/// Polling interval while an upgrade is pending. It is short because requests may be waiting for
/// the next version, and a status RPC is cheap.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the cluster version in the snapshot and log, or `None` if both are empty. Uncommitted
/// upgrade entries count too.
pub(crate) fn stored_version(state: Option<&State>, log: &LogReader) -> Option<ClusterVersion> {
    let mut version = state.map(|state| state.machine.snapshot().cluster_version());
    let mut next = 0;
    loop {
        let entries = log.read_limited(next, u64::MAX);
        let Some(last) = entries.last() else { return version };
        next = last.log_id.index + 1;
        let upgrades = entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Command(command) => codec::peek_upgrade(&command.0),
            _ => None,
        });
        version = version.max(upgrades.max()).max(Some(ClusterVersion::FIRST));
    }
}

/// Drives upgrades until the cluster is at the newest version that this binary supports.
pub(crate) async fn run(raft_node: Arc<OnceLock<RaftNode>>, stop: CancellationToken) {
    let Some(raft_node) = raft_node.get() else { return };
    let mut applied = raft_node.applied.clone();
    let done =
        applied.wait_for(|a| a.snapshot.cluster_version() >= raft_node.supported_versions.newest);
    let upgrade_loop = async {
        loop {
            raft_node.wait_until_leader().await;
            if let Err(reason) = raft_node.upgrade().await {
                tracing::debug!(reason, "cluster version upgrade is blocked");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        _ = done => {}
        () = upgrade_loop => {}
    }
}

/// A member that blocks an upgrade.
#[derive(Debug)]
pub(crate) struct UpgradeBlocker {
    pub(crate) node: NodeId,
    /// The newest version that the member supports, or the error from querying it.
    pub(crate) newest: Result<ClusterVersion, String>,
}

impl fmt::Display for UpgradeBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.newest {
            Ok(newest) => write!(f, "node {} (its binary supports up to {newest})", self.node),
            Err(reason) => write!(f, "node {} (unreachable: {reason})", self.node),
        }
    }
}

impl RaftNode {
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        self.applied.borrow().snapshot.cluster_version()
    }

    /// Returns the members that do not support `version` or are unreachable.
    pub(crate) async fn upgrade_blockers(&self, version: ClusterVersion) -> Vec<UpgradeBlocker> {
        let peers = self.membership.peer_statuses().await.into_iter().map(|(node, status)| {
            let newest = |s: proto::StatusReply| {
                SupportedVersions::from_wire(s.oldest_supported, s.newest_supported).newest
            };
            let newest = status.map(newest).map_err(|status| status.message().to_owned());
            UpgradeBlocker { node, newest }
        });
        let local =
            UpgradeBlocker { node: self.node(), newest: Ok(self.supported_versions.newest) };
        let is_old =
            |member: &UpgradeBlocker| member.newest.as_ref().map_or(true, |n| *n < version);
        peers.chain([local]).filter(is_old).collect()
    }

    pub(super) async fn wait_until_leader(&self) {
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().current_leader != Some(self.node()) {
            if metrics.changed().await.is_err() {
                // Raft has stopped, so this task is about to be cancelled.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Raises the cluster version to the newest that every member supports.
    async fn upgrade(&self) -> Result<(), String> {
        self.upgrade_target().await?;
        // Prevent a member with an older binary from being added concurrently.
        let _guard = self.reconfig_lock.lock().await;
        let membership = self.confirmed_membership().await.map_err(AdminOutcome::into_message)?;
        let peers = self.membership.members();
        if !membership.membership().nodes().all(|(id, _)| peers.contains_key(id)) {
            return Err("the membership just changed".to_owned());
        }
        let mut next = self.cluster_version();
        let target = self.upgrade_target().await?;

        // Each version has its own entry, but they share one round trip.
        let mut commands = Vec::new();
        while next < target {
            next = next.next();
            commands.push(codec::encode_upgrade(next).map_err(|error| error.to_string())?);
        }
        let mut results = self.propose_many(commands, self.timers.request_timeout()).await;
        match results.pop().expect("invariant: the target is above the cluster version") {
            ProposalResult::Applied { .. } => {
                tracing::info!(cluster_version = %next, "cluster version upgraded");
                Ok(())
            }
            ProposalResult::NotLeader(_) => Err("this node is no longer the leader".to_owned()),
            ProposalResult::Busy(reason) | ProposalResult::Unknown(reason) => Err(reason),
        }
    }

    /// Returns the newest version that all members support, if it is above the cluster's.
    async fn upgrade_target(&self) -> Result<ClusterVersion, String> {
        let current = self.cluster_version();
        let mut target = self.supported_versions.newest;
        for member in self.upgrade_blockers(target.max(current.next())).await {
            match member.newest {
                Ok(newest) if newest > current => target = target.min(newest),
                _ => return Err(member.to_string()),
            }
        }
        Ok(target)
    }
}
