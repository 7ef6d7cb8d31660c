//! Gating of writes on the cluster version.

use std::time::Duration;

use higuma_model::ClusterVersion;
use tokio::time::Instant;

use super::{Store, WriteError};

/// Interval for polling the members while waiting for an upgrade.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Store {
    /// Returns the cluster version. It only increases, and changes notify [`watch`](Self::watch).
    pub fn cluster_version(&self) -> ClusterVersion {
        self.inner.snapshots.borrow().cluster_version()
    }

    /// Waits until the cluster reaches a version, which takes a moment in a new cluster.
    ///
    /// # Errors
    /// Fails immediately, naming the member, if one is known to be too old, and otherwise after the leader timeout.
    pub async fn require_cluster_version(
        &self,
        required: ClusterVersion,
    ) -> Result<(), WriteError> {
        let mut states = self.watch();
        let started = Instant::now();
        while states.borrow_and_update().cluster_version() < required {
            let outdated = self.raft_node().upgrade_blockers(required).await;
            let timed_out = started.elapsed() >= self.timers().leader_timeout();
            if outdated.iter().any(|member| member.newest.is_ok())
                || (timed_out && !outdated.is_empty())
            {
                let blockers: Vec<String> = outdated.iter().map(ToString::to_string).collect();
                let (current, blockers) = (self.cluster_version(), blockers.join(", "));
                return Err(WriteError::UpgradeRequired { required, current, blockers });
            }
            if timed_out {
                return Err(WriteError::NoLeader(self.describe_unreachable()));
            }
            let upgraded = states.wait_for(|state| state.cluster_version() >= required);
            // On timeout, poll the members again.
            let _ = tokio::time::timeout(POLL_INTERVAL, upgraded).await;
        }
        Ok(())
    }
}
