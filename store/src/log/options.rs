//! Log options and the size limits derived from them.

use super::disk::SyncMode;
use super::frame::{ALIGNMENT, frame_bytes};
use super::record::Record;
use super::segment;
use super::state::MAX_STATE_BYTES;
use crate::host;

/// Large enough that rotations are rare, and small enough that zero-filling two segments does not
/// noticeably delay the first start.
pub(crate) const SEGMENT_BYTES: u32 = 16 << 20;
/// Enough for the hard state, a seal and a small frame.
const MIN_SEGMENT_BYTES: u32 = 1 << 10;
/// Batches are split into frames of at most this size, which bounds the unused tail of a segment.
pub(crate) const MAX_FRAME_BODY_BYTES: usize = 4 << 20;
/// The largest proposal plus its envelope.
pub(crate) const MAX_LOG_ENTRY_BYTES: usize = higuma_model::MAX_ENTRY_BYTES + (64 << 10);

/// Log configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    /// Size of new segments, a multiple of 8. Existing segments keep their size.
    pub(crate) segment_bytes: u32,
    /// Whether to preallocate the next segment on a background thread instead of on demand.
    pub(crate) preallocate: bool,
    pub(crate) sync_mode: SyncMode,
    pub(crate) repair: RepairMode,
}

/// The invalid frames that recovery zeroes. All modes except the default are for mutants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RepairMode {
    /// Only a write torn by a crash.
    #[default]
    TornWrites,
    /// Any corrupt frame and everything after it.
    AllCorruption,
    /// None, not even torn writes.
    Never,
}

impl Default for Options {
    fn default() -> Self {
        let (repair, preallocate) = (RepairMode::default(), !host::is_simulated());
        Self { segment_bytes: SEGMENT_BYTES, preallocate, sync_mode: SyncMode::Normal, repair }
    }
}

impl Options {
    /// Panics if the segment size is too small or unaligned.
    pub(super) fn assert_valid(&self) {
        let aligned = (self.segment_bytes as usize).is_multiple_of(ALIGNMENT);
        assert!(aligned && self.segment_bytes >= MIN_SEGMENT_BYTES, "invariant: {self:?} is valid");
    }

    /// Returns the maximum frame body size, excluding the hard state in a segment's first frame.
    pub(super) fn max_frame_body_bytes(&self) -> usize {
        let capacity = self.segment_bytes as usize - segment::FIRST_FRAME_OFFSET - seal_bytes();
        MAX_FRAME_BODY_BYTES.min(capacity - frame_bytes(MAX_STATE_BYTES))
    }

    /// Returns the maximum record size, including the header.
    pub(super) fn max_record_bytes(&self) -> usize {
        MAX_LOG_ENTRY_BYTES.min(self.max_frame_body_bytes())
    }
}

/// Returns the space reserved in every segment for the seal frame.
pub(super) fn seal_bytes() -> usize {
    frame_bytes(Record::Seal.bytes())
}
