//! Disk space monitoring for this node and, on the leader, for all voters.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::election::Elections;
use super::log_writer::FatalSignal;
use super::membership::Membership;
use super::node::Raft;
use super::reconfig;
use super::state_machine::SnapshotFiles;
use super::types::{LogId, NodeId};
use crate::disk_space::{DiskSpace, Volume, put_rejection};
use crate::host;
use crate::proto;
use crate::store::lock;

/// At 100 MB/s, less than the low-space threshold is written between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of the latest check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DiskStatus {
    pub(crate) local: DiskSpace,
    /// The reason this leader rejects puts, if it does. Always `None` on followers.
    pub(crate) rejection: Option<Arc<str>>,
}

pub(crate) struct DiskMonitor {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) files: Arc<SnapshotFiles>,
    pub(crate) disk: Arc<Mutex<Volume>>,
    pub(crate) membership: Membership,
    /// Required free space, in addition to space for snapshots.
    pub(crate) min_free_bytes: u64,
    pub(crate) status: watch::Sender<DiskStatus>,
    pub(crate) fatal: FatalSignal,
    /// The voter change that was in progress at the previous check.
    pub(crate) pending_change: Option<LogId>,
    pub(crate) elections: Arc<Elections>,
}

impl DiskMonitor {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut metrics = self.raft.server_metrics();
        let mut raft_stopped = pin!(async { while metrics.changed().await.is_ok() {} });
        loop {
            self.check().await;
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // A panic stops only Raft. Without this, the node would keep serving stale data.
                () = &mut raft_stopped => {
                    return self.fatal.raise("Raft has stopped; see the preceding log lines, then \
                        restart this node");
                }
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    async fn check(&mut self) {
        let previous = self.status.borrow().clone();
        let min_free_bytes = self.min_free_bytes.saturating_add(2 * self.files.counts().bytes);
        let local = match self.check_disk(min_free_bytes).await {
            Ok(space) => space,
            Err(error) => {
                tracing::warn!(%error, "failed to check free disk space");
                previous.local
            }
        };
        let free_mib = local.free >> 20;
        if local.is_low && !previous.local.is_low {
            tracing::warn!(free_mib, "disk nearly full; this node cannot be leader");
        } else if previous.local.is_low && !local.is_low {
            tracing::info!(free_mib, "disk space recovered");
        }
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        // A single member is the leader, or is about to be.
        let members = self.membership.members();
        let is_single_node = members.len() == 1 && members.contains_key(&self.node);
        let is_leader = leader == Some(self.node) || is_single_node;
        let mut rejection = None;
        if is_leader {
            self.pending_change =
                reconfig::finish_joint_consensus(&self.raft, self.pending_change).await;
            if let Some(local) = members.get(&self.node) {
                reconfig::publish_address(&self.raft, self.node, &local.address).await;
            }
            rejection = self.check_as_leader(local).await;
        }
        if rejection != previous.rejection {
            match &rejection {
                Some(reason) => tracing::warn!(%reason, "rejecting puts"),
                None => tracing::info!("no longer rejecting puts"),
            }
        }
        self.status.send_replace(DiskStatus { local, rejection });
    }

    /// Checks the disk on the blocking pool, so a slow disk does not delay heartbeats.
    async fn check_disk(&self, min_free_bytes: u64) -> io::Result<DiskSpace> {
        let disk = self.disk.clone();
        let check = move || lock(&disk).check(min_free_bytes);
        host::spawn_blocking(check).await.map_err(io::Error::other)?
    }

    /// Returns the reason to reject puts, if any. Transfers leadership if the local disk is low.
    async fn check_as_leader(&self, local: DiskSpace) -> Option<Arc<str>> {
        let members = self.membership.members();
        let peers = self.membership.peer_statuses().await.into_iter();
        // Learners cannot lead and do not count toward a quorum.
        let peers = peers.filter(|(id, _)| members.get(id).is_some_and(|member| member.is_voter));
        let peers: Vec<_> = peers.map(|(id, status)| (id, status.ok())).collect();
        let target = peers.iter().filter_map(|(id, status)| {
            let status = status.as_ref().filter(|status| !status.disk_low)?;
            Some((status.last_index, *id))
        });
        if let Some((_, target)) = target.max().filter(|_| local.is_low) {
            tracing::warn!(target, "transferring leadership to a node with free disk space");
            if let Err(error) = self.elections.transfer_leadership(target).await {
                tracing::warn!(%error, "failed to transfer leadership");
            }
        }
        let spaces = peers.into_iter().map(|(id, status)| {
            let space = |s: proto::StatusReply| DiskSpace { free: s.disk_free, is_low: s.disk_low };
            (id, status.map(space))
        });
        let spaces: Vec<(NodeId, Option<DiskSpace>)> =
            spaces.chain([(self.node, Some(local))]).collect();
        put_rejection(&spaces).map(Into::into)
    }
}
