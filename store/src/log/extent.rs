//! The contiguous range of indexes in the log, from the last purged entry to the last entry.

use super::record::Record;

/// An entry that does not follow its predecessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected entry {expected}, found {found}")]
pub(crate) struct Gap {
    pub(crate) expected: u64,
    pub(crate) found: u64,
}

/// The index range implied by the records applied so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Extent {
    /// Index of the next entry, or `None` if the log may start at any index.
    next: Option<u64>,
    purged: Option<u64>,
    /// Whether older segments were deleted. If so, the first entry may follow a gap that a later
    /// purge record covers.
    prefix_deleted: bool,
    /// The lowest index seen, if `prefix_deleted` is set.
    front: Option<u64>,
}

impl Extent {
    /// Creates the extent of a log whose first segments were deleted.
    pub(super) fn with_deleted_prefix() -> Self {
        Self { prefix_deleted: true, ..Self::default() }
    }

    /// Returns the highest stored or purged index.
    pub(super) fn last(&self) -> Option<u64> {
        self.next.and_then(|next| next.checked_sub(1))
    }

    pub(super) fn purged(&self) -> Option<u64> {
        self.purged
    }

    pub(super) fn apply(&mut self, record: &Record<'_>) -> Result<(), Gap> {
        match *record {
            Record::Append { index, .. } => self.append(index)?,
            Record::TruncateAfter { index } => self.truncate(index),
            Record::Purge { index, .. } => {
                self.purged = self.purged.max(Some(index));
                self.next = self.next.max(Some(index + 1));
            }
            Record::Vote(_) | Record::Committed(_) | Record::Seal => {}
        }
        Ok(())
    }

    /// Checks, after replay, that there is no gap between the purged entries and the first stored
    /// entry.
    pub(super) fn check_front(&self) -> Result<(), Gap> {
        let expected = self.purged.map_or(0, |index| index + 1);
        match self.front {
            Some(found) if found > expected => Err(Gap { expected, found }),
            _ if self.prefix_deleted && self.purged.is_none() => {
                Err(Gap { expected, found: expected + 1 })
            }
            _ => Ok(()),
        }
    }

    fn append(&mut self, index: u64) -> Result<(), Gap> {
        let is_first_retained = self.prefix_deleted && self.front.is_none();
        match self.next {
            Some(next) if index < next || (index > next && !is_first_retained) => {
                return Err(Gap { expected: next, found: index });
            }
            _ => {}
        }
        if is_first_retained {
            self.front = Some(index);
        }
        self.next = Some(index + 1);
        Ok(())
    }

    fn truncate(&mut self, index: Option<u64>) {
        let from = index.map_or(0, |index| index + 1);
        if self.next.is_none_or(|next| from >= next) {
            return;
        }
        self.front = self.front.map(|front| front.min(from));
        let purged = self.purged.map(|index| index + 1);
        self.next = if from == 0 { purged } else { purged.max(Some(from)) };
    }
}
