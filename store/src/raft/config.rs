//! The openraft configuration.

use openraft::SnapshotPolicy;

use crate::open::OpenError;
use crate::options::Timers;

/// Maximum entries per append. `LogCache::read_limited` bounds their size.
const MAX_PAYLOAD_ENTRIES: u64 = 256;

/// Time a member has to verify and install a snapshot, excluding the transfer. A snapshot of
/// 100,000 resources takes one second on a busy machine.
const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 30_000;

pub(crate) fn config(timers: &Timers) -> Result<openraft::Config, OpenError> {
    let deadline_ms = u64::try_from(timers.request_timeout().as_millis()).unwrap_or(u64::MAX / 4);
    let config = openraft::Config {
        cluster_name: "higuma".to_owned(),
        // The `heartbeat` and `election` modules decide when to send. That leaves these three as
        // the deadline of a heartbeat, the deadline of a vote, and the time for which a leader
        // accepts entries after its last acknowledgment.
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: deadline_ms,
        election_timeout_min: deadline_ms + 1,
        election_timeout_max: deadline_ms * 2,
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        // `LogCompactor` handles snapshots and purging, under constraints unknown to openraft.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT_MS,
        // A restored leader would confirm reads with its persisted commit index, which lags behind
        // what it acknowledged. An election appends an entry that reads wait for.
        enable_leader_restore: Some(false),
        // Replicate again to a member whose disk lost acknowledged entries.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| OpenError::Raft(error.to_string()))
}
