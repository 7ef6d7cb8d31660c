//! The snapshot directory: retention, and selection of the snapshot to start from.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use higuma_model::ClusterId;

use super::error::SnapshotError;
use super::frame::Digest;
use super::partial;
use super::state::{SnapshotPosition, State, verify};
use crate::log::disk::{Disk, DiskFile};
use crate::proto::LogId;
use crate::secrets::SecretsKeys;

const TMP_NAME: &str = "building.tmp";
const SUFFIX: &str = ".snap";
const QUARANTINE_SUFFIX: &str = ".damaged";
/// The newest snapshot, and the previous one as a fallback in case of corruption.
const RETAINED_SNAPSHOTS: usize = 2;

const NOT_POISONED: &str = "invariant: the lock is not poisoned";

/// A snapshot file that was verified after writing or at startup.
#[derive(Debug)]
pub(crate) struct SnapshotFile<F> {
    pub(crate) position: SnapshotPosition,
    pub(crate) bytes: u64,
    pub(crate) digest: Digest,
    /// An open handle, which stays readable after the file is unlinked.
    pub(crate) file: F,
}

/// Counters for snapshot metrics.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    built: AtomicU64,
    last_build_us: AtomicU64,
    installed: AtomicU64,
}

/// Snapshot statistics since the store was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub built: u64,
    /// Duration of the last build in microseconds, including verification.
    pub last_build_us: u64,
    pub installed: u64,
    /// Size and last index of the newest snapshot, or 0 if there is none.
    pub bytes: u64,
    pub last_index: u64,
}

/// The snapshots of one node.
pub(crate) struct SnapshotStore<D: Disk> {
    pub(super) disk: D,
    pub(super) cluster: ClusterId,
    pub(super) keys: SecretsKeys,
    /// At most [`RETAINED_SNAPSHOTS`], oldest first. Locked during renames and removals.
    retained: Mutex<Vec<Arc<SnapshotFile<D::File>>>>,
    /// Locked while a snapshot is written or renamed. Once true, no more writes are allowed.
    closed: Mutex<bool>,
    /// Locked while a snapshot is being received.
    pub(crate) receive_lock: Arc<tokio::sync::Mutex<()>>,
    counters: Counters,
}

/// The result of a read-only scan of the directory, made before the log is opened.
pub(crate) struct SnapshotScan<D: Disk> {
    snapshots: SnapshotStore<D>,
    newest: Option<(SnapshotFile<D::File>, State)>,
    /// Snapshots older than `newest`, oldest first.
    older: Vec<(LogId, String)>,
    /// Corrupt snapshots newer than `newest`, with their errors, newest first.
    corrupt: Vec<(String, SnapshotError)>,
}

impl<D: Disk> SnapshotScan<D> {
    /// Finds the newest valid snapshot. Fails on one from another cluster or an unsupported
    /// version.
    pub(crate) fn read(
        disk: D,
        cluster: ClusterId,
        keys: &SecretsKeys,
    ) -> Result<Self, SnapshotError> {
        let names = disk.list().map_err(SnapshotError::io("list", &disk.path("")))?;
        let mut older: Vec<(LogId, String)> =
            names.into_iter().filter_map(|name| Some((parse_name(&name)?, name))).collect();
        older.sort_unstable_by_key(|(id, _)| (id.index, id.term));
        let snapshots = SnapshotStore {
            disk,
            cluster,
            keys: keys.clone(),
            retained: Mutex::default(),
            closed: Mutex::default(),
            receive_lock: Arc::default(),
            counters: Counters::default(),
        };
        let mut corrupt = Vec::new();
        while let Some((_, name)) = older.pop() {
            match snapshots.load(&name) {
                Ok(newest) => {
                    return Ok(Self { snapshots, newest: Some(newest), older, corrupt });
                }
                Err(error @ SnapshotError::Corrupt { .. }) => corrupt.push((name, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(Self { snapshots, newest: None, older, corrupt })
    }

    /// Returns the starting state for a log purged up to `purged`, or `None` if the complete log
    /// suffices. Quarantines corrupt snapshots that are not needed.
    pub(crate) fn recover(
        mut self,
        purged: Option<u64>,
    ) -> Result<(SnapshotStore<D>, Option<State>), SnapshotError> {
        let newest = self.newest.as_ref().map(|(snapshot, _)| snapshot.position.last);
        match (newest, purged) {
            (Some(last), Some(purged)) if last.index < purged => {
                let path = self.snapshots.disk.path(&name(&last));
                let gap = || SnapshotError::Gap { path, last: last.index, purged };
                return Err(first_error(self.corrupt).unwrap_or_else(gap));
            }
            (None, Some(purged)) => {
                let path = self.snapshots.disk.path("");
                let missing = SnapshotError::Missing { path, purged };
                return Err(first_error(self.corrupt).unwrap_or(missing));
            }
            _ => self.snapshots.quarantine(&self.corrupt)?,
        }
        let Some((newest, state)) = self.newest else { return Ok((self.snapshots, None)) };
        let older = self.older.pop().and_then(|(id, name)| self.snapshots.load_older(id, &name));
        self.snapshots.retained().extend(older.into_iter().chain([newest]).map(Arc::new));
        Ok((self.snapshots, Some(state)))
    }
}

/// Returns the error of the newest corrupt snapshot.
fn first_error(corrupt: Vec<(String, SnapshotError)>) -> Option<SnapshotError> {
    corrupt.into_iter().next().map(|(_, error)| error)
}

impl<D: Disk> SnapshotStore<D> {
    /// Writes, verifies and commits a snapshot. Blocks on disk I/O.
    pub(crate) fn write(&self, state: &State) -> Result<Arc<SnapshotFile<D::File>>, SnapshotError> {
        let _open = self.lock_open()?;
        let started = Instant::now();
        let path = self.disk.path(TMP_NAME);
        let result = self.write_tmp(state);
        let (file, bytes, digest) = result.map_err(SnapshotError::io("write", &path))?;
        let read = self.disk.read(TMP_NAME).map_err(SnapshotError::io("read back", &path))?;
        let verified = verify(Bytes::from(read), self.cluster);
        if !verified.is_ok_and(|verified| verified == (state.position.clone(), digest)) {
            return Err(SnapshotError::ReadBack { path });
        }
        let snapshot = SnapshotFile { position: state.position.clone(), bytes, digest, file };
        let snapshot = self.commit(TMP_NAME, snapshot)?;
        let elapsed_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.counters.last_build_us.store(elapsed_us, Relaxed);
        self.counters.built.fetch_add(1, Relaxed);
        Ok(snapshot)
    }

    /// Waits for any write in progress and prevents further ones.
    pub(crate) fn close(&self) {
        *self.closed.lock().expect(NOT_POISONED) = true;
    }

    pub(super) fn lock_open(&self) -> Result<MutexGuard<'_, bool>, SnapshotError> {
        let closed = self.closed.lock().expect(NOT_POISONED);
        if *closed { Err(SnapshotError::Closed) } else { Ok(closed) }
    }

    /// Durably renames a complete, synced file to its final name and deletes the oldest snapshot.
    pub(super) fn commit(
        &self,
        name: &str,
        snapshot: SnapshotFile<D::File>,
    ) -> Result<Arc<SnapshotFile<D::File>>, SnapshotError> {
        let snapshot = Arc::new(snapshot);
        let to = self::name(&snapshot.position.last);
        let path = self.disk.path(&to);
        let mut retained = self.retained();
        self.disk.rename(name, &to).map_err(SnapshotError::io("rename to", &path))?;
        self.disk.sync_dir().map_err(SnapshotError::io("sync the directory of", &path))?;
        retained.retain(|other| other.position.last != snapshot.position.last);
        retained.push(Arc::clone(&snapshot));
        retained
            .sort_by_key(|snapshot| (snapshot.position.last.index, snapshot.position.last.term));
        while retained.len() > RETAINED_SNAPSHOTS {
            let oldest = self::name(&retained.remove(0).position.last);
            let path = self.disk.path(&oldest);
            self.disk.remove(&oldest).map_err(SnapshotError::io("remove", &path))?;
        }
        self.remove_leftovers(&retained)?;
        Ok(snapshot)
    }

    pub(crate) fn newest(&self) -> Option<Arc<SnapshotFile<D::File>>> {
        self.retained().last().cloned()
    }

    /// Returns the second-newest snapshot.
    pub(crate) fn older(&self) -> Option<Arc<SnapshotFile<D::File>>> {
        let retained = self.retained();
        (retained.len() == RETAINED_SNAPSHOTS).then(|| Arc::clone(&retained[0]))
    }

    /// Returns the last index of the second-newest snapshot, if there is one.
    pub(crate) fn older_index(&self) -> Option<u64> {
        let retained = self.retained();
        (retained.len() == RETAINED_SNAPSHOTS).then(|| retained[0].position.last.index)
    }

    /// Returns the last index of the oldest retained snapshot.
    pub(crate) fn oldest_index(&self) -> Option<u64> {
        self.retained().first().map(|snapshot| snapshot.position.last.index)
    }

    pub(crate) fn counts(&self) -> Counts {
        let newest = self.newest();
        Counts {
            built: self.counters.built.load(Relaxed),
            last_build_us: self.counters.last_build_us.load(Relaxed),
            installed: self.counters.installed.load(Relaxed),
            bytes: newest.as_ref().map_or(0, |snapshot| snapshot.bytes),
            last_index: newest.map_or(0, |snapshot| snapshot.position.last.index),
        }
    }

    pub(super) fn count_installed(&self) {
        self.counters.installed.fetch_add(1, Relaxed);
    }

    pub(crate) fn keys(&self) -> &SecretsKeys {
        &self.keys
    }

    /// Loads the state from a retained snapshot.
    pub(crate) fn state(&self, snapshot: &SnapshotFile<D::File>) -> Result<State, SnapshotError> {
        self.load(&name(&snapshot.position.last)).map(|(_, state)| state)
    }

    fn retained(&self) -> MutexGuard<'_, Vec<Arc<SnapshotFile<D::File>>>> {
        self.retained.lock().expect(NOT_POISONED)
    }

    fn write_tmp(&self, state: &State) -> io::Result<(D::File, u64, Digest)> {
        let file = self.disk.create(TMP_NAME)?;
        let mut offset = 0;
        let digest = state.encode(&mut |bytes| {
            file.write_at(bytes, offset)?;
            offset += bytes.len() as u64;
            Ok(())
        })?;
        file.sync()?;
        file.drop_cache();
        Ok((file, offset, digest))
    }

    fn load(&self, name: &str) -> Result<(SnapshotFile<D::File>, State), SnapshotError> {
        let path = self.disk.path(name);
        let file = self.disk.open(name).map_err(SnapshotError::io("open", &path))?;
        let bytes = self.disk.read(name).map_err(SnapshotError::io("read", &path))?;
        let length = bytes.len() as u64;
        let decoded = State::decode(Bytes::from(bytes), self.cluster, &self.keys);
        let (state, digest) = decoded.map_err(|error| error.with_path(path.clone()))?;
        if Some(state.position.last) != parse_name(name) {
            let reason = "the file name does not match its contents".to_owned();
            return Err(SnapshotError::Corrupt { path, offset: 0, reason });
        }
        Ok((SnapshotFile { position: state.position.clone(), bytes: length, digest, file }, state))
    }

    /// Loads the snapshot preceding the one that the node starts from. It bounds purging, so it
    /// must be verified too.
    fn load_older(&self, id: LogId, name: &str) -> Option<SnapshotFile<D::File>> {
        match self.load(name) {
            Ok((snapshot, _)) => Some(snapshot),
            Err(error) => {
                let reason = error.detail();
                tracing::error!(reason, index = id.index, "ignoring unusable older snapshot");
                None
            }
        }
    }

    /// Renames corrupt files so that they are ignored but remain available for diagnosis.
    fn quarantine(&self, corrupt: &[(String, SnapshotError)]) -> Result<(), SnapshotError> {
        for (name, error) in corrupt {
            let new_name = format!("{}{QUARANTINE_SUFFIX}", name.trim_end_matches(SUFFIX));
            let path = self.disk.path(&new_name);
            self.disk.rename(name, &new_name).map_err(SnapshotError::io("rename to", &path))?;
            tracing::error!(
                path = %path.display(),
                reason = error.detail(),
                "quarantined corrupt snapshot; starting from older state without data loss"
            );
        }
        if corrupt.is_empty() {
            return Ok(());
        }
        self.disk.sync_dir().map_err(SnapshotError::io("sync", &self.disk.path("")))
    }

    /// Removes old snapshots left by a crash during cleanup, and partial files from abandoned
    /// transfers.
    fn remove_leftovers(
        &self,
        retained: &[Arc<SnapshotFile<D::File>>],
    ) -> Result<(), SnapshotError> {
        let names = self.disk.list().map_err(SnapshotError::io("list", &self.disk.path("")))?;
        // Hold the lock throughout, so no transfer resumes a file that is being removed.
        let idle = self.receive_lock.try_lock().ok();
        for name in names {
            let is_old = parse_name(&name).is_some_and(|id| {
                retained.iter().all(|snapshot| snapshot.position.last != id)
                    && retained.first().is_some_and(|oldest| id.index < oldest.position.last.index)
            });
            if is_old || (partial::is_partial(&name) && idle.is_some()) {
                let path = self.disk.path(&name);
                self.disk.remove(&name).map_err(SnapshotError::io("remove", &path))?;
            }
        }
        Ok(())
    }
}

fn name(last: &LogId) -> String {
    format!("{:016x}-{:016x}{SUFFIX}", last.index, last.term)
}

/// Returns the log ID in a snapshot file name, or `None` for any other name.
fn parse_name(name: &str) -> Option<LogId> {
    let (index, term) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let number = |digits| u64::from_str_radix(digits, 16).ok();
    let id = LogId { term: number(term)?, index: number(index)? };
    (self::name(&id) == name).then_some(id)
}
