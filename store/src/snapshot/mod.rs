//! Snapshot files, which store the state at one log entry so that earlier entries can be purged.
//!
//! ```text
//! 00000000000186a0-0000000000000003.snap     entry 100,000 of term 3; the two newest are kept
//! building.tmp                               being written; ignored at startup
//! 6f1c..e2.part                              being received; named by digest, resumable
//! 0000000000014c08-0000000000000003.damaged  quarantined after failing verification
//! ```
//! A snapshot allows purging only after it has been written to a temporary file, synced, renamed,
//! made durable by a directory sync, and read back.

mod backup;
mod error;
mod files;
mod frame;
mod partial;
mod state;

pub use self::backup::{Backup, BackupError, BackupMetadata, write_backup};
pub use self::error::SnapshotError;
pub use self::files::Counts;
pub(crate) use self::files::{SnapshotFile, SnapshotScan, SnapshotStore};
pub use self::frame::BackupVerifier;
pub(crate) use self::frame::Digest;
pub(crate) use self::partial::{
    MAX_CHUNK_BYTES, MAX_SNAPSHOT_BYTES, PartialFile, ReceivedSnapshot,
};
pub(crate) use self::state::{SnapshotPosition, State};

#[cfg(feature = "testing")]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
