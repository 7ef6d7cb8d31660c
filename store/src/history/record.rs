//! Key and value encoding for the history database.
//!
//! ```text
//! g first part              a group: changes starting at version `first`, with their new values
//! i first part              the group's index
//! k kind mesh name part     a resource's value before the oldest retained change
//! m                         the progress mark
//! ```
//! Integers are big-endian and strings are length-prefixed, so keys sort in scan order. Values are
//! split into parts because sled stores large values in separate files that it never syncs.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use higuma_model::{Key, Origin, Owner, Resource, Timestamp};
use prost::Message;

use super::change::{Change, Edit};
use crate::codec;
use crate::proto;

/// Format version of the database.
pub(super) const FORMAT: u32 = 2;

/// Format version of a frame.
const FRAME_FORMAT: u8 = 1;

/// Format byte, then the CRC-32 (IEEE, little-endian) of the body.
const FRAME_HEADER_BYTES: usize = 5;

/// Size of one part. A sled leaf has at most 16 items, so it stays below the 2 MiB that an 8 MiB
/// segment stores inline.
const PART_BYTES: usize = 60 << 10;

/// Header of each change in a group: the version and the frame length.
const ENTRY_HEADER_BYTES: usize = 12;

pub(super) const MARK_KEY: &[u8] = b"m";

/// An error decoding a record.
#[derive(Debug, thiserror::Error)]
#[error("corrupt history record: {0}")]
pub(super) struct CorruptRecord(pub(super) &'static str);

/// The on-disk form of a change: the new values, and the versions of the previous values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredChange {
    pub(super) version: u64,
    pub(super) at: Timestamp,
    pub(super) writer: Owner,
    pub(super) origin: Origin,
    pub(super) edits: Vec<StoredEdit>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredEdit {
    pub(super) key: Key,
    /// Version of the previous value, or 0 if the resource did not exist.
    pub(super) before: u64,
    pub(super) after: Option<Arc<Resource>>,
}

impl From<&Change> for StoredChange {
    fn from(change: &Change) -> Self {
        let edit = |edit: &Edit| StoredEdit {
            key: edit.key.clone(),
            before: edit.before.as_ref().map_or(0, |before| before.modified_at),
            after: edit.after.clone(),
        };
        Self {
            version: change.version,
            at: change.at,
            writer: change.writer.clone(),
            origin: change.origin.clone(),
            edits: change.edits.iter().map(edit).collect(),
        }
    }
}

impl From<&StoredChange> for proto::HistoryChange {
    fn from(change: &StoredChange) -> Self {
        let edit = |edit: &StoredEdit| proto::HistoryEdit {
            key: Some((&edit.key).into()),
            before: edit.before,
            removed: edit.after.is_none(),
        };
        Self {
            version: change.version,
            at_ms: change.at.0,
            writer: Some((&change.writer).into()),
            origin: Some((&change.origin).into()),
            edits: change.edits.iter().map(edit).collect(),
        }
    }
}

/// Returns the values that a change wrote, in edit order.
pub(super) fn new_values(change: &StoredChange) -> Vec<proto::Resource> {
    change.edits.iter().filter_map(|edit| edit.after.as_deref()).map(Into::into).collect()
}

impl StoredChange {
    pub(super) fn new(
        change: proto::HistoryChange,
        values: Vec<proto::Resource>,
    ) -> Result<Self, CorruptRecord> {
        let mut values = values.into_iter();
        let decode_edit = |edit: proto::HistoryEdit| {
            let key = edit.key.ok_or(CorruptRecord("missing key"))?;
            let kind = codec::parse_kind(&key.kind).map_err(|_| CorruptRecord("unknown kind"))?;
            let key = Key::new(kind, &key.mesh, &key.name);
            let after = if edit.removed { None } else { Some(next_value(&mut values)?) };
            Ok(StoredEdit { key, before: edit.before, after })
        };
        Ok(Self {
            version: change.version,
            at: Timestamp(change.at_ms),
            writer: change.writer.ok_or(CorruptRecord("missing writer"))?.into(),
            origin: change.origin.map(Into::into).unwrap_or_default(),
            edits: change.edits.into_iter().map(decode_edit).collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn decode(framed: &[u8]) -> Result<Self, CorruptRecord> {
        let stored: proto::HistoryRecord = unframe(framed)?;
        Self::new(stored.change.ok_or(CorruptRecord("missing change"))?, stored.after)
    }
}

/// Decodes the next value stored with a change.
pub(super) fn next_value(
    values: &mut std::vec::IntoIter<proto::Resource>,
) -> Result<Arc<Resource>, CorruptRecord> {
    decode_resource(values.next().ok_or(CorruptRecord("missing value"))?)
}

fn decode_resource(wire: proto::Resource) -> Result<Arc<Resource>, CorruptRecord> {
    wire.try_into().map(Arc::new).map_err(|_| CorruptRecord("unknown resource"))
}

/// Encodes a change as a group entry.
pub(super) fn encode_entry(change: &StoredChange) -> Vec<u8> {
    let framed =
        frame(&proto::HistoryRecord { change: Some(change.into()), after: new_values(change) });
    // A log entry is at most 2 MiB.
    let length = u32::try_from(framed.len()).unwrap_or(u32::MAX);
    let mut entry = Vec::with_capacity(ENTRY_HEADER_BYTES + framed.len());
    entry.extend(change.version.to_be_bytes());
    entry.extend(length.to_be_bytes());
    entry.extend(framed);
    entry
}

/// Splits a group into versions and encoded frames, oldest first.
pub(super) fn split_entries(mut group: Bytes) -> Result<Vec<(u64, Bytes)>, CorruptRecord> {
    let mut entries = Vec::new();
    while !group.is_empty() {
        if group.len() < ENTRY_HEADER_BYTES {
            return Err(CorruptRecord("truncated group"));
        }
        let (version, length) = (group.get_u64(), group.get_u32() as usize);
        if length > group.len() {
            return Err(CorruptRecord("truncated group"));
        }
        entries.push((version, group.split_to(length)));
    }
    Ok(entries)
}

pub(super) fn encode_value(value: &Resource) -> Vec<u8> {
    frame(&proto::Resource::from(value))
}

pub(super) fn decode_value(framed: &[u8]) -> Result<Arc<Resource>, CorruptRecord> {
    decode_resource(unframe(framed)?)
}

pub(super) fn frame(message: &impl Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    let mut framed = Vec::with_capacity(FRAME_HEADER_BYTES + body.len());
    framed.push(FRAME_FORMAT);
    framed.extend(crc32fast::hash(&body).to_le_bytes());
    framed.extend(body);
    framed
}

pub(super) fn unframe<M: Message + Default>(framed: &[u8]) -> Result<M, CorruptRecord> {
    let Some((header, body)) = framed.split_at_checked(FRAME_HEADER_BYTES) else {
        return Err(CorruptRecord("truncated frame"));
    };
    if header[0] != FRAME_FORMAT {
        return Err(CorruptRecord("unknown format"));
    }
    if crc32fast::hash(body).to_le_bytes() != header[1..] {
        return Err(CorruptRecord("checksum mismatch"));
    }
    M::decode(body).map_err(|_| CorruptRecord("unreadable"))
}

/// Splits a value into numbered parts.
pub(super) fn parts(framed: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    // The counter cannot overflow: 65,536 parts are 3.7 GiB, and a log entry is at most 2 MiB.
    (0..).zip(framed.chunks(PART_BYTES))
}

/// Returns the database key of a resource's base value.
pub(super) fn resource_key(key: &Key) -> Vec<u8> {
    let mut bytes = vec![b'k'];
    for text in [key.kind().name(), key.mesh(), key.name()] {
        // Names are at most 253 bytes.
        let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
        bytes.extend(length.to_be_bytes());
        bytes.extend(text.as_bytes());
    }
    bytes
}

/// Returns the hash that represents `key` in a group index.
pub(super) fn hash(key: &Key) -> u32 {
    crc32fast::hash(&resource_key(key))
}

pub(super) fn group_key(first: u64) -> Vec<u8> {
    versioned_key(b'g', first)
}

pub(super) fn index_key(first: u64) -> Vec<u8> {
    versioned_key(b'i', first)
}

fn versioned_key(kind: u8, version: u64) -> Vec<u8> {
    let mut bytes = vec![kind];
    bytes.extend(version.to_be_bytes());
    bytes
}

pub(super) fn part_key(mut prefix: Vec<u8>, part: u16) -> Vec<u8> {
    prefix.extend(part.to_be_bytes());
    prefix
}

/// Returns the group's first version from an index key, or `None` for any other key.
pub(super) fn parse_index_key(key: &[u8]) -> Option<u64> {
    let first = key.strip_prefix(b"i")?.first_chunk()?;
    Some(u64::from_be_bytes(*first))
}
