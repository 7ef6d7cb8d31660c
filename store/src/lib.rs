//! The replicated, versioned resource store: openraft on a durable log, and the state machine that
//! turns log entries into versioned snapshots. No other crate uses openraft.
//!
//! ```text
//! Store::write(Transaction) ──(leader)──► log, fdatasync on a majority ──► machine ──► Snapshot
//! Store::watch() ◄──────────────────────────────────────────── watch::Receiver<Arc<Snapshot>>
//! ```

mod bootstrap;
mod cluster;
mod codec;
mod disk_space;
mod history;
mod host;
mod identity;
mod latency;
mod log;
mod machine;
mod metrics;
mod open;
mod options;
mod raft;
mod secrets;
mod seed;
mod snapshot;
mod store;
mod upgrade;

pub use bootstrap::BootstrapError;
pub use cluster::{
    Cluster, ClusterHealth, Divergence, Member, MemberHealth, MemberState, MemberStateError,
};
pub use codec::EntryTooLarge;
pub use history::{
    Change, Edit, Filter, History, HistoryError, Page, WatchEvent, Watcher, has_history,
};
pub use identity::DataDirError;
pub use latency::LatencyCounts;
pub use machine::preview;
pub use metrics::StoreCollector;
pub use open::OpenError;
pub use options::{MemberNames, Mutant, NodeId, Options, RevocationCheck, Serve, Timers, Tls};
pub use raft::log_counters::LogCounts;
pub use raft::log_storage::OpenLogError;
pub use raft::network::{PING_INTERVAL, PING_TIMEOUT};
pub use raft::retention::Retention;
pub use secrets::{DecryptError, ParseKeysError, SecretsKeys};
pub use seed::{RestoreError, SeedError, Survivor, SurvivorError, SurvivorSummary, restore};
pub use snapshot::{
    Backup, BackupError, BackupMetadata, BackupVerifier, Counts as SnapshotCounts, SnapshotError,
    write_backup,
};
pub use store::{
    AdminError, Consistency, KeyRotation, ProbedCluster, ReadError, SharedProbe, Stopped, Store,
    WriteError,
};
pub use upgrade::{SupportedVersions, UnsupportedVersion};

#[cfg(feature = "simulation")]
pub use host::simulated;

#[cfg(feature = "testing")]
pub mod testing;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
mod proto {
    tonic::include_proto!("higuma.store.v1");
}
