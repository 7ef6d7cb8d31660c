mod corruption;
mod limits;
mod property;
mod rotation;

use std::collections::BTreeMap;

use super::disk::SyncMode;
use super::disk::lossy::LossyDisk;
pub(crate) use super::disk::lossy::Random;
use super::frame::{self, Frame, SegmentHeader};
use super::*;
use higuma_model::ClusterId;

const OWNER: Identity = Identity { cluster: ClusterId(0xc0ffee), node: 3 };

/// Segments small enough to rotate after a few batches.
const SMALL: Options = Options {
    segment_bytes: 2048,
    preallocate: false,
    sync_mode: SyncMode::Normal,
    repair: RepairMode::TornWrites,
};

/// Returns the seeds for a randomized test: `0..default_cases`, unless overridden by the proptest
/// variables. `PROPTEST_RNG_SEED=41 PROPTEST_CASES=1` reruns seed 41.
pub(crate) fn seeds(default_cases: u64) -> Range<u64> {
    let env_u64 = |name| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let first = env_u64("PROPTEST_RNG_SEED").unwrap_or_default();
    first..first + env_u64("PROPTEST_CASES").unwrap_or(default_cases)
}

/// A model of the log, built by applying records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Contents {
    entries: BTreeMap<u64, Vec<u8>>,
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<u64>,
}

impl Contents {
    fn apply(&mut self, record: &Record<'_>) {
        match *record {
            Record::Append { index, entry } => {
                self.entries.insert(index, entry.to_vec());
            }
            Record::TruncateAfter { index } => {
                self.entries.retain(|i, _| Some(*i) <= index);
            }
            Record::Purge { index, .. } => {
                self.purged = self.purged.max(Some(index));
                self.entries.retain(|i, _| *i > index);
            }
            Record::Vote(vote) => self.vote = Some(vote.to_vec()),
            Record::Committed(id) => self.committed = Some(id.to_vec()),
            Record::Seal => {}
        }
        let purged = self.purged;
        self.entries.retain(|i, _| Some(*i) > purged);
    }

    fn apply_all(&mut self, batch: &Batch) {
        batch.records().for_each(|record| self.apply(&record));
    }

    fn last(&self) -> Option<u64> {
        self.entries.keys().next_back().copied().max(self.purged)
    }
}

fn open(
    disk: &LossyDisk,
    options: Options,
    must_exist: bool,
) -> Result<(Log<LossyDisk>, Contents), OpenError> {
    let mut contents = Contents::default();
    let log = Log::open(disk.clone(), OWNER, options, must_exist, &mut |record| {
        contents.apply(record);
        Ok(())
    })?;
    Ok((log, contents))
}

/// Opens an existing log and panics on failure.
fn reopen(disk: &LossyDisk) -> (Log<LossyDisk>, Contents) {
    open(disk, SMALL, true).map_err(|e| e.to_string()).unwrap()
}

fn open_error(disk: &LossyDisk) -> OpenError {
    match open(disk, SMALL, true) {
        Ok((_, contents)) => panic!("unexpectedly opened with last index {:?}", contents.last()),
        Err(error) => error,
    }
}

fn batch(records: &[Record<'_>]) -> Batch {
    let mut batch = Batch::default();
    records.iter().for_each(|record| batch.push(*record));
    batch
}

fn entry(index: u64, length: usize) -> Batch {
    let entry = Random(index).bytes(length);
    batch(&[Record::Append { index, entry: &entry }])
}

/// Creates a log with entries `0..count`, one per frame.
fn log_with_entries(count: u64, length: usize) -> (LossyDisk, Log<LossyDisk>) {
    let disk = LossyDisk::new(1);
    let (mut log, _) = open(&disk, SMALL, false).unwrap();
    for index in 0..count {
        log.commit(&entry(index, length)).unwrap();
    }
    (disk, log)
}

/// Reads a segment's frames and their offsets from disk.
fn frames(disk: &LossyDisk, name: &str) -> Vec<(usize, Frame)> {
    let bytes = disk.read(name).unwrap();
    let header = SegmentHeader::decode(&bytes).unwrap();
    let mut offset = segment::FIRST_FRAME_OFFSET;
    let mut frames = Vec::new();
    while let Some(frame) = frame::decode(&header, &bytes, offset) {
        frames.push((offset, frame.clone()));
        offset = frame.end;
    }
    frames
}
