//! The write-ahead log. Acknowledged writes survive power loss.
//!
//! The log consists of fixed-size segments preallocated with zeros. Each group commit writes one
//! checksummed frame and calls fdatasync. Frame N+1 is written only after frame N is synced, which
//! lets [`recovery`] distinguish a torn write (zeroed) from corruption (rejected). Any write error
//! poisons the log, because the disk contents are unknown after a failed sync.
//!
//! ```text
//! 0000000000000001.wal  [header][frame 0][frame 1]..[frame 7: seal]000
//! 0000000000000002.wal  [header][frame 8: vote, committed, purged, ..][frame 9]00000000
//! next.tmp              00000000000000000000000000000
//! ```
//!
//! This module caches no entries and is independent of Raft. A purge unconditionally deletes the
//! segments below it.

pub(crate) mod disk;
mod error;
mod extent;
mod frame;
mod options;
mod record;
mod recovery;
mod segment;
mod state;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

pub(crate) use self::error::{CommitError, OpenError, rejoin};
pub(crate) use self::options::{
    MAX_FRAME_BODY_BYTES, MAX_LOG_ENTRY_BYTES, Options, RepairMode, SEGMENT_BYTES,
};
pub(crate) use self::record::{Batch, Record};

use self::disk::{Disk, DiskFile};
use self::extent::Extent;
use self::frame::SegmentHeader;
use self::options::seal_bytes;
use self::state::{HardState, MAX_STATE_BYTES};
use crate::identity::Identity;

/// I/O statistics for one commit.
#[derive(Debug, Default)]
pub(crate) struct CommitStats {
    /// Duration of each frame's fdatasync.
    pub(crate) syncs: Vec<Duration>,
    /// Total size of the written frames.
    pub(crate) bytes: u64,
}

/// The log of one node, open for writing.
pub(crate) struct Log<D: Disk> {
    disk: D,
    owner: Identity,
    options: Options,
    current: ActiveSegment<D::File>,
    /// Sealed segments, oldest first.
    sealed: VecDeque<SealedSegment>,
    extent: Extent,
    state: HardState,
    /// The thread that preallocates the spare segment.
    spare: Option<JoinHandle<io::Result<()>>>,
    /// Reusable buffer for the frame being written.
    frame: Vec<u8>,
    poisoned: Option<Arc<str>>,
}

/// The segment being appended to.
struct ActiveSegment<F> {
    file: F,
    header: SegmentHeader,
    /// Offset of the next frame.
    position: usize,
    /// The next frame's number.
    batch: u64,
    /// The highest index appended in this segment.
    last_index: Option<u64>,
}

struct SealedSegment {
    seq: u64,
    last_index: Option<u64>,
}

/// One frame of a batch.
struct PlannedFrame {
    records: Range<usize>,
    /// Whether the frame starts a new segment.
    rotate: bool,
}

impl<D: Disk> Log<D> {
    /// Opens the log on `disk`, creating it if it is missing and `must_exist` is false. Passes
    /// every record to `replay`, which may reject it. All replayed records are durable when this
    /// returns.
    pub(crate) fn open(
        disk: D,
        owner: Identity,
        options: Options,
        must_exist: bool,
        replay: &mut dyn FnMut(&Record<'_>) -> Result<(), String>,
    ) -> Result<Self, OpenError> {
        options.assert_valid();
        let recovered = match recovery::recover(&disk, owner, options.repair, replay)? {
            Some(recovered) => recovered,
            None if must_exist => {
                return Err(OpenError::Missing { path: disk.path(&segment::name(1)) });
            }
            None => recovery::create(&disk, owner, options)?,
        };
        let recovery::RecoveredLog { current, sealed, extent, state } = recovered;
        let frame = Vec::new();
        let mut log = Self {
            disk,
            owner,
            options,
            current,
            sealed,
            extent,
            state,
            spare: None,
            frame,
            poisoned: None,
        };
        log.preallocate_next();
        Ok(log)
    }

    /// Makes the records durable in order; a crash may leave any prefix of them. A large batch is
    /// split into frames, each synced before the next is written. Any I/O error poisons the log.
    pub(crate) fn commit(&mut self, batch: &Batch) -> Result<CommitStats, CommitError> {
        if let Some(reason) = &self.poisoned {
            return Err(CommitError::Poisoned(Arc::clone(reason)));
        }
        let frames = self.plan(batch)?;
        let result = self.write(batch, &frames);
        if let Err(error) = &result {
            self.poisoned = Some(error.to_string().into());
        }
        result
    }

    /// Returns the highest stored or purged index.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.extent.last()
    }

    /// Validates a batch and lays out its frames before anything is written.
    fn plan(&self, batch: &Batch) -> Result<Vec<PlannedFrame>, CommitError> {
        let mut extent = self.extent;
        let limit = self.options.max_record_bytes();
        for record in batch.records() {
            extent.apply(&record)?;
            let (bytes, limit) =
                state::size_and_limit(&record).unwrap_or_else(|| (record.bytes(), limit));
            if bytes > limit {
                return Err(CommitError::TooLarge { bytes, limit });
            }
        }
        let mut frames = Vec::new();
        let (mut position, mut fresh) = (self.current.position, self.is_fresh());
        let mut end = self.current.header.bytes as usize;
        for records in self.split(batch) {
            let body = batch.slice(&records).len();
            let needed = frame::frame_bytes(body + if fresh { MAX_STATE_BYTES } else { 0 });
            let starts_segment = batch.segment_start == Some(records.start) && !fresh;
            let rotate = starts_segment || position + needed + seal_bytes() > end;
            if rotate {
                (position, end) =
                    (segment::FIRST_FRAME_OFFSET, self.options.segment_bytes as usize);
                position += frame::frame_bytes(body + MAX_STATE_BYTES);
            } else {
                position += needed;
            }
            fresh = false;
            frames.push(PlannedFrame { records, rotate });
        }
        Ok(frames)
    }

    /// Splits a batch into record ranges that each fit in a frame.
    fn split(&self, batch: &Batch) -> Vec<Range<usize>> {
        let limit = self.options.max_frame_body_bytes();
        let mut ranges = Vec::new();
        let mut start = 0;
        for end in 1..=batch.len() {
            let starts_segment = batch.segment_start == Some(end - 1) && end - 1 > start;
            if starts_segment || batch.slice(&(start..end)).len() > limit {
                ranges.push(start..end - 1);
                start = end - 1;
            }
        }
        if start < batch.len() {
            ranges.push(start..batch.len());
        }
        ranges
    }

    fn write(
        &mut self,
        batch: &Batch,
        frames: &[PlannedFrame],
    ) -> Result<CommitStats, CommitError> {
        let mut stats = CommitStats::default();
        for planned in frames {
            if planned.rotate {
                self.rotate(&mut stats)?;
            }
            self.write_frame(batch.slice(&planned.records), planned.records.len(), &mut stats)?;
        }
        // The purge is now durable, and this segment repeats the hard state from older ones.
        self.delete_purged()?;
        Ok(stats)
    }

    /// Writes and syncs a frame, and only then applies its records to the in-memory state.
    fn write_frame(
        &mut self,
        body: &[u8],
        records: usize,
        stats: &mut CommitStats,
    ) -> Result<(), CommitError> {
        let (state, state_records) =
            if self.is_fresh() { self.state.encode() } else { (Vec::new(), 0) };
        let records = u32::try_from(records).expect("invariant: a frame is below 4 GiB");
        let current = &mut self.current;
        let parts = (&*state, body);
        let records = state_records + records;
        frame::encode(&mut self.frame, &current.header, current.batch, records, parts);
        let path = self.disk.path(&segment::name(current.header.seq));
        let offset = current.position as u64;
        current.file.write_at(&self.frame, offset).map_err(CommitError::io("write to", &path))?;
        let started = Instant::now();
        current.file.sync().map_err(CommitError::io("sync", &path))?;
        stats.syncs.push(started.elapsed());
        stats.bytes += self.frame.len() as u64;
        current.position += self.frame.len();
        current.batch += 1;
        for record in record::decode_all(body).flatten() {
            self.extent.apply(&record)?;
            self.state.apply(&record);
            if let Record::Append { index, .. } = record {
                current.last_index = current.last_index.max(Some(index));
            }
        }
        Ok(())
    }

    /// Starts a new segment. The successor is made durable before the seal is written, so a sealed
    /// segment without a successor proves that a file is missing.
    fn rotate(&mut self, stats: &mut CommitStats) -> Result<(), CommitError> {
        let path = self.disk.path(segment::SPARE);
        self.finish_spare().map_err(CommitError::io("prepare", &path))?;
        let header = SegmentHeader {
            bytes: self.options.segment_bytes,
            seq: self.current.header.seq + 1,
            // The seal uses the frame number in between.
            first_batch: self.current.batch + 1,
            owner: self.owner,
            salt: random_salt(),
        };
        let path = self.disk.path(&segment::name(header.seq));
        let file =
            segment::create(&self.disk, &header).map_err(CommitError::io("create", &path))?;
        let mut seal = Vec::new();
        Record::Seal.encode(&mut seal);
        self.write_frame(&seal, 1, stats)?;
        let next = ActiveSegment::new(file, header);
        let previous = std::mem::replace(&mut self.current, next);
        let ActiveSegment { header, last_index, .. } = previous;
        self.sealed.push_back(SealedSegment { seq: header.seq, last_index });
        self.preallocate_next();
        Ok(())
    }

    fn delete_purged(&mut self) -> Result<(), CommitError> {
        let Some(purged) = self.extent.purged() else { return Ok(()) };
        while let Some(oldest) = self.sealed.front() {
            if oldest.last_index.is_some_and(|index| index > purged) || self.is_fresh() {
                break;
            }
            let name = segment::name(oldest.seq);
            let path = self.disk.path(&name);
            self.disk.remove(&name).map_err(CommitError::io("remove", &path))?;
            // Sync each removal, or a crash could persist a later one without an earlier one.
            self.disk.sync_dir().map_err(CommitError::io("sync", &path))?;
            self.sealed.pop_front();
        }
        Ok(())
    }

    /// Returns whether the active segment is empty, so its next frame must repeat the hard state.
    fn is_fresh(&self) -> bool {
        self.current.position == segment::FIRST_FRAME_OFFSET
    }

    fn preallocate_next(&mut self) {
        if !self.options.preallocate {
            return;
        }
        let (disk, bytes) = (self.disk.clone(), self.options.segment_bytes);
        let thread = thread::Builder::new().name("log-spare".into());
        // If spawning fails, the segment is preallocated on demand.
        self.spare = thread.spawn(move || segment::prepare_spare(&disk, bytes)).ok();
    }

    fn finish_spare(&mut self) -> io::Result<()> {
        match self.spare.take() {
            Some(thread) => thread.join().unwrap_or_else(|_| Err(io::Error::other("panicked"))),
            None => segment::prepare_spare(&self.disk, self.options.segment_bytes),
        }
    }
}

impl<D: Disk> Drop for Log<D> {
    fn drop(&mut self) {
        // Ensure that no thread touches the directory after the drop. The result is irrelevant,
        // because the next start creates a new spare file.
        if let Some(thread) = self.spare.take() {
            drop(thread.join());
        }
    }
}

impl<F> ActiveSegment<F> {
    /// Wraps a segment that has no frames yet.
    fn new(file: F, header: SegmentHeader) -> Self {
        let batch = header.first_batch;
        Self { file, header, position: segment::FIRST_FRAME_OFFSET, batch, last_index: None }
    }
}

fn random_salt() -> u32 {
    getrandom::u32().expect("invariant: the OS random source is available")
}

#[cfg(test)]
pub(crate) mod tests;
