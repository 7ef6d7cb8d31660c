//! Log recovery: repairs the effects of a crash and rejects any other corruption.
//!
//! A frame is written only after its predecessor is synced, so an invalid frame followed by a valid
//! one was once acknowledged. An invalid frame is treated as a torn write, and zeroed, only if it
//! is in the last segment and no valid frame follows. Bit rot in an acknowledged final frame is
//! indistinguishable from a torn write; the leader replicates those entries again.
//!
//! An interrupted rotation leaves an unsealed segment with an empty successor. Recovery deletes the
//! successor, and the next rotation recreates it.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::PathBuf;

use super::disk::{Disk, DiskFile};
use super::error::OpenError;
use super::extent::Extent;
use super::frame::{self, ALIGNMENT, Frame, HeaderError, SegmentHeader};
use super::record::{Record, decode_all};
use super::state::HardState;
use super::{ActiveSegment, Options, RepairMode, SealedSegment, random_salt, segment};
use crate::identity::Identity;

type Replay<'a> = dyn FnMut(&Record<'_>) -> Result<(), String> + 'a;

/// A log that is ready for appends.
pub(super) struct RecoveredLog<F> {
    pub(super) current: ActiveSegment<F>,
    pub(super) sealed: VecDeque<SealedSegment>,
    pub(super) extent: Extent,
    pub(super) state: HardState,
}

/// A segment read into memory.
struct SegmentImage {
    path: PathBuf,
    header: SegmentHeader,
    bytes: Vec<u8>,
}

/// The result of scanning a segment's frames.
struct Scan {
    /// End offset of the valid frames.
    end: usize,
    /// The next frame's number.
    batch: u64,
    /// The last valid frame.
    last_frame: Option<Range<usize>>,
    last_index: Option<u64>,
    sealed: bool,
}

/// Creates a log with one empty segment.
pub(super) fn create<D: Disk>(
    disk: &D,
    owner: Identity,
    options: Options,
) -> Result<RecoveredLog<D::File>, OpenError> {
    let bytes = options.segment_bytes;
    let header = SegmentHeader { bytes, seq: 1, first_batch: 0, owner, salt: random_salt() };
    let path = disk.path(&segment::name(header.seq));
    let file = segment::prepare_spare(disk, bytes).and_then(|()| segment::create(disk, &header));
    let file = file.map_err(OpenError::io("create", &path))?;
    Ok(RecoveredLog {
        current: ActiveSegment::new(file, header),
        sealed: VecDeque::new(),
        extent: Extent::default(),
        state: HardState::default(),
    })
}

/// Recovers the log, or returns `None` if there are no segments.
pub(super) fn recover<D: Disk>(
    disk: &D,
    owner: Identity,
    repair: RepairMode,
    replay: &mut Replay<'_>,
) -> Result<Option<RecoveredLog<D::File>>, OpenError> {
    let seqs = list(disk)?;
    let (Some(first), Some(last)) = (seqs.first(), seqs.last()) else { return Ok(None) };
    let extent = if *first == 1 { Extent::default() } else { Extent::with_deleted_prefix() };
    let (sealed, state) = (VecDeque::new(), HardState::default());
    let mut recovery = Recovery { disk, owner, repair, sealed, extent, state, seal: None, replay };
    let mut batch = None;
    let mut seq = *first;
    loop {
        let image = recovery.read(seq)?;
        let scan = recovery.scan(&image, batch)?;
        match (scan.sealed, seq == *last) {
            (true, false) => recovery.seal(image, &scan),
            (true, true) => {
                return Err(OpenError::Missing { path: disk.path(&segment::name(seq + 1)) });
            }
            (false, is_last) => {
                let successor = (!is_last).then_some(seq + 1);
                if let Some(successor) = successor {
                    recovery.check_successor(&image, &scan, successor, *last)?;
                }
                return recovery.finish(&image, &scan, successor).map(Some);
            }
        }
        batch = Some(scan.batch);
        seq += 1;
    }
}

/// Returns the sorted sequence numbers of all segments.
fn list<D: Disk>(disk: &D) -> Result<Vec<u64>, OpenError> {
    let names = disk.list().map_err(OpenError::io("list", &disk.path("")))?;
    let mut seqs: Vec<u64> = names.iter().filter_map(|name| segment::parse_seq(name)).collect();
    seqs.sort_unstable();
    Ok(seqs)
}

struct Recovery<'a, D> {
    disk: &'a D,
    owner: Identity,
    repair: RepairMode,
    sealed: VecDeque<SealedSegment>,
    extent: Extent,
    state: HardState,
    /// The segment number, offset and bytes of the last seal.
    seal: Option<(u64, u64, Vec<u8>)>,
    replay: &'a mut Replay<'a>,
}

impl<D: Disk> Recovery<'_, D> {
    /// Reads a segment and validates its header, owner and length.
    fn read(&self, seq: u64) -> Result<SegmentImage, OpenError> {
        let name = segment::name(seq);
        let path = self.disk.path(&name);
        let bytes = match self.disk.read(&name) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(OpenError::Missing { path });
            }
            Err(e) => return Err(OpenError::io("read", &path)(e)),
        };
        let corrupt = |reason: &str| OpenError::Corrupt {
            path: path.clone(),
            offset: 0,
            reason: reason.into(),
        };
        let header = match SegmentHeader::decode(&bytes) {
            Ok(header) => header,
            Err(HeaderError::Corrupt) => return Err(corrupt("invalid segment header")),
            Err(HeaderError::Format(found)) => return Err(OpenError::Format { path, found }),
        };
        if header.owner != self.owner {
            return Err(OpenError::WrongOwner { path, found: header.owner, expected: self.owner });
        }
        if header.seq != seq {
            return Err(corrupt(&format!("the file contains segment {}", header.seq)));
        }
        if header.bytes as usize != bytes.len() {
            let reason =
                format!("the file is {} bytes long, expected {}", bytes.len(), header.bytes);
            return Err(corrupt(&reason));
        }
        Ok(SegmentImage { path, header, bytes })
    }

    /// Replays a segment's frames up to the seal or the first invalid frame.
    fn scan(&mut self, image: &SegmentImage, batch: Option<u64>) -> Result<Scan, OpenError> {
        let first = image.header.first_batch;
        if let Some(expected) = batch.filter(|batch| *batch != first) {
            let reason = format!("the segment starts at frame {first}, expected frame {expected}");
            return Err(image.corrupt(0, reason));
        }
        let mut scan = Scan {
            end: segment::FIRST_FRAME_OFFSET,
            batch: first,
            last_frame: None,
            last_index: None,
            sealed: false,
        };
        while let Some(frame) = frame::decode(&image.header, &image.bytes, scan.end) {
            if frame.batch != scan.batch {
                let reason = format!("found frame {}, expected frame {}", frame.batch, scan.batch);
                return Err(image.corrupt(scan.end, reason));
            }
            self.replay(image, &frame, &mut scan)?;
            scan.last_frame = Some(scan.end..frame.end);
            scan.batch += 1;
            scan.end = frame.end;
            if scan.sealed {
                break;
            }
        }
        Ok(scan)
    }

    fn replay(
        &mut self,
        image: &SegmentImage,
        frame: &Frame,
        scan: &mut Scan,
    ) -> Result<(), OpenError> {
        let unknown_record = |reason: String| OpenError::UnknownRecord {
            path: image.path.clone(),
            offset: scan.end as u64,
            reason,
        };
        let mut records = 0;
        for record in decode_all(&image.bytes[frame.body.clone()]) {
            let record = record.ok_or_else(|| unknown_record("unknown record".into()))?;
            records += 1;
            self.extent.apply(&record).map_err(|gap| image.corrupt(scan.end, gap.to_string()))?;
            self.state.apply(&record);
            (self.replay)(&record).map_err(unknown_record)?;
            match record {
                Record::Append { index, .. } => scan.last_index = scan.last_index.max(Some(index)),
                Record::Seal => scan.sealed = true,
                _ => {}
            }
        }
        if records != frame.records {
            let reason = format!(
                "found {records} records, but the frame header specifies {}",
                frame.records
            );
            return Err(unknown_record(reason));
        }
        Ok(())
    }

    fn seal(&mut self, image: SegmentImage, scan: &Scan) {
        let SegmentHeader { seq, .. } = image.header;
        self.sealed.push_back(SealedSegment { seq, last_index: scan.last_index });
        let seal = scan.last_frame.clone().expect("invariant: a sealed segment has its seal");
        self.seal = Some((seq, seal.start as u64, image.bytes[seal].to_vec()));
    }

    /// Checks that an unsealed segment's successor comes from an interrupted rotation: it must be
    /// the last segment, be empty, and start at the frame after the missing seal.
    fn check_successor(
        &self,
        image: &SegmentImage,
        scan: &Scan,
        successor: u64,
        last: u64,
    ) -> Result<(), OpenError> {
        let next = self.read(successor)?;
        let empty = next.bytes[segment::FIRST_FRAME_OFFSET..].iter().all(|byte| *byte == 0);
        if successor == last && empty && next.header.first_batch == scan.batch + 1 {
            return Ok(());
        }
        let reason = "invalid frame, and later segments contain data".into();
        Err(image.corrupt(scan.end, reason))
    }

    /// Prepares the last segment for appends and makes all replayed records durable.
    fn finish(
        self,
        image: &SegmentImage,
        scan: &Scan,
        successor: Option<u64>,
    ) -> Result<RecoveredLog<D::File>, OpenError> {
        let used = image.bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let later = (scan.end..used).step_by(ALIGNMENT);
        let is_frame =
            |offset: &usize| frame::decode(&image.header, &image.bytes, *offset).is_some();
        if self.repair == RepairMode::Never && used > scan.end {
            return Err(image.corrupt(scan.end, "invalid frame".to_owned()));
        }
        if let Some(later) =
            later.skip(1).find(is_frame).filter(|_| self.repair != RepairMode::AllCorruption)
        {
            let reason = format!("invalid frame followed by a valid one at byte {later}");
            return Err(image.corrupt(scan.end, reason));
        }
        if let Err(gap) = self.extent.check_front() {
            let oldest = self.sealed.front().map_or(image.header.seq, |sealed| sealed.seq);
            let path = self.disk.path(&segment::name(oldest.saturating_sub(1)));
            tracing::error!(%gap, "oldest log entries are missing");
            return Err(OpenError::Missing { path });
        }
        if let Some(successor) = successor {
            let name = segment::name(successor);
            let path = self.disk.path(&name);
            self.disk.remove(&name).map_err(OpenError::io("remove", &path))?;
        }
        let open = |seq| self.disk.open(&segment::name(seq));
        let file = open(image.header.seq).map_err(OpenError::io("open", &image.path))?;
        rewrite(&file, image, scan, used).map_err(OpenError::io("sync", &image.path))?;
        if let (None, Some((seq, offset, seal))) = (&scan.last_frame, &self.seal) {
            let path = self.disk.path(&segment::name(*seq));
            let file = open(*seq).map_err(OpenError::io("open", &path))?;
            let result = file.write_at(seal, *offset).and_then(|()| file.sync());
            result.map_err(OpenError::io("sync", &path))?;
        }
        let dir = self.disk.path("");
        self.disk.sync_dir().map_err(OpenError::io("sync", &dir))?;
        let mut current = ActiveSegment::new(file, image.header);
        (current.position, current.batch, current.last_index) =
            (scan.end, scan.batch, scan.last_index);
        let Self { sealed, extent, state, .. } = self;
        Ok(RecoveredLog { current, sealed, extent, state })
    }
}

/// Zeroes everything after the last frame, rewrites that frame, and syncs. After a failed sync the
/// kernel marks the pages clean, so the frame stays readable until a reboot but a sync alone would
/// not persist it.
fn rewrite<F: DiskFile>(
    file: &F,
    image: &SegmentImage,
    scan: &Scan,
    used: usize,
) -> io::Result<()> {
    if let Some(frame) = &scan.last_frame {
        file.write_at(&image.bytes[frame.clone()], frame.start as u64)?;
    }
    if used > scan.end {
        file.write_at(&vec![0; used - scan.end], scan.end as u64)?;
    }
    file.sync()
}

impl SegmentImage {
    fn corrupt(&self, offset: usize, reason: String) -> OpenError {
        OpenError::Corrupt { path: self.path.clone(), offset: offset as u64, reason }
    }
}
