//! Access to this node's log and snapshots for rebuilding the history.

use std::sync::Arc;

use super::log_storage::LogReader;
use super::retention::Watermarks;
use super::state_machine::SnapshotFiles;
use super::types::{Entry, LogId};
use crate::history::{BaseState, ReplaySource};
use crate::secrets::SecretsKeys;

/// The name under which the history retains log entries.
const WATERMARK_NAME: &str = "history";

pub(crate) struct HistorySource {
    log: LogReader,
    files: Arc<SnapshotFiles>,
    watermarks: Watermarks,
}

impl HistorySource {
    /// Creates a source that retains the entire log until the history reports its progress.
    pub(crate) fn new(log: LogReader, files: Arc<SnapshotFiles>, watermarks: Watermarks) -> Self {
        watermarks.set(WATERMARK_NAME, 0);
        Self { log, files, watermarks }
    }
}

impl ReplaySource for HistorySource {
    fn entries(&self, from: u64, to: u64) -> Vec<Entry> {
        self.log.read_limited(from, to)
    }

    fn base(&self, version: u64) -> Result<Option<BaseState>, String> {
        let first = self.log.read_limited(0, u64::MAX).first().map(|entry| entry.log_id.index);
        let Some(newest) = self.files.newest() else { return Ok(None) };
        let log_continues_from = |index: u64| first.is_some_and(|first| first <= index + 1);
        // This fails if the snapshot was replaced concurrently; the caller retries.
        let base = |file| -> Result<BaseState, String> {
            let state = self.files.state(file).map_err(|error| error.to_string())?;
            Ok(BaseState { last: LogId::from(state.position.last), machine: state.machine })
        };
        let newest = base(&newest)?;
        let is_covered = newest.machine.snapshot().version() <= version;
        match self.files.older() {
            _ if is_covered => Ok(Some(newest)),
            Some(older) if log_continues_from(older.position.last.index) => {
                let older = base(&older)?;
                let is_covered = older.machine.snapshot().version() <= version;
                Ok(if !is_covered && log_continues_from(0) { None } else { Some(older) })
            }
            _ if log_continues_from(0) => Ok(None),
            _ => Ok(Some(newest)),
        }
    }

    fn release_log(&self, index: u64) {
        self.watermarks.set(WATERMARK_NAME, index);
    }

    fn keys(&self) -> SecretsKeys {
        self.files.keys().clone()
    }
}
