//! Naming and creation of segment files.

use std::io;

use super::disk::{Disk, DiskFile};
use super::frame::{SEGMENT_HEADER_BYTES, SegmentHeader};

/// The zero-filled file that becomes the next segment.
pub(super) const SPARE: &str = "next.tmp";
const SUFFIX: &str = ".wal";

const ZERO_CHUNK_BYTES: usize = 1 << 20;

pub(super) fn name(seq: u64) -> String {
    format!("{seq:016x}{SUFFIX}")
}

/// Returns the sequence number in a segment file name, or `None` for any other name.
pub(super) fn parse_seq(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SUFFIX)?;
    u64::from_str_radix(digits, 16).ok().filter(|seq| self::name(*seq) == name)
}

/// Fills the spare file with `bytes` zeros and syncs it, so that later fdatasync calls do not have
/// to allocate blocks or update the length.
pub(super) fn prepare_spare<D: Disk>(disk: &D, bytes: u32) -> io::Result<()> {
    let file = disk.create(SPARE)?;
    let zeros = vec![0; ZERO_CHUNK_BYTES.min(bytes as usize)];
    let mut offset = 0;
    while offset < u64::from(bytes) {
        let remaining = usize::try_from(u64::from(bytes) - offset).unwrap_or(ZERO_CHUNK_BYTES);
        let chunk = &zeros[..remaining.min(ZERO_CHUNK_BYTES)];
        file.write_at(chunk, offset)?;
        offset += chunk.len() as u64;
    }
    file.sync()
}

/// Turns the spare file into a segment. The header is synced before the rename, so every segment
/// has one.
pub(super) fn create<D: Disk>(disk: &D, header: &SegmentHeader) -> io::Result<D::File> {
    let file = disk.open(SPARE)?;
    file.write_at(&header.encode(), 0)?;
    file.sync()?;
    disk.rename(SPARE, &name(header.seq))?;
    disk.sync_dir()?;
    Ok(file)
}

pub(super) const FIRST_FRAME_OFFSET: usize = SEGMENT_HEADER_BYTES;
