//! Segment layout: a header, then frames, then zeros.
//!
//! ```text
//! header  magic 8 | format u32 | bytes u32 | seq u64 | first batch u64 | cluster 16 | node u64
//!         | salt u32 | crc u32                                                       = 64 bytes
//! frame   magic u32 | length u32 | batch u64 | crc u32 | records u32 | body, padded to 8 bytes
//! ```
//! Integers are little-endian. A frame's CRC covers the segment's sequence number and salt, and the
//! frame's batch, length, record count and body. The random salt prevents bytes inside an entry or
//! from an older segment from being mistaken for a frame.

use std::ops::Range;

use higuma_model::ClusterId;

use crate::identity::Identity;

/// Format version of the log.
pub(super) const FORMAT: u32 = 1;

pub(super) const SEGMENT_HEADER_BYTES: usize = 64;
pub(super) const FRAME_HEADER_BYTES: usize = 24;
/// Frames are aligned so that recovery can find later frames after a corrupt length.
pub(super) const ALIGNMENT: usize = 8;

const SEGMENT_MAGIC: [u8; 8] = *b"HIGUMAWL";
const FRAME_MAGIC: [u8; 4] = *b"hgFR";
/// Offset of the header CRC, which covers all preceding bytes. The same in every format version.
const HEADER_CRC_OFFSET: usize = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Size of the segment file.
    pub(super) bytes: u32,
    pub(super) seq: u64,
    /// The number of the first frame in this segment.
    pub(super) first_batch: u64,
    pub(super) owner: Identity,
    pub(super) salt: u32,
}

/// An error decoding a segment header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// The header is truncated, or its magic or checksum is wrong.
    Corrupt,
    /// The format version is unsupported.
    Format(u32),
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut out = [0; SEGMENT_HEADER_BYTES];
        out[..8].copy_from_slice(&SEGMENT_MAGIC);
        out[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        out[12..16].copy_from_slice(&self.bytes.to_le_bytes());
        out[16..24].copy_from_slice(&self.seq.to_le_bytes());
        out[24..32].copy_from_slice(&self.first_batch.to_le_bytes());
        out[32..48].copy_from_slice(&self.owner.cluster.0.to_le_bytes());
        out[48..56].copy_from_slice(&self.owner.node.to_le_bytes());
        out[56..60].copy_from_slice(&self.salt.to_le_bytes());
        let crc = crc32fast::hash(&out[..HEADER_CRC_OFFSET]);
        out[HEADER_CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let header = bytes.get(..SEGMENT_HEADER_BYTES).ok_or(HeaderError::Corrupt)?;
        let crc = crc32fast::hash(&header[..HEADER_CRC_OFFSET]);
        if header[..8] != SEGMENT_MAGIC || u32_at(header, HEADER_CRC_OFFSET) != crc {
            return Err(HeaderError::Corrupt);
        }
        let format = u32_at(header, 8);
        if format != FORMAT {
            return Err(HeaderError::Format(format));
        }
        let cluster = header[32..48].try_into().expect("invariant: 16 bytes");
        let cluster = ClusterId(u128::from_le_bytes(cluster));
        Ok(Self {
            bytes: u32_at(header, 12),
            seq: u64_at(header, 16),
            first_batch: u64_at(header, 24),
            owner: Identity { cluster, node: u64_at(header, 48) },
            salt: u32_at(header, 56),
        })
    }
}

/// A frame with a valid checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) batch: u64,
    pub(super) records: u32,
    pub(super) body: Range<usize>,
    /// Offset of the next frame.
    pub(super) end: usize,
}

/// Returns the size of a frame, including its header and padding.
pub(super) fn frame_bytes(body: usize) -> usize {
    (FRAME_HEADER_BYTES + body).next_multiple_of(ALIGNMENT)
}

/// Overwrites `out` with a frame whose body is `state` followed by `body`.
pub(super) fn encode(
    out: &mut Vec<u8>,
    segment: &SegmentHeader,
    batch: u64,
    records: u32,
    (state, body): (&[u8], &[u8]),
) {
    let length = state.len() + body.len();
    let length32 = u32::try_from(length).expect("invariant: a frame fits its segment");
    out.clear();
    out.extend_from_slice(&FRAME_MAGIC);
    out.extend_from_slice(&length32.to_le_bytes());
    out.extend_from_slice(&batch.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&records.to_le_bytes());
    out.extend_from_slice(state);
    out.extend_from_slice(body);
    let crc = crc(segment, out);
    out[16..20].copy_from_slice(&crc.to_le_bytes());
    out.resize(frame_bytes(length), 0);
}

/// Decodes the frame at `offset`, if it is valid.
pub(super) fn decode(segment: &SegmentHeader, bytes: &[u8], offset: usize) -> Option<Frame> {
    let rest = bytes.get(offset..)?;
    if rest.len() < FRAME_HEADER_BYTES || rest[..4] != FRAME_MAGIC {
        return None;
    }
    let length = usize::try_from(u32_at(rest, 4)).ok()?;
    let frame = rest.get(..frame_bytes(length))?;
    let (content, padding) = frame.split_at(FRAME_HEADER_BYTES + length);
    if crc(segment, content) != u32_at(rest, 16) || padding.iter().any(|byte| *byte != 0) {
        return None;
    }
    Some(Frame {
        batch: u64_at(rest, 8),
        records: u32_at(rest, 20),
        body: offset + FRAME_HEADER_BYTES..offset + FRAME_HEADER_BYTES + length,
        end: offset + frame.len(),
    })
}

/// Computes the CRC of a frame, excluding the magic and the CRC field.
fn crc(segment: &SegmentHeader, frame: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&segment.seq.to_le_bytes());
    hasher.update(&segment.salt.to_le_bytes());
    hasher.update(&frame[4..16]);
    hasher.update(&frame[20..]);
    hasher.finalize()
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("invariant: 4 bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("invariant: 8 bytes"))
}
