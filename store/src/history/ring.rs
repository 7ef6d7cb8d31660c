//! In-memory buffer of recent changes, read by watches and by the history writer. Pushing never
//! blocks. Changes evicted before they are written are replayed from the log.

use std::collections::VecDeque;
use std::sync::Arc;

use super::change::Change;
use crate::raft::types::LogId;

/// Capacity in changes and bytes. At 1,000 writes per second, a watcher can lag by a minute before
/// it has to read from disk.
const MAX_CHANGES: usize = 65_536;
const MAX_BYTES: usize = 16 << 20;

/// A progress mark: a log entry and the store version after applying it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) last: LogId,
    pub(crate) version: u64,
}

/// A change and the ID of the log entry that produced it.
pub(super) type RingEntry = (LogId, Arc<Change>);

#[derive(Debug)]
pub(super) struct Ring {
    changes: VecDeque<RingEntry>,
    bytes: usize,
    /// Total bytes ever pushed.
    pushed_bytes: u64,
    limits: (usize, usize),
    /// The ring contains every change above this version, up to the head.
    floor: u64,
    head: Option<Mark>,
    compacted: u64,
}

impl Ring {
    pub(super) fn new() -> Self {
        Self::bounded(MAX_CHANGES, MAX_BYTES)
    }

    pub(super) fn bounded(changes: usize, bytes: usize) -> Self {
        let limits = (changes, bytes);
        Self {
            changes: VecDeque::new(),
            bytes: 0,
            pushed_bytes: 0,
            limits,
            floor: 0,
            head: None,
            compacted: 0,
        }
    }

    pub(super) fn push(&mut self, entry: LogId, change: Change) {
        self.bytes += change.size();
        self.pushed_bytes += change.size() as u64;
        self.changes.push_back((entry, Arc::new(change)));
        while self.changes.len() > self.limits.0.max(1)
            || (self.bytes > self.limits.1 && self.changes.len() > 1)
        {
            let Some((_, evicted)) = self.changes.pop_front() else { return };
            self.bytes -= evicted.size();
            self.floor = evicted.version;
        }
    }

    pub(super) fn advance(&mut self, head: Mark, compacted: u64) {
        self.head = Some(head);
        self.compacted = compacted;
    }

    /// Clears the ring and skips to `head` after a snapshot is installed.
    pub(super) fn reset_to(&mut self, head: Mark, compacted: u64) {
        self.changes.clear();
        self.bytes = 0;
        self.floor = head.version;
        self.advance(head, compacted);
    }

    pub(super) fn head(&self) -> Option<Mark> {
        self.head
    }

    /// Returns the latest applied version.
    pub(super) fn version(&self) -> u64 {
        self.head.map_or(0, |head| head.version)
    }

    pub(super) fn pushed_bytes(&self) -> u64 {
        self.pushed_bytes
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    pub(super) fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns the next changes after `version` (up to `bytes`, but at least one) and the mark they
    /// reach. Returns `None` if some were already evicted.
    pub(super) fn after(&self, version: u64, bytes: usize) -> Option<(Vec<RingEntry>, Mark)> {
        let head = self.head.filter(|_| version >= self.floor)?;
        let first = self.changes.partition_point(|(_, change)| change.version <= version);
        let mut total_bytes = 0;
        let batch = self.changes.range(first..).enumerate().take_while(|(i, (_, change))| {
            total_bytes += change.size();
            *i == 0 || total_bytes <= bytes
        });
        let batch: Vec<RingEntry> = batch.map(|(_, entry)| entry.clone()).collect();
        let mark = match batch.last() {
            Some((last, change)) if first + batch.len() < self.changes.len() => {
                Mark { last: *last, version: change.version }
            }
            _ => head,
        };
        Some((batch, mark))
    }
}
