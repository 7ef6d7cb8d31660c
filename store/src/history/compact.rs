//! History compaction. The leader proposes it and every node applies it.

use std::sync::Weak;
use std::time::Duration;

use higuma_model::Timestamp;
use tokio_util::sync::CancellationToken;

use super::History;
use crate::store::{Inner, Store};

/// Retention period, chosen to cover a typical audit.
const MAX_AGE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Size of keys and values above which the oldest changes are compacted, excluding sled's overhead.
/// About a million small changes.
const MAX_BYTES: u64 = 256 << 20;
/// Interval at which each node checks the limits.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Age and size limits for the history.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetentionLimits {
    pub(super) age: Duration,
    pub(super) bytes: u64,
}

impl RetentionLimits {
    /// Returns how much of a history of `bytes` to remove. It shrinks to 75% of the limit, so that the next write does not
    /// trigger another compaction.
    pub(super) fn excess(self, bytes: u64) -> u64 {
        if bytes > self.bytes { bytes - self.bytes / 4 * 3 } else { 0 }
    }
}

const RETENTION: RetentionLimits = RetentionLimits { age: MAX_AGE, bytes: MAX_BYTES };

impl History {
    /// Returns the version to compact up to, if a compaction is due.
    pub(super) async fn compaction_target(
        &self,
        limits: RetentionLimits,
        now: Timestamp,
    ) -> Option<u64> {
        let (db, extent) = self.shared.lock().db.clone()?;
        let age = i64::try_from(limits.age.as_millis()).unwrap_or(i64::MAX);
        let oldest = Timestamp(now.0.saturating_sub(age));
        let compacted = self.shared.lock().compacted_in_all_meshes();
        let until = extent.mark.version;
        let excess = usize::try_from(limits.excess(extent.bytes)).unwrap_or(usize::MAX);
        let target = tokio::task::spawn_blocking(move || {
            let by_age = db.version_at(oldest)?;
            let by_size = match excess {
                0 => None,
                excess => db.version_to_free(excess, until)?,
            };
            Ok::<_, super::HistoryDbError>(by_age.max(by_size))
        });
        match target.await {
            Ok(Ok(target)) => target.filter(|version| *version > compacted),
            // The next reader hits the same error and triggers a rebuild.
            Ok(Err(error)) => {
                tracing::debug!(%error, "failed to scan history for compaction");
                None
            }
            Err(_) => None,
        }
    }
}

/// A task that [trims](super::trim) large meshes, and proposes compactions while this node is the leader.
pub(crate) struct Compactor {
    pub(crate) store: Weak<Inner>,
    pub(crate) stop: CancellationToken,
}

impl Compactor {
    pub(crate) async fn run(self) {
        while self.stop.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
            let Some(inner) = self.store.upgrade() else { return };
            let store = Store { inner };
            self.stop.run_until_cancelled(compact(&store)).await;
        }
    }
}

async fn compact(store: &Store) {
    let limits = store.history().trim(RETENTION).await;
    if store.leader() != Some(store.node()) {
        return;
    }
    let now = crate::host::wall_time();
    let Some(version) = store.history().compaction_target(limits, now).await else { return };
    match store.compact(version).await {
        Ok(()) => tracing::info!(version, "history compacted"),
        Err(error) => tracing::warn!(version, error, "failed to compact history"),
    }
}
