//! File format of snapshots and backups: a header, data blocks and an end block.
//!
//! ```text
//! header  magic 8 | format u32 | length u32 | message | crc u32 of the preceding bytes
//! block   length u32 | section u32 | crc u32 | body, at most 256 KiB
//! end     a block of section 0: count of preceding blocks u64 | SHA-256 of the preceding bytes
//! ```
//! Integers are little-endian. A section is the concatenation of its blocks and contains
//! length-delimited protobuf records. A block's CRC covers its sequence number, section and body. A
//! snapshot does not identify the node, so the same state encodes identically everywhere.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use sha2::{Digest as _, Sha256};

use super::error::FormatError;
use crate::proto::{SnapshotBackup, SnapshotHeader, SnapshotSection};

/// Format versions of snapshots and backups.
pub(super) const FORMAT: u32 = 1;
pub(super) const BACKUP_FORMAT: u32 = 1;

/// The header of a file type.
pub(super) trait Header: Message + Default {
    const MAGIC: [u8; 8];
    const FORMAT: u32;
    const NAME: &'static str;

    fn sections(&self) -> &[SnapshotSection];
}

impl Header for SnapshotHeader {
    const MAGIC: [u8; 8] = *b"HIGUMASN";
    const FORMAT: u32 = FORMAT;
    const NAME: &'static str = "snapshot";

    fn sections(&self) -> &[SnapshotSection] {
        &self.sections
    }
}

impl Header for SnapshotBackup {
    const MAGIC: [u8; 8] = *b"HIGUMABK";
    const FORMAT: u32 = BACKUP_FORMAT;
    const NAME: &'static str = "backup";

    fn sections(&self) -> &[SnapshotSection] {
        &self.sections
    }
}

const FIXED_HEADER_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
const BLOCK_HEADER_BYTES: usize = 12;
/// Maximum block body size: small enough to locate corruption, large enough for negligible
/// overhead.
pub(super) const MAX_BLOCK_BYTES: usize = 256 << 10;
/// The header grows only with the number of members.
const MAX_HEADER_BYTES: usize = 1 << 20;
/// A resource is at most 1 MiB; the rest is headroom for its envelope.
const MAX_RECORD_BYTES: usize = 4 << 20;

const END: u32 = 0;
const END_BYTES: usize = 8 + 32;

/// The SHA-256 that identifies a file's contents.
pub(crate) type Digest = [u8; 32];

/// A consumer of encoded bytes.
pub(super) type Sink<'a> = dyn FnMut(&[u8]) -> io::Result<()> + 'a;

/// A streaming encoder.
pub(super) struct Writer<'a> {
    sink: &'a mut Sink<'a>,
    hash: Sha256,
    blocks: u64,
    section: u32,
    body: Vec<u8>,
}

impl<'a> Writer<'a> {
    pub(super) fn new<H: Header>(sink: &'a mut Sink<'a>, header: &H) -> io::Result<Self> {
        let body = header.encode_to_vec();
        let mut out = Vec::with_capacity(FIXED_HEADER_BYTES + body.len() + CRC_BYTES);
        out.extend_from_slice(&H::MAGIC);
        out.extend_from_slice(&H::FORMAT.to_le_bytes());
        out.extend_from_slice(&length(&body).to_le_bytes());
        out.extend_from_slice(&body);
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        let mut writer = Self { sink, hash: Sha256::new(), blocks: 0, section: END, body: vec![] };
        writer.put(&out)?;
        Ok(writer)
    }

    /// Writes one record. Sections must be written in the order listed in the header.
    pub(super) fn record(&mut self, section: u32, record: &impl Message) -> io::Result<()> {
        if section != self.section {
            self.flush()?;
            self.section = section;
        }
        record.encode_length_delimited(&mut self.body).map_err(io::Error::other)?;
        while self.body.len() >= MAX_BLOCK_BYTES {
            let rest = self.body.split_off(MAX_BLOCK_BYTES);
            self.flush()?;
            self.body = rest;
        }
        Ok(())
    }

    /// Writes the end block and returns the digest.
    pub(super) fn finish(mut self) -> io::Result<Digest> {
        self.flush()?;
        let digest: Digest = self.hash.clone().finalize().into();
        let mut body = Vec::with_capacity(END_BYTES);
        body.extend_from_slice(&self.blocks.to_le_bytes());
        body.extend_from_slice(&digest);
        self.block(END, &body)?;
        Ok(digest)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.body.is_empty() {
            return Ok(());
        }
        let body = std::mem::take(&mut self.body);
        self.block(self.section, &body)?;
        self.blocks += 1;
        Ok(())
    }

    fn block(&mut self, section: u32, body: &[u8]) -> io::Result<()> {
        let mut out = Vec::with_capacity(BLOCK_HEADER_BYTES + body.len());
        out.extend_from_slice(&length(body).to_le_bytes());
        out.extend_from_slice(&section.to_le_bytes());
        out.extend_from_slice(&block_crc(self.blocks, section, body).to_le_bytes());
        out.extend_from_slice(body);
        self.put(&out)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        (self.sink)(bytes)
    }
}

/// A streaming check of a backup's digest, for callers that relay the bytes and cannot reread them.
#[derive(Debug, Default)]
pub struct BackupVerifier {
    hash: Sha256,
    /// The most recent bytes, which are the end block if the stream stops here.
    tail: Vec<u8>,
}

impl BackupVerifier {
    pub fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let hashable = self.tail.len().saturating_sub(BLOCK_HEADER_BYTES + END_BYTES);
        self.hash.update(&self.tail[..hashable]);
        self.tail.drain(..hashable);
    }

    pub fn is_valid(self) -> bool {
        let digest: Digest = self.hash.finalize().into();
        self.tail.len() == BLOCK_HEADER_BYTES + END_BYTES && self.tail.ends_with(&digest)
    }
}

/// A block-by-block decoder for a file with a valid header.
pub(super) struct Reader<H> {
    pub(super) header: H,
    bytes: Bytes,
    position: usize,
    blocks: u64,
}

struct Block {
    section: u32,
    body: Bytes,
    end: usize,
}

impl<H: Header> Reader<H> {
    pub(super) fn open(bytes: Bytes) -> Result<Self, FormatError> {
        let corrupt = |reason: &str| FormatError::Corrupt { offset: 0, reason: reason.to_owned() };
        if bytes.len() < FIXED_HEADER_BYTES || bytes[..8] != H::MAGIC {
            return Err(corrupt(&format!("not a {} file", H::NAME)));
        }
        let (format, length) = (u32_at(&bytes, 8), u32_at(&bytes, 12) as usize);
        let end = FIXED_HEADER_BYTES + length;
        if length > MAX_HEADER_BYTES || bytes.len() < end + CRC_BYTES {
            return Err(corrupt("truncated header"));
        }
        if crc32fast::hash(&bytes[..end]) != u32_at(&bytes, end) {
            return Err(corrupt("header checksum mismatch"));
        }
        if format != H::FORMAT {
            return Err(FormatError::Format(format));
        }
        let header = H::decode(bytes.slice(FIXED_HEADER_BYTES..end))
            .map_err(|_| FormatError::Unsupported("invalid header".to_owned()))?;
        Ok(Self { header, bytes, position: end + CRC_BYTES, blocks: 0 })
    }

    /// Passes each record and its section to `visit`, which may reject it. Verifies all checksums
    /// and record counts, and returns the verified digest.
    pub(super) fn read(
        mut self,
        visit: &mut dyn FnMut(u32, Bytes) -> Result<(), String>,
    ) -> Result<Digest, FormatError> {
        for section in self.header.sections().to_vec() {
            let mut buffer = BytesMut::new();
            let mut remaining = section.records;
            while remaining > 0 {
                let offset = self.position;
                let block = self.block()?;
                if block.section != section.kind {
                    let reason = format!("expected a block of section {}", section.kind);
                    return Err(FormatError::corrupt(offset, reason));
                }
                self.position = block.end;
                self.blocks += 1;
                buffer.extend_from_slice(&block.body);
                while remaining > 0 {
                    let next = next_record(&mut buffer);
                    let next =
                        next.map_err(|reason| FormatError::corrupt(offset, reason.to_owned()))?;
                    let Some(record) = next else { break };
                    visit(section.kind, record).map_err(FormatError::Unsupported)?;
                    remaining -= 1;
                }
            }
            if !buffer.is_empty() {
                let reason = format!("trailing data in section {}", section.kind);
                return Err(FormatError::corrupt(self.position, reason));
            }
        }
        self.finish()
    }

    fn finish(&self) -> Result<Digest, FormatError> {
        let end = self.block()?;
        let digest: Digest = Sha256::digest(&self.bytes[..self.position]).into();
        let expected = [&self.blocks.to_le_bytes()[..], &digest].concat();
        if end.section != END || end.body != expected {
            return Err(FormatError::corrupt(self.position, "digest mismatch".to_owned()));
        }
        if end.end != self.bytes.len() {
            return Err(FormatError::corrupt(
                end.end,
                "trailing data after the end block".to_owned(),
            ));
        }
        Ok(digest)
    }

    fn block(&self) -> Result<Block, FormatError> {
        let corrupt = |reason: &str| FormatError::corrupt(self.position, reason.to_owned());
        let body_start = self.position + BLOCK_HEADER_BYTES;
        if self.bytes.len() < body_start {
            return Err(corrupt("unexpected end of file"));
        }
        let (length, section) =
            (u32_at(&self.bytes, self.position) as usize, u32_at(&self.bytes, self.position + 4));
        let end = body_start + length;
        if length > MAX_BLOCK_BYTES || self.bytes.len() < end {
            return Err(corrupt("unexpected end of file"));
        }
        let body = self.bytes.slice(body_start..end);
        if block_crc(self.blocks, section, &body) != u32_at(&self.bytes, self.position + 8) {
            return Err(corrupt("block checksum mismatch"));
        }
        Ok(Block { section, body, end })
    }
}

/// Removes and returns the first record in `buffer`, if it is complete.
fn next_record(buffer: &mut BytesMut) -> Result<Option<Bytes>, &'static str> {
    let mut rest = &buffer[..];
    let length = match prost::decode_length_delimiter(&mut rest) {
        Ok(length) => length,
        // The length prefix continues in the next block.
        Err(_) if buffer.len() < 10 => return Ok(None),
        Err(_) => return Err("invalid record length"),
    };
    if length > MAX_RECORD_BYTES {
        return Err("record too large");
    }
    let prefix = buffer.len() - rest.len();
    if rest.len() < length {
        return Ok(None);
    }
    buffer.advance(prefix);
    Ok(Some(buffer.split_to(length).freeze()))
}

fn block_crc(number: u64, section: u32, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&number.to_le_bytes());
    crc.update(&section.to_le_bytes());
    crc.update(body);
    crc.finalize()
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("invariant: headers and blocks are below 4 GiB")
}

fn u32_at(bytes: &[u8], position: usize) -> u32 {
    u32::from_le_bytes(bytes[position..position + 4].try_into().expect("invariant: 4 bytes"))
}
