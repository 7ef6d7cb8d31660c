//! Test support, including a standalone log for crash and power-loss tests. Each entry is derived
//! from its index, so the log can be verified without any other state.

mod messages;

use std::io;
use std::path::Path;

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use higuma_model::ClusterId;

use crate::identity::{DataDir, Identity};
use crate::log::Options;
use crate::open::OpenError;
use crate::raft::log_storage::LogStorage;
use crate::raft::log_writer::LogWriter;
use crate::raft::types::{Command, Entry, Payload, Types};
use crate::raft::wire::log_id;
use crate::{Retention, Store, SupportedVersions};

impl Store {
    /// Opens a store that emulates a release with other supported cluster versions. It advertises
    /// them, rejects all others, and proposes nothing newer.
    pub async fn open_supporting(
        options: crate::Options,
        retention: Retention,
        supported_versions: SupportedVersions,
    ) -> Result<Self, OpenError> {
        Self::open_with_versions(options, retention, supported_versions).await
    }
}

const OWNER: Identity = Identity { cluster: ClusterId(0x7e57), node: 1 };

/// A log with deterministic entries.
pub struct TestLog {
    storage: LogStorage,
    writer: LogWriter,
    length: u64,
}

impl TestLog {
    /// Opens or creates the log in `dir` and verifies every entry. The recovered entries are
    /// durable. `segment_bytes` must be a multiple of 8 and at least 1 KiB.
    pub async fn open(dir: &Path, segment_bytes: u32) -> io::Result<Self> {
        let dir = DataDir::lock(dir).map_err(io::Error::other)?;
        let options = Options { segment_bytes, ..Options::default() };
        let result = LogStorage::open(&dir, OWNER, options);
        let (mut storage, writer) = result.map_err(io::Error::other)?;
        let entries = storage.get_log_reader().await.try_get_log_entries(..).await?;
        for (index, entry) in (0..).zip(&entries) {
            if *entry != expected_entry(index) {
                return Err(io::Error::other(format!("entry {index} has unexpected contents")));
            }
        }
        Ok(Self { storage, writer, length: entries.len() as u64 })
    }

    /// Returns the number of entries.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Appends `count` entries individually and waits until all of them are durable.
    pub async fn append(&mut self, count: u64) -> io::Result<()> {
        let mut pending = Vec::new();
        for index in self.length..self.length + count {
            let (sender, synced) = Types::oneshot();
            self.storage.append([expected_entry(index)], IOFlushed::signal(sender)).await?;
            pending.push(synced);
        }
        for synced in pending {
            synced.await.map_err(io::Error::other)??;
        }
        self.length += count;
        Ok(())
    }

    /// Appends `count` entries of `bytes` each as one group, like a leader batching writes, and
    /// waits until they are durable. The log then no longer passes verification on open.
    pub async fn append_group(&mut self, count: u64, bytes: usize) -> io::Result<()> {
        let payload = Payload::Command(Command(Bytes::from(vec![7; bytes])));
        let entry = |index| Entry { log_id: log_id(1, index), payload: payload.clone() };
        let (sender, synced) = Types::oneshot();
        let group = (self.length..self.length + count).map(entry);
        self.storage.append(group, IOFlushed::signal(sender)).await?;
        self.length += count;
        synced.await.map_err(io::Error::other)?
    }

    /// Closes the log and blocks until pending writes finish. Returns any earlier log failure.
    pub fn close(self) -> io::Result<()> {
        let failure = self.storage.failure();
        drop(self.storage);
        self.writer.join();
        match &*failure.borrow() {
            Some(reason) => Err(io::Error::other(reason.to_string())),
            None => Ok(()),
        }
    }
}

/// Returns an entry of 1 to 3,000 bytes. Every 16th is 20 to 23 kB, so it can tear across pages.
fn expected_entry(index: u64) -> Entry {
    let mixed = index.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let min_len = if index.is_multiple_of(16) { 20_000 } else { 1 };
    let bytes: Vec<u8> =
        (0..min_len + mixed % 3000).map(|i| (mixed >> (i % 57)) as u8 ^ i as u8).collect();
    Entry { log_id: log_id(1, index), payload: Payload::Command(Command(Bytes::from(bytes))) }
}

/// Returns a snapshot file with one record of each type, which later releases must be able to read.
pub fn snapshot_file() -> io::Result<Vec<u8>> {
    crate::snapshot::testing::file().map_err(io::Error::other)
}

/// Decodes a snapshot file and returns whether it contains the state of [`snapshot_file`].
pub fn matches_snapshot_file(bytes: &[u8]) -> Result<bool, String> {
    crate::snapshot::testing::matches_sample(bytes)
}

/// Returns a named sample of each peer message, as this binary encodes it at the first cluster
/// version.
pub fn messages() -> Vec<(&'static str, Vec<u8>)> {
    messages::all()
}

/// Returns whether the named sample from [`messages`] decodes without losing fields.
pub fn message_round_trips(name: &str, bytes: &[u8]) -> bool {
    messages::round_trips(name, bytes)
}
