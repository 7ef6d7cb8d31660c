//! In-memory copy of all unpurged log entries, which serves all reads. It includes writes that are
//! not durable yet.

use std::collections::VecDeque;
use std::ops::{Bound, RangeBounds, RangeInclusive};

use openraft::entry::RaftEntry;
use openraft::storage::LogState;
use prost::Message as _;

use super::types::{Entry, LogId, Payload, Types, Vote};
use super::wire;
use crate::log::Record;
use crate::proto;

/// Maximum payload of one replication read. It becomes a single message, and gRPC's default limit
/// is 4 MiB.
const MAX_READ_BYTES: usize = 2 << 20;
/// Minimum size accounted per entry.
const MIN_ENTRY_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct LogCache {
    /// Entries with contiguous indexes.
    entries: VecDeque<Entry>,
    /// Total payload bytes ever appended.
    appended_bytes: u64,
    purged: Option<LogId>,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
}

impl LogCache {
    /// Applies a record read from disk. Fails if it cannot be decoded.
    pub(super) fn replay(&mut self, record: &Record<'_>) -> Result<(), String> {
        let context = |field: &'static str| move |e: prost::DecodeError| format!("{field}: {e}");
        match *record {
            Record::Append { index, entry } => {
                let entry = proto::Entry::decode(entry).map_err(context("entry"))?;
                let entry = wire::decode_entry(entry).map_err(|e| e.to_string())?;
                if entry.index() != index {
                    return Err(format!("entry {} is stored at index {index}", entry.index()));
                }
                self.append(vec![entry]);
            }
            Record::TruncateAfter { index } => self.truncate_after(index),
            Record::Purge { id, .. } => self.purge(log_id(id).map_err(context("purged"))?),
            Record::Vote(vote) => {
                let vote = proto::Vote::decode(vote).map_err(context("vote"))?;
                self.vote = Some(vote.into());
            }
            Record::Committed(id) => {
                self.committed = Some(log_id(id).map_err(context("committed"))?);
            }
            Record::Seal => {}
        }
        Ok(())
    }

    /// Returns the next entry's index, or `None` if the log may start at any index.
    pub(super) fn next_index(&self) -> Option<u64> {
        self.last().map(|id| id.index + 1)
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        self.appended_bytes += entries.iter().map(|entry| payload_bytes(entry) as u64).sum::<u64>();
        self.entries.extend(entries);
    }

    /// Returns the total payload bytes ever appended.
    pub(super) fn payload_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns the total payload bytes ever appended, excluding entries above `index`.
    pub(super) fn payload_up_to(&self, index: u64) -> u64 {
        let above = self.entries.range(self.position(index.saturating_add(1))..);
        let above: u64 = above.map(|entry| payload_bytes(entry) as u64).sum();
        self.appended_bytes.saturating_sub(above)
    }

    /// Returns the payload bytes of the entries in `range`.
    pub(super) fn payload_in(&self, range: RangeInclusive<u64>) -> u64 {
        let (start, end) =
            (self.position(*range.start()), self.position(range.end().saturating_add(1)));
        let entries = self.entries.range(start..end.max(start));
        entries.map(|entry| payload_bytes(entry) as u64).sum()
    }

    /// Returns the index just before the longest run ending at `last` that fits both limits.
    pub(super) fn tail_start(&self, last: u64, entries: u64, mut bytes: u64) -> u64 {
        let lowest = last.saturating_sub(entries);
        let (start, end) = (self.position(lowest + 1), self.position(last.saturating_add(1)));
        let newest_first = self.entries.range(start..end.max(start)).rev();
        let first_excess = newest_first.enumerate().find(|(_, entry)| {
            let size = payload_bytes(entry) as u64;
            let exceeds = size > bytes;
            bytes = bytes.saturating_sub(size);
            exceeds
        });
        first_excess.map_or(lowest, |(retained, _)| last - retained as u64)
    }

    /// Removes the entries after `index`.
    pub(super) fn truncate_after(&mut self, index: Option<u64>) {
        let keep = index.map_or(0, |index| self.position(index + 1));
        self.entries.truncate(keep);
    }

    pub(super) fn purge(&mut self, id: LogId) {
        let count = self.position(id.index + 1);
        self.entries.drain(..count);
        self.purged = self.purged.max(Some(id));
    }

    pub(super) fn state(&self) -> LogState<Types> {
        LogState { last_purged_log_id: self.purged, last_log_id: self.last() }
    }

    /// Returns the cached entries in `range`.
    pub(super) fn read(&self, range: impl RangeBounds<u64>) -> Vec<Entry> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let (start, end) = (self.position(start), self.position(end));
        self.entries.range(start..end.max(start)).cloned().collect()
    }

    /// Returns as many entries from `start..end` as fit in one message, but at least one if the
    /// range has any.
    pub(super) fn read_limited(&self, start: u64, end: u64) -> Vec<Entry> {
        let (start, end) = (self.position(start), self.position(end));
        let mut bytes = 0;
        let batch =
            self.entries.range(start..end.max(start)).enumerate().take_while(|(i, entry)| {
                bytes += payload_bytes(entry);
                *i == 0 || bytes <= MAX_READ_BYTES
            });
        batch.map(|(_, entry)| entry.clone()).collect()
    }

    fn last(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.log_id).or(self.purged)
    }

    /// Returns the number of cached entries below `index`.
    fn position(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, RaftEntry::index);
        let below = usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX);
        below.min(self.entries.len())
    }
}

fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Command(command) => command.0.len().max(MIN_ENTRY_BYTES),
        Payload::Blank { .. } | Payload::Membership(_) => MIN_ENTRY_BYTES,
    }
}

fn log_id(bytes: &[u8]) -> Result<LogId, prost::DecodeError> {
    proto::LogId::decode(bytes).map(LogId::from)
}
