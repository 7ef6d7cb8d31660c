//! Watches, which deliver every change after a version exactly once and in order, with bookmarks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch as channel;
use tokio::time::Instant;

use super::change::Change;
use super::read::{Filter, HistoryError};
use super::{History, has_history};

/// Time without a matching change after which a bookmark reports the watch's progress.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying while the history is catching up.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A pull-based stream of changes that buffers at most one batch. A watcher that falls behind the
/// ring reads from disk, and one that falls behind compaction gets an error.
pub struct Watcher {
    history: History,
    head: channel::Receiver<u64>,
    filter: Filter,
    /// Changes read but not yet delivered.
    pending: VecDeque<Arc<Change>>,
    /// All changes up to this version have been read.
    read_version: u64,
    /// All changes up to this version have been delivered.
    sent_version: u64,
    last_event_at: Instant,
}

/// An event delivered by a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// All matching edits of one version.
    Change(Change),
    /// All changes up to this version have been delivered.
    Bookmark(u64),
}

impl History {
    /// Watches changes after `from`. If this node is behind, the watch waits for it to catch up.
    ///
    /// # Errors
    /// Fails if changes after `from` were compacted, or the kind has no history.
    pub fn watch(&self, from: u64, filter: Filter) -> Result<Watcher, HistoryError> {
        if let Some(kind) = filter.kind.filter(|kind| !has_history(*kind)) {
            return Err(HistoryError::UnrecordedKind(kind));
        }
        let compacted = self.compacted();
        if from < compacted {
            return Err(HistoryError::Compacted { compacted });
        }
        Ok(Watcher {
            history: self.clone(),
            head: self.shared.head.subscribe(),
            filter,
            pending: VecDeque::new(),
            read_version: from,
            sent_version: from,
            last_event_at: Instant::now(),
        })
    }
}

impl Watcher {
    /// Waits for the next change or bookmark. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`HistoryError::Compacted`] if the next change was compacted.
    pub async fn next(&mut self) -> Result<WatchEvent, HistoryError> {
        loop {
            while let Some(change) = self.pending.pop_front() {
                if let Some(change) = self.filter.narrow(&change) {
                    self.sent_version = change.version;
                    self.last_event_at = Instant::now();
                    return Ok(WatchEvent::Change(change));
                }
            }
            if self.read_version > self.sent_version
                && self.last_event_at.elapsed() >= BOOKMARK_INTERVAL
            {
                self.sent_version = self.read_version;
                self.last_event_at = Instant::now();
                return Ok(WatchEvent::Bookmark(self.read_version));
            }
            let read_version = self.read_version;
            let head = &mut self.head;
            let more = async { head.wait_for(|head| *head > read_version).await.is_ok() };
            let more = match read_version > self.sent_version {
                true => tokio::time::timeout_at(self.last_event_at + BOOKMARK_INTERVAL, more).await,
                false => Ok(more.await),
            };
            match more {
                Err(_) => continue,
                Ok(false) => {
                    return Err(HistoryError::Unavailable("the node is shutting down".to_owned()));
                }
                Ok(true) => {}
            }
            match self.history.changes_after(read_version).await {
                Ok((changes, read_version)) => {
                    self.pending.extend(changes);
                    self.read_version = read_version;
                }
                Err(error @ (HistoryError::CatchingUp { .. } | HistoryError::Unavailable(_))) => {
                    tracing::debug!(%error, "watch is waiting for history");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl Filter {
    /// Restricts a change to the matching edits. Returns `None` if no edit matches.
    pub(super) fn narrow(&self, change: &Change) -> Option<Change> {
        let edits: Vec<_> =
            change.edits.iter().filter(|edit| self.matches(&edit.key)).cloned().collect();
        let Change { version, at, writer, origin, .. } = change;
        (!edits.is_empty()).then(|| Change {
            version: *version,
            at: *at,
            writer: writer.clone(),
            origin: origin.clone(),
            edits,
        })
    }
}
